//! `pgleap cancel`: undoes an operation.

use clap::Args;
use pgleap_proto::fleet::list_deletions_request::Command;
use pgleap_proto::fleet::{CancelRequest, StatusRequest};

use super::client::request_id;
use super::deletions::{Losses, dry_run};
use super::output::Out;
use super::{Connection, Outcome, watch};

#[derive(Debug, Args)]
pub struct Cancel {
    /// Cluster, operation or rollout. For a rollout, only operations that have not started are cancelled
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Wait until every step is undone
    #[arg(long)]
    wait: bool,
    /// Only print what would be deleted
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    losses: Losses,
}

impl Cancel {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let mut request =
            CancelRequest { name: self.name.clone(), request_id: request_id(), accept: self.losses.accept };
        if self.dry_run {
            return dry_run(connection, out, Command::Cancel(request)).await;
        }
        if !self.yes {
            // The cluster may have another operation by the time of the answer. The request reports any error.
            let named = StatusRequest { name: self.name.clone(), brief: true };
            if let Ok(status) = connection.open().await?.status(named).await
                && let Some(shown) =
                    status.into_inner().operations.iter().find(|one| one.cluster == self.name)
            {
                request.name.clone_from(&shown.operation);
            }
            let effect = "Cancelling drops pgleap's replication slots and publications on the old cluster and \
                          removes the new cluster that pgleap created, including any instances and snapshots at a \
                          provider. The old cluster returns to its original state.";
            // The coordinator refuses to remove what cannot be created again.
            out.confirm(&format!("cancel \"{}\"", self.name), effect, false)?;
        }
        let reply = connection.open().await?.cancel(request).await?.into_inner();
        if self.wait {
            return watch::follow(connection, out, &reply.operation, true).await;
        }
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        out.notice(&format!("cancelling; next: pgleap watch {}", self.name));
        Ok(())
    }
}
