//! `pgleap resync`: recreates tables on the subscriber from the publisher.

use clap::Args;
use pgleap_proto::fleet::ResyncRequest;
use pgleap_proto::{Code, Diagnostic};

use super::deletions::Losses;
use super::output::Out;
use super::{Connection, Outcome, validate};

#[derive(Debug, Args)]
pub struct Resync {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Comma-separated tables: schema.table or table, with * as a wildcard. A table includes its partitions
    #[arg(long, value_name = "TABLE", value_delimiter = ',', required = true)]
    tables: Vec<String>,
    /// Only in this database [default: every database with matching tables]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    #[command(flatten)]
    losses: Losses,
}

impl Resync {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let Resync { name, tables, database, losses } = self;
        let request = ResyncRequest {
            name: name.clone(),
            tables,
            database: database.unwrap_or_default(),
            accept: losses.accept,
        };
        let events = connection.open().await?.resync(request).await?.into_inner();
        let interrupted = Diagnostic::new(Code::ResyncContinues, "stopped waiting for the resynchronization")
            .with_detail("The resynchronization continues.")
            .with_hint("To wait for its result, run the same command again.");
        validate::show(events, out, &name, interrupted).await
    }
}
