//! `pgleap convert`: turns a standby of the old cluster into one of the new cluster.

use clap::Args;
use pgleap_proto::fleet::ConvertRequest;
use pgleap_proto::fleet::list_deletions_request::Command;

use super::client::request_id;
use super::deletions::dry_run;
use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Convert {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Old node to convert [default: the next standby]
    node: Option<String>,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Only print what would be deleted
    #[arg(long)]
    dry_run: bool,
    /// Consent to a loss of data, or with `dependents` to converting the last standby; the refusal names each value
    #[arg(long, value_delimiter = ',', value_name = "LOSS")]
    accept: Vec<String>,
}

impl Convert {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = ConvertRequest {
            name: self.name.clone(),
            node: self.node.unwrap_or_default(),
            request_id: request_id(),
            accept: self.accept,
        };
        if self.dry_run {
            return dry_run(connection, out, Command::Convert(request)).await;
        }
        if !self.yes {
            let effect = "The data of one old standby is deleted, and Patroni clones a new standby in its place. Rollback remains possible, to an old cluster with one standby less.";
            out.confirm(&format!("convert a member of \"{}\"", self.name), effect, true)?;
        }
        let reply = connection.open().await?.convert(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        out.notice(&format!("converting; next: pgleap watch {}", self.name));
        Ok(())
    }
}
