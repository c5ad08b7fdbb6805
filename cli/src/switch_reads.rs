//! `pgleap switch-reads`: sets the percentage of reads that the new cluster serves.

use clap::Args;
use pgleap_proto::fleet::SwitchReadsRequest;
use pgleap_proto::{Code, Diagnostic};

use super::client::request_id;
use super::output::Out;
use super::{Connection, Outcome, values};

#[derive(Debug, Args)]
pub struct SwitchReads {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Percentage of reads to send to the new cluster, from 0 to 100
    #[arg(value_name = "PERCENT", value_parser = values::percent, required_unless_present = "percent")]
    share: Option<u32>,
    /// The same as PERCENT
    #[arg(long, value_name = "N", value_parser = values::percent, conflicts_with = "share")]
    percent: Option<u32>,
    /// Load the hot pages of the other cluster and gather missing statistics first, for at most this long; 0s skips it
    #[arg(long, value_name = "DURATION", value_parser = values::prewarm, default_value = "5min")]
    prewarm: u32,
    /// With several streams, accept that readers can see parts of a transaction
    #[arg(long, short)]
    yes: bool,
}

impl SwitchReads {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let (name, percent) = (self.name, self.percent.or(self.share).unwrap_or_default());
        let mut request = SwitchReadsRequest {
            name: name.clone(),
            percent,
            request_id: request_id(),
            prewarm_seconds: self.prewarm,
            accept_partial_transactions: self.yes,
        };
        let mut client = connection.open().await?;
        let mut reply = client.switch_reads(request.clone()).await;
        if let Some(error) = reply
            .as_ref()
            .err()
            .and_then(Diagnostic::from_status)
            .filter(|error| error.is(Code::ConfirmationRequired))
        {
            out.confirm("move reads to the subscriber", &error.detail, true)?;
            request.accept_partial_transactions = true;
            reply = client.switch_reads(request).await;
        }
        let reply = reply?.into_inner();
        reply.notes.iter().for_each(|note| out.notice(&format!("note: {note}")));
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
