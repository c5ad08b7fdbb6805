//! `pgleap finish`: ends an operation and drops reverse replication.

use clap::Args;
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::fleet::list_deletions_request::Command;
use pgleap_proto::fleet::{FinishRequest, OperationStatus, StatusRequest};

use super::client::request_id;
use super::deletions::dry_run;
use super::output::Out;
use super::{Connection, Outcome, traffic, watch};

#[derive(Debug, Args)]
pub struct Finish {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Also stop the servers of the cluster that does not accept writes; data directories are kept
    #[arg(long)]
    decommission: bool,
    /// On shared hosts: stop the old servers, and restart the new ones on their ports. Clients are disconnected, unless the members have poolers. Also works after a finish
    #[arg(long)]
    take_port: bool,
    /// On shared hosts: stop the old servers, and delete their data directories and those of the seeds. With method "snapshot": delete the old instance and its read replicas, and keep a final snapshot. Also works after a finish
    #[arg(long)]
    remove_old: bool,
    /// Major version to keep; required if writes never moved to the new cluster
    #[arg(long, value_name = "MAJOR", value_parser = super::values::major)]
    stay_on: Option<u32>,
    /// "dependents": a slot, subscription, standby or foreign server may depend on the retired cluster. Or a loss that the refusal names
    #[arg(id = "consents", long = "accept", value_delimiter = ',', value_name = "WHAT", value_parser = consent)]
    accept: Vec<String>,
    /// Do not wait for completion
    #[arg(long)]
    no_wait: bool,
    /// Only print what would be deleted
    #[arg(long)]
    dry_run: bool,
}

impl Finish {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let mut request = FinishRequest {
            name: self.name.clone(),
            decommission: self.decommission,
            take_port: self.take_port,
            remove_old: self.remove_old,
            request_id: request_id(),
            stay_on: self.stay_on.unwrap_or_default(),
            accept: self.accept,
            switchovers: None,
        };
        if self.dry_run {
            if self.take_port {
                out.notice(
                    "--take-port also stops the old servers, and restarts the new ones; see docs/hosts.md",
                );
            }
            return dry_run(connection, out, Command::Finish(request)).await;
        }
        let mut client = connection.open().await?;
        let named = StatusRequest { name: self.name.clone(), brief: false };
        let status = client.status(named).await?.into_inner();
        let outcome = status.operations.first().map(describe_outcome).unwrap_or_default();
        let is_named = |one: &&OperationStatus| [&one.cluster, &one.operation].contains(&&self.name);
        if let Some(shown) = status.operations.iter().find(is_named) {
            request.name.clone_from(&shown.operation);
            request.switchovers = shown.traffic.as_ref().map(|traffic| traffic.switchovers);
        }
        if !self.yes {
            let has_step = |name| {
                status
                    .operations
                    .iter()
                    .flat_map(|operation| &operation.steps)
                    .any(|step| step.id.starts_with(name))
            };
            let pause = if self.take_port && has_step("retire.take_service") {
                " While the members move to the old scope, Patroni is paused, and a failover takes longer or may need \"pgleap abandon\"."
            } else {
                ""
            };
            let stop = if self.remove_old && has_step("retire.remove_instance") {
                " until THE OLD INSTANCE AND ITS READ REPLICAS ARE DELETED; a final snapshot is kept"
            } else if self.remove_old {
                " until its servers are stopped and THEIR DATA IS DELETED"
            } else if has_step("seed.borrow_member") {
                "; where new nodes replace its members, these are stopped and THEIR DATA IS DELETED"
            } else if self.decommission || self.take_port {
                ", and its servers are stopped"
            } else {
                ""
            };
            let effect = format!(
                "{outcome} Finishing drops replication between the clusters, with its publications, slots and \
                 marker tables. The retired cluster remains fenced{stop}. Rollback will no longer be possible.{pause}"
            );
            out.confirm(&format!("finish \"{}\"", self.name), &effect, true)?;
        }
        let reply = client.finish(request).await?.into_inner();
        out.notice(&outcome);
        if !self.no_wait {
            return watch::follow(connection, out, &reply.operation, true).await;
        }
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        out.notice(&format!("finishing; next: pgleap watch {}", self.name));
        Ok(())
    }
}

fn consent(value: &str) -> Result<String, &'static str> {
    let is_valid = value == "dependents" || value.starts_with(pgleap_proto::states::LossKind::PREFIX);
    is_valid.then(|| value.to_owned()).ok_or("expected \"dependents\", or a loss that the dry run names")
}

/// States which cluster is kept and which is retired.
fn describe_outcome(operation: &OperationStatus) -> String {
    let old = format!("old cluster (PostgreSQL {})", PgVersion(operation.old_major));
    let new = format!("new cluster (PostgreSQL {})", operation.new_major);
    let (kept, retired) = if traffic::writes_on_new(operation) { (new, old) } else { (old, new) };
    format!("The {kept} is kept, and the {retired} is retired.")
}
