//! Runs the user's command (`--run`) against the new cluster during `pgleap rehearse`.

use std::time::Instant;

use pgleap_proto::fleet::ShowFleetRequest;
use pgleap_proto::{Code, Diagnostic};
use serde::Serialize;

use super::output::Out;
use super::{Connection, Failure};

/// The exit code that a shell gives for a program that it cannot start.
const NOT_STARTED: i32 = 127;

/// The address of a node that accepts client connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    host: String,
    port: u16,
}

/// The result of the command.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct CommandResult {
    /// `None` if it was terminated by a signal.
    pub(super) code: Option<i32>,
    pub(super) seconds: f64,
}

/// Finds a standby of the new cluster for the command. The new primary is fenced until the switchover.
pub(super) async fn standby(connection: &Connection, cluster: &str) -> Result<Endpoint, Failure> {
    let fleet = connection.open().await?.show_fleet(ShowFleetRequest {}).await?.into_inner();
    first_standby(&fleet.toml, cluster).map_err(Failure::Refused)
}

fn first_standby(file: &str, cluster: &str) -> Result<Endpoint, Diagnostic> {
    let fleet = pgleap_core::fleet::parse(file, "the active fleet file")
        .map_err(|error| Diagnostic::unspecified(error.to_string()))?;
    let spec = fleet.cluster(cluster).ok_or_else(|| {
        Diagnostic::new(Code::ClusterNotInFleet, format!("cluster \"{cluster}\" is not in the fleet file"))
    })?;
    let standby = spec.new.nodes.get(1).ok_or_else(|| {
        Diagnostic::unspecified(format!(
            "cannot use --run because the new cluster of \"{cluster}\" has no standby"
        ))
        .with_detail("The new primary rejects client connections until it accepts writes.")
        .with_hint("Use --sql, which needs no standby.")
    })?;
    Ok(Endpoint { host: standby.address.clone(), port: standby.port })
}

/// Runs the command in a shell. Its output goes to stderr, because stdout is reserved for the report.
pub(super) async fn run(out: &mut Out, command: &str, at: &Endpoint) -> CommandResult {
    out.notice(&format!("running \"{command}\" with PGHOST={} and PGPORT={}", at.host, at.port));
    let started = Instant::now();
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", command]).env("PGHOST", &at.host).env("PGPORT", at.port.to_string());
    shell.stdout(std::io::stderr()).kill_on_drop(true);
    let code = match shell.status().await {
        Ok(status) => status.code(),
        Err(error) => {
            out.notice(&format!("could not start the command: {error}"));
            Some(NOT_STARTED)
        }
    };
    CommandResult { code, seconds: started.elapsed().as_secs_f64() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_first_standby_of_the_new_cluster() {
        let file = pgleap_core::fleet::samples::LEDGER;
        let at = first_standby(file, "ledger").unwrap();
        assert_eq!((at.host.as_str(), at.port), ("10.0.0.4", 5432));
        let error = first_standby(file, "missing").unwrap_err();
        assert!(error.is(Code::ClusterNotInFleet) && error.message.contains("missing"), "{error}");
    }
}
