//! `pgleap hold` and `pgleap proceed`.

use clap::Args;
use pgleap_proto::fleet::{HoldRequest, ProceedRequest};

use super::client::request_id;
use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Hold {
    /// Cluster, operation or rollout. A rollout is held as a whole: no further operations start
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Hold before this phase (seed, convert, upgrade, replicate, route) [default: before the next step]
    #[arg(long, value_name = "PHASE")]
    at: Option<String>,
}

impl Hold {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let at = self.at.unwrap_or_default();
        let request = HoldRequest { name: self.name.clone(), at, request_id: request_id() };
        let reply = connection.open().await?.hold(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.name)?;
        for note in &reply.notes {
            out.notice(&format!("note: {note}"));
        }
        out.notice(&format!(
            "on hold; clients and replication are not paused; next: pgleap proceed {}",
            self.name
        ));
        Ok(())
    }
}

#[derive(Debug, Args)]
pub struct Proceed {
    /// Cluster, operation or rollout. A rollout that is not held continues despite failed operations, or
    /// skips the remaining soak time of its wave
    #[arg(value_parser = super::values::name)]
    name: String,
}

impl Proceed {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = ProceedRequest { name: self.name.clone(), request_id: request_id() };
        let reply = connection.open().await?.proceed(request).await?.into_inner();
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.name)?;
        out.notice(&format!("resumed; next: pgleap watch {}", self.name));
        Ok(())
    }
}
