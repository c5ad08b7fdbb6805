//! Finds out where the members of both clusters listen, and which of them lead. During `finish`, each new node takes the
//! old REST port first, and the old server's port later.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use pgleap_common::patroni::{PATCH, Status};
use pgleap_proto::side::Side;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::installation::{Listener, Member};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::patroni;
use crate::task::{Task, lock};

const TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two rounds while the old cluster accepts writes, and nothing has to be followed.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// Who responds on a host's old ports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Occupant {
    /// No Patroni.
    #[default]
    Nobody,
    /// The old member.
    Old,
    /// The new member's Patroni. Its server still has its own port.
    NewPatroni,
    /// The new member and its server.
    New,
}

/// One host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Host {
    pub occupant: Occupant,
    pub leads_old: bool,
    pub leads_new: bool,
}

impl Host {
    pub fn leads(self, side: Side) -> bool {
        if side == Side::Old { self.leads_old } else { self.leads_new }
    }
}

/// By the name of the host.
pub(super) type Seen = BTreeMap<String, Host>;

async fn status(config: &AgentConfig, at: &Listener) -> Option<Status> {
    timeout(TIMEOUT, patroni::rest(config, &at.patroni).ok()?.get("/patroni")).await.ok()?.ok()
}

fn leads(status: &Status) -> bool {
    patroni::is_primary(status) && status.state == "running"
}

/// Whether a primary responds on an old REST port. Without `[installation]`, that is assumed.
pub(crate) async fn has_old_leader(config: &AgentConfig) -> bool {
    let all = join_all(config.installation.members.iter().map(|member| status(config, &member.old))).await;
    all.is_empty() || all.iter().flatten().any(leads)
}

/// A new member never gives a port back, although its Patroni leaves it for a moment when it changes its service.
async fn observe(config: &AgentConfig, member: &Member, before: Occupant) -> Host {
    let (at_old, at_new) = tokio::join!(status(config, &member.old), status(config, &member.new));
    let is_new = |status: &Status| {
        status.server_version / 10_000 == config.installation.major
            || status.patroni.scope == member.new.patroni.scope
    };
    if before < Occupant::NewPatroni && !at_old.as_ref().is_some_and(is_new) {
        return Host {
            occupant: if at_old.is_some() { Occupant::Old } else { Occupant::Nobody },
            leads_old: at_old.as_ref().is_some_and(leads),
            leads_new: at_new.as_ref().is_some_and(leads),
        };
    }
    let has_left_its_port = async || {
        let connected = timeout(TIMEOUT, TcpStream::connect((&*member.new.address, member.new.port))).await;
        matches!(connected, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused)
    };
    Host {
        occupant: if has_left_its_port().await { Occupant::New } else { Occupant::NewPatroni },
        leads_old: false,
        leads_new: at_old.or(at_new).as_ref().is_some_and(leads),
    }
}

/// A synchronous standby restarts, with its clients waiting, only after the leader's next cycle has chosen another one. Its
/// agent cannot wake the leader if the API has a password, but no TLS.
pub(super) async fn wake_leader_during_restarts(config: Arc<AgentConfig>, seen: Option<Seen>) -> Result<()> {
    let seen = seen.unwrap_or_default();
    let is_due = seen.get(&config.host).is_some_and(|own| own.occupant == Occupant::New && own.leads_new)
        && seen.values().any(|host| host.occupant == Occupant::NewPatroni);
    let own = config.installation.members.iter().find(|member| member.host == config.host);
    if let Some(own) = own.filter(|_| is_due) {
        let rest = patroni::rest(&config, &own.old.patroni)?;
        rest.change(PATCH, "/config", &patroni::no_change())
            .await
            .with_context(|| "could not wake Patroni")?;
    }
    Ok(())
}

/// The task.
pub(super) struct Members {
    config: Arc<AgentConfig>,
    seen: Arc<Mutex<Option<Seen>>>,
    /// The write owner in the last round, and when that began.
    last: Option<(Side, Instant)>,
}

impl Members {
    pub fn new(config: Arc<AgentConfig>, seen: Arc<Mutex<Option<Seen>>>) -> Members {
        Members { config, seen, last: None }
    }
}

#[async_trait]
impl Task for Members {
    async fn round(&mut self) -> Result<()> {
        let (config, side) = (&self.config, super::writer(&self.config)?);
        let is_idle =
            |(last, at): (Side, Instant)| [last, side] == [Side::Old; 2] && at.elapsed() < IDLE_PERIOD;
        if self.last.is_some_and(is_idle) {
            return Ok(());
        }
        self.last = Some((side, Instant::now()));
        let before = &lock(&self.seen).clone().unwrap_or_default();
        let hosts = config.installation.members.iter().map(|member| async move {
            let known = before.get(&member.host).copied().unwrap_or_default();
            (member.host.clone(), observe(config, member, known.occupant).await)
        });
        let seen = Seen::from_iter(join_all(hosts).await);
        *lock(&self.seen) = Some(seen);
        Ok(())
    }
}
