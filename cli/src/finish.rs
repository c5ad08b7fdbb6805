//! `pgleap finish`: ends an operation and gives up reverse replication.

use clap::Args;
use pgleap_proto::fleet::{FinishRequest, OperationStatus, StatusRequest};

use super::client::request_id;
use super::output::Out;
use super::{Connection, Outcome, watch};

#[derive(Debug, Args)]
pub struct Finish {
    /// Cluster or operation
    name: String,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Also stop the servers of the cluster that does not accept writes; data directories are kept
    #[arg(long)]
    decommission: bool,
    /// Major version to keep; required if writes never moved to the new cluster
    #[arg(long, value_name = "MAJOR")]
    stay_on: Option<u32>,
    /// Do not wait for completion
    #[arg(long)]
    no_wait: bool,
}

impl Finish {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let mut client = connection.open().await?;
        let request = StatusRequest { name: self.name.clone(), brief: false };
        let status = client.status(request).await?.into_inner();
        let sides = status.operations.first().map(sides).unwrap_or_default();
        if !self.yes {
            let stop = if self.decommission { " and its servers are stopped" } else { "" };
            let question = format!(
                "Finish {}: {sides}. Replication between the sides, publications, slots and marks are dropped; the side that goes \
                 stays closed to clients{stop}. There is no way back after this.",
                self.name
            );
            let unasked = "finish gives up the way back for ever; say --yes to mean it";
            out.confirm(&question, "not finished", Some(unasked))?;
        }
        let request = FinishRequest {
            name: self.name.clone(),
            decommission: self.decommission,
            request_id: request_id(),
            stay_on: self.stay_on.unwrap_or_default(),
        };
        let reply = client.finish(request).await?.into_inner();
        out.talk(&sides);
        if !self.no_wait {
            return watch::follow(connection, out, &reply.operation, true).await;
        }
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        out.talk(&format!("is being finished; next: pgleap watch {}", self.name));
        Ok(())
    }
}

/// Says which major stays and which one is given up.
fn sides(operation: &OperationStatus) -> String {
    let OperationStatus { old_major, new_major, traffic, .. } = operation;
    match traffic.as_ref().map(|traffic| traffic.writer.as_str()) {
        Some("new") => {
            format!(
                "PostgreSQL {new_major}, the new cluster, stays; PostgreSQL {old_major}, the old one, goes"
            )
        }
        _ => format!(
            "PostgreSQL {old_major}, the old cluster, stays; PostgreSQL {new_major}, the new one, goes"
        ),
    }
}
