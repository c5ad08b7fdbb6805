//! Code shared by pgleap's binaries: mutual TLS, the protocol number, the SQL that agents run and plans show, quoting, Patroni's
//! REST API, systemd integration, extension versions and failpoints. Wire formats belong in `pgleap-proto`.

pub mod connection_limit;
pub mod conninfo;
pub mod extensions;
pub mod failpoint;
pub mod glob;
pub mod http;
pub mod http_server;
pub mod metrics;
pub mod patroni;
pub mod pg_version;
pub mod protocol;
pub mod provider;
pub mod quote;
pub mod service;
pub mod slot;
pub mod sql_text;
pub mod statements;
pub mod stream;
pub mod synchronous;
pub mod tls;
pub mod units;
pub mod version;

/// Formats an error with its causes, `outer: inner`. Omits a cause that an outer error has already quoted.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string);
    causes.fold(
        error.to_string(),
        |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") },
    )
}
