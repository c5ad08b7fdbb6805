//! `pgleap switch-reads`: sets the percentage of reads that the new cluster serves.

use clap::Args;
use pgleap_proto::fleet::SwitchReadsRequest;

use super::client::request_id;
use super::output::Out;
use super::{Connection, Outcome, values};

#[derive(Debug, Args)]
pub struct SwitchReads {
    /// Cluster or operation
    name: String,
    /// Percentage of reads to send to the new cluster, from 0 to 100
    #[arg(value_name = "PERCENT", value_parser = values::percent, required_unless_present = "percent")]
    share: Option<u32>,
    /// The same as PERCENT
    #[arg(long, value_name = "N", value_parser = values::percent, conflicts_with = "share")]
    percent: Option<u32>,
}

impl SwitchReads {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let (name, percent) = (self.name, self.percent.or(self.share).unwrap_or_default());
        let request = SwitchReadsRequest { name: name.clone(), percent, request_id: request_id() };
        let reply = connection.open().await?.switch_reads(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        out.notice(&format!(
            "requested {percent}% of reads on the new cluster; for the effective percentage: pgleap status {name}"
        ));
        Ok(())
    }
}
