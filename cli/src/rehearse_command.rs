//! The command of the user's that `pgleap rehearse` runs while the new cluster is there.

use std::time::Instant;

use pgleap_proto::fleet::ShowFleetRequest;
use serde::Serialize;

use super::output::Out;
use super::{Connection, Failure};

/// The exit code that a shell gives for a program that it cannot start.
const NOT_STARTED: i32 = 127;

/// A node that lets clients in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reach {
    host: String,
    port: u16,
}

/// How the command ended.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Ended {
    /// None: a signal ended it.
    pub(super) code: Option<i32>,
    pub(super) seconds: f64,
}

/// Finds the replica of the new cluster where the command can read: the new leader is closed to clients until it
/// takes the writes.
pub(super) async fn replica(connection: &Connection, cluster: &str) -> Result<Reach, Failure> {
    let fleet = connection.open().await?.show_fleet(ShowFleetRequest {}).await?.into_inner();
    reach(&fleet.toml, cluster).map_err(Failure::Refused)
}

/// PURE.
fn reach(file: &str, cluster: &str) -> Result<Reach, String> {
    let fleet = pgleap_core::fleet::parse(file, "the applied fleet file").map_err(|error| error.to_string())?;
    let found = fleet.cluster(cluster);
    let found = found.ok_or_else(|| format!("the fleet file has no cluster {cluster}"))?;
    let replica = found.new.nodes.get(1).ok_or_else(|| {
        format!(
            "--run needs a replica in the new cluster, which {cluster} does not have: the new leader lets nobody in until it takes \
             the writes; --sql works without one"
        )
    })?;
    Ok(Reach { host: replica.address.clone(), port: replica.port })
}

/// Runs the command by the shell. What it prints goes to standard error, because standard output is the report's.
pub(super) async fn run(out: &mut Out, command: &str, at: &Reach) -> Ended {
    out.talk(&format!("running `{command}` with PGHOST={} and PGPORT={}", at.host, at.port));
    let began = Instant::now();
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", command]).env("PGHOST", &at.host).env("PGPORT", at.port.to_string());
    shell.stdout(std::io::stderr()).kill_on_drop(true);
    let code = match shell.status().await {
        Ok(status) => status.code(),
        Err(error) => {
            out.talk(&format!("the command could not be started: {error}"));
            Some(NOT_STARTED)
        }
    };
    Ended { code, seconds: began.elapsed().as_secs_f64() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_reads_on_the_first_new_replica() {
        let file = pgleap_core::fleet::samples::LEDGER;
        let at = reach(file, "ledger").unwrap();
        assert_eq!((at.host.as_str(), at.port), ("10.0.0.4", 5432));
        assert!(reach(file, "nobody").unwrap_err().contains("no cluster nobody"));
    }
}
