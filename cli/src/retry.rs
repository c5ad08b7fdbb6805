//! `pgleap retry`: retries the step at which an operation stopped.

use clap::Args;
use pgleap_common::units::count;
use pgleap_proto::fleet::{CarriedRows, RetryRequest};

use super::client::request_id;
use super::deletions::Losses;
use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Retry {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// First copy rows that were inserted locally on the subscriber to the publisher
    #[arg(long, visible_alias = "copy-rows")]
    carry: bool,
    #[command(flatten)]
    losses: Losses,
}

impl Retry {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = RetryRequest {
            name: self.name.clone(),
            request_id: request_id(),
            carry: self.carry,
            accept: self.losses.accept,
        };
        let reply = connection.open().await?.retry(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        for CarriedRows { database, table, rows } in &reply.carried {
            out.notice(&format!(
                "copied {} of table {table} in database \"{database}\"",
                count(*rows, "row", "rows")
            ));
        }
        out.line(&reply.operation)?;
        out.notice(&format!("retrying; next: pgleap watch {}", self.name));
        Ok(())
    }
}
