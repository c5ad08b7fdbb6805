//! `pgleap report`: the record of an operation.

use clap::Args;
use pgleap_proto::fleet::ReportRequest;

use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Report {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Print one self-contained HTML file with charts, instead of Markdown
    #[arg(long)]
    html: bool,
}

impl Report {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let reply = connection.web().await?.report(ReportRequest { name: self.name }).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            out.line(if self.html { &reply.html } else { &reply.markdown })?;
        }
        Ok(())
    }
}
