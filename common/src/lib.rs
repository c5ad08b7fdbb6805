//! Code that more than one of pgleap's programs uses and that defines no message: mutual TLS, the SQL that
//! agents run and plans show, quoting, Patroni's REST API, the service manager, versions of extensions, and failpoints for tests.
//! What crosses a wire belongs in `pgleap-proto`; what only one program needs belongs in that program.

pub mod connection_limit;
pub mod extensions;
pub mod failpoint;
pub mod http;
pub mod http_server;
pub mod metrics;
pub mod patroni;
pub mod quote;
pub mod service;
pub mod statements;
pub mod tls;
pub mod version;
