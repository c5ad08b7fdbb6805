//! `pgleap abandon`: declares a host permanently lost.

use clap::Args;
use pgleap_proto::fleet::AbandonRequest;

use super::client::request_id;
use super::deletions::Losses;
use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Abandon {
    /// Cluster or operation that is being cancelled or finished, or whose switchover is waiting for the host
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Name of the permanently lost host, as in the fleet file. HOST/NODE abandons only one of its nodes, during a cancel or finish
    host: String,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    losses: Losses,
}

impl Abandon {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        if !self.yes {
            let effect = format!(
                "Abandoning the host is irreversible: nothing waits for it, and no more steps are undone on it. If \
                 its PostgreSQL server runs again, its replication slots retain WAL until the disk is full, and it \
                 may remain fenced; \"pgleap events {}\" lists what is left. If a switchover has just assigned \
                 writes to a primary on this host that has not accepted clients yet, writes return to the other \
                 cluster. Make sure that the host cannot serve clients.",
                self.name
            );
            out.confirm(&format!("abandon host \"{}\"", self.host), &effect, true)?;
        }
        let request = AbandonRequest {
            name: self.name.clone(),
            host: self.host.clone(),
            request_id: request_id(),
            accept: self.losses.accept,
        };
        let reply = connection.open().await?.abandon(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        out.notice(&format!("continuing without host \"{}\"; next: pgleap watch {}", self.host, self.name));
        Ok(())
    }
}
