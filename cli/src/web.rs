//! `pgleap web`: a link that logs a browser in.

use clap::Args;
use pgleap_proto::fleet::{EndSessionsRequest, LinkRequest};

use super::output::Out;
use super::{Connection, Outcome, values};
use pgleap_core::state::sessions::LINK_LIFE;

#[derive(Debug, Args)]
pub struct Web {
    /// Create a read-only session, for example for a wall display
    #[arg(long)]
    view_only: bool,
    /// Session lifetime: a number of hours, or a duration such as 7d. At most 24h, or 30d with --view-only
    #[arg(long, default_value_t = 12, value_parser = values::hours)]
    hours: u32,
    /// Revoke all users' sessions and links instead of creating a link. Operators only
    #[arg(long, conflicts_with_all = ["view_only", "hours"])]
    end_sessions: bool,
}

impl Web {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let mut client = connection.web().await?;
        if self.end_sessions {
            client.end_sessions(EndSessionsRequest {}).await?;
            out.notice("all sessions and links were revoked");
            return Ok(());
        }
        let reply =
            client.link(LinkRequest { view_only: self.view_only, hours: self.hours }).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.url)?;
        out.notice(&format!(
            "the link can be used once, within {} minutes; the session expires at {}",
            LINK_LIFE.as_mins(),
            reply.ends
        ));
        Ok(())
    }
}
