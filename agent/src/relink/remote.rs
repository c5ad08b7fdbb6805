//! Requests of a standby's steps to the primary's agent. They wait while that agent restarts.

use std::path::PathBuf;
use std::time::Duration;

use pgleap_proto::agent::{ManifestEntry, ManifestRequest};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::peer_client;
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::offer::OfferedTablespace;

/// Production retains its WAL while files are hashed, so the default sample does not grow beyond this size.
const SAMPLE_BYTES: u64 = 1 << 30;
/// An operator who sets a larger percentage gets all of it.
const MAX_LIMITED_PERCENT: u32 = 5;

/// How long to wait for an agent that is unreachable. It may be restarting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(120);
/// Time between two attempts, since there is no notification when an agent is back.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The primary's agent.
#[derive(Debug, Clone, Copy)]
pub struct PrimaryAgent<'a> {
    /// Name of the agent's host.
    pub host: &'a str,
    /// Address of the agent.
    pub agent: &'a str,
}

/// The offered directories on the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// Data directory of the old major.
    pub seed: PathBuf,
    /// Data directory of the new major.
    pub data: PathBuf,
    /// The new cluster's `pg_wal`, if it is in another place.
    pub wal: Option<PathBuf>,
    /// Tablespaces of the new cluster.
    pub tablespaces: Vec<OfferedTablespace>,
}

/// Whether a repeated call may succeed: the connection broke, and nothing was refused.
pub fn is_connection_lost(status: &Status) -> bool {
    matches!(
        status.code(),
        tonic::Code::Unavailable
            | tonic::Code::Unknown
            | tonic::Code::Cancelled
            | tonic::Code::Aborted
            | tonic::Code::DeadlineExceeded
    )
}

impl PrimaryAgent<'_> {
    /// Returns the locations of the offered directories. Waits for an agent that is unreachable.
    ///
    /// # Errors
    /// When the agent refuses, or has been unreachable for two minutes.
    pub async fn layout(&self, cx: &Context) -> Result<Layout> {
        let deadline = Instant::now() + AGENT_TIMEOUT;
        loop {
            let error = match self.try_layout(cx).await {
                Ok(layout) => return layout,
                Err(error) => error,
            };
            if Instant::now() > deadline {
                return Err(error);
            }
            cx.report.log("pgleap", format!("waiting: {error}"));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Sends one request. If the outer result is an error, another attempt may succeed.
    async fn try_layout(&self, cx: &Context) -> Result<Result<Layout>> {
        let context = "could not list the offered files";
        let request = ManifestRequest {
            operation: cx.operation.clone(),
            layout_only: true,
            ..ManifestRequest::default()
        };
        let mut client = peer_client::connect(self.agent, self.host, &cx.tls).await?;
        let mut entries = Vec::new();
        let refused = |status: Status| {
            let error = peer_client::refused(self.host, context, &status);
            if is_connection_lost(&status) { Err(error) } else { Ok(Err(error)) }
        };
        let mut stream = match client.manifest(request).await {
            Ok(stream) => stream.into_inner(),
            Err(status) => return refused(status),
        };
        loop {
            match stream.message().await {
                Ok(Some(entry)) => entries.push(entry),
                Ok(None) => break,
                Err(status) => return refused(status),
            }
        }
        Ok(layout_of(&entries).ok_or_else(|| {
            StepError::new(
                Code::RelinkTransferFailed,
                format!("{context} on host {}: the reply is incomplete", self.host),
            )
        }))
    }

    /// Opens the primary's manifest.
    pub async fn manifest(&self, cx: &Context, percent: u32) -> Result<Streaming<ManifestEntry>, Status> {
        let client = peer_client::connect(self.agent, self.host, &cx.tls).await;
        let mut client = client.map_err(|error| error.into_status(tonic::Code::Unavailable))?;
        let sample_bytes = if percent <= MAX_LIMITED_PERCENT { SAMPLE_BYTES } else { 0 };
        let request = ManifestRequest {
            operation: cx.operation.clone(),
            sample_percent: percent,
            layout_only: false,
            sample_bytes,
        };
        Ok(client.manifest(request).await?.into_inner())
    }
}

fn layout_of(entries: &[ManifestEntry]) -> Option<Layout> {
    let one = |root: &str| entries.iter().find(|entry| entry.root == root).map(|e| PathBuf::from(&e.target));
    let mut tablespaces = Vec::new();
    let spaces: Vec<&ManifestEntry> = entries.iter().filter(|e| e.root.starts_with("tblspc/")).collect();
    for pair in spaces.chunks(2) {
        let [old, new] = pair else { return None };
        tablespaces.push(OfferedTablespace {
            oid: old.root.strip_prefix("tblspc/")?.parse().ok()?,
            location: PathBuf::from(&old.target),
            old: old.path.clone(),
            new: new.path.clone(),
        });
    }
    Some(Layout { seed: one("seed")?, data: one("data")?, wal: one("wal"), tablespaces })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_layout_of_the_primary() {
        let entry = |root: &str, path: &str, target: &str| ManifestEntry {
            root: root.into(),
            path: path.into(),
            target: target.into(),
            ..ManifestEntry::default()
        };
        let mut entries = vec![
            entry("seed", "", "/n3/15"),
            entry("data", "", "/n3/18"),
            entry("tblspc/16400", "PG_15_1", "/ts"),
            entry("tblspc/16400", "PG_18_2", "/ts"),
        ];
        let layout = layout_of(&entries).unwrap();
        assert_eq!((layout.wal, layout.tablespaces.len()), (None, 1));
        assert_eq!(layout.tablespaces[0].new, "PG_18_2");
        entries.pop();
        assert_eq!(layout_of(&entries), None);
        assert_eq!(layout_of(&entries[..1]), None);
    }
}
