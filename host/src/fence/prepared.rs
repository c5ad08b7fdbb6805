//! A fence of either kind that is ready to be applied.

use std::time::Duration;

use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::Result;

use super::remote::{self, RemoteFence};
use super::{Applied, LocalFence, prepare_with};
use crate::pg::hba::AllowedClients;

/// A prepared fence that can be applied immediately.
pub struct Fence(Kind);

enum Kind {
    Local(Box<LocalFence>),
    Remote(Box<RemoteFence>),
}

impl std::fmt::Debug for Fence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Fence").field(&self.node().name).finish()
    }
}

/// Decides how to fence the node, and changes nothing. `logins` are the roles of subscriptions, which the fence admits.
pub async fn prepare(config: &AgentConfig, node: &Node, operation: &str, logins: &[String]) -> Result<Fence> {
    Ok(Fence(if node.is_remote() {
        Kind::Remote(Box::new(RemoteFence::prepare(node, operation, logins).await?))
    } else {
        Kind::Local(Box::new(prepare_with(config, node, operation, logins, None).await?))
    }))
}

impl Fence {
    pub(super) fn node(&self) -> &Node {
        match &self.0 {
            Kind::Local(fence) => &fence.node,
            Kind::Remote(fence) => &fence.node,
        }
    }

    fn local(&self) -> Option<&LocalFence> {
        if let Kind::Local(fence) = &self.0 { Some(fence) } else { None }
    }

    /// The clients that the fence admits.
    pub fn kept(&self) -> &AllowedClients {
        match &self.0 {
            Kind::Local(fence) => &fence.kept,
            Kind::Remote(fence) => &fence.kept,
        }
    }

    /// Whether other clients may connect too, because triggers refuse their writes. Known after [`Fence::ready`].
    pub fn admits_readers(&self) -> bool {
        matches!(&self.0, Kind::Remote(fence) if fence.admits_readers())
    }

    /// Does the part of [`Fence::apply`] for which no client has to wait.
    pub async fn ready(&mut self, session: &Session) -> Result<()> {
        match &mut self.0 {
            Kind::Local(fence) => fence.ready(session).await,
            Kind::Remote(fence) => fence.ready(session).await,
        }
    }

    /// Activates the fence on the running server, and terminates every older session that may not stay. Can be repeated.
    /// Only [`super::state`] reports whether a scheduler launches jobs in the server. After an error the caller has to
    /// lift the fence or retry.
    pub async fn apply(&self, session: &Session, limit: Duration) -> Result<Applied> {
        self.apply_sparing(session, limit, &[]).await
    }

    /// As [`Fence::apply`], but these processes of a local node stay until the fence is applied again.
    pub async fn apply_sparing(&self, session: &Session, limit: Duration, spared: &[i32]) -> Result<Applied> {
        match &self.0 {
            Kind::Local(fence) => fence.apply(session, limit, spared).await,
            Kind::Remote(fence) => Box::pin(fence.apply(session, limit)).await,
        }
    }

    /// As [`Fence::apply`], but a local node may be stopped. Its next start then uses the fence.
    pub async fn ensure(&self, limit: Duration) -> Result<Applied> {
        match self.local() {
            Some(fence) if super::ctl::state(&fence.node).await? == super::ServerState::Stopped => {
                Ok(Applied { terminated: 0, notes: fence.put()? })
            }
            _ => self.apply(&sql::connect_any(self.node()).await?, limit).await,
        }
    }

    /// Whether the node's file is exactly this fence, including the clients that it admits. A remote node has no file.
    pub fn is_put(&self) -> Result<bool> {
        self.local().map_or(Ok(false), LocalFence::is_put)
    }

    /// Whether the file that was prepared is no longer an intact fence of this operation.
    pub fn has_lost_file(&self) -> Result<bool> {
        self.local().map_or(Ok(false), |fence| Ok(!fence.is_there()?))
    }

    /// Records the guard against Patroni on disk at once, so that the agent resumes it after a restart. Otherwise that
    /// happens a second later, because clients may be waiting.
    pub fn persist_guard(&self) -> Result<()> {
        self.local().map_or(Ok(()), LocalFence::persist_guard)
    }

    /// Whether this fence needs a guard that a restarted agent would not resume.
    pub fn lacks_persistent_guard(&self) -> Result<bool> {
        self.local().map_or(Ok(false), LocalFence::lacks_persistent_guard)
    }

    /// As [`super::lift`], with an open session. New connections are accepted afterwards, but the server may still be
    /// reading its files.
    pub async fn lift(&self, session: &Session) -> Result<Vec<String>> {
        match &self.0 {
            Kind::Local(fence) => fence.lift(session).await,
            Kind::Remote(fence) => {
                remote::lift(session, &fence.node, &fence.operation).await.map(|()| Vec::new())
            }
        }
    }
}
