//! `pgleap retry`: tries the step at which an operation stopped once more.

use clap::Args;
use pgleap_proto::fleet::{CarriedRows, RetryRequest};

use super::client::request_id;
use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Retry {
    /// Cluster or operation
    name: String,
    /// First copy rows that were inserted locally on the subscriber to the publisher
    #[arg(long)]
    carry: bool,
}

impl Retry {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = RetryRequest { name: self.name.clone(), request_id: request_id(), carry: self.carry };
        let reply = connection.open().await?.retry(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        for CarriedRows { database, table, rows } in &reply.carried {
            out.talk(&format!("carried over: {rows} rows of table {table} in database \"{database}\""));
        }
        out.line(&reply.operation)?;
        out.talk(&format!("goes on; next: pgleap watch {}", self.name));
        Ok(())
    }
}
