//! Waits until a member of a standby cluster streams: the leader from the old cluster, a replica from the
//! leader. Patroni creates the node by its own method, which may take any time. This module distinguishes a
//! slow node from one that is stuck.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use pgleap_postgres::sql;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::daemon::{MemberView, Role};
use super::seed::Seed;
use crate::pg::standby;
use crate::pg::startup::Startup;

/// Patroni is considered to have exited if its REST API is unreachable for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest time without any progress, except while Patroni creates the node.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
/// How often Patroni may start to create the node before it counts as stuck. Patroni retries a failing method
/// indefinitely.
const MAX_CREATE_ATTEMPTS: u32 = 3;
/// The member's state while Patroni creates the node.
const STATE_CREATING: &str = "creating replica";

/// What the member has to be.
pub struct Streams<'s> {
    /// The node.
    pub node: &'s Node,
    /// Whether the node leads the standby cluster.
    pub leader: bool,
    /// The slot by which the node streams; empty if any slot will do.
    pub slot: &'s str,
    /// The server from which the node streams; `None` if any server will do.
    pub from: Option<&'s Conninfo>,
}

#[async_trait]
impl Role for Streams<'_> {
    async fn is_assumed(&self, MemberView { member, config }: &MemberView) -> Result<bool> {
        let leads = matches!(member.role.as_str(), "standby_leader" | "leader");
        // "streaming" since Patroni 3.1, "running" before.
        let runs = matches!(member.state.as_str(), "streaming" | "running");
        if leads != self.leader || member.role == "leader" || !runs || !config {
            return Ok(false);
        }
        let session = sql::connect_any(self.node).await?;
        let sql = "SELECT coalesce(slot_name, ''), coalesce(@sender_port(r), 0) \
                   FROM pg_catalog.pg_stat_wal_receiver r WHERE status = 'streaming' AND pg_is_in_recovery()";
        let rows = session.query(&session.expand(sql), &[]).await;
        let rows =
            rows.with_context(|| format!("could not check the WAL receiver of node {}", self.node.name))?;
        let Some(row) = rows.first() else { return Ok(false) };
        let slot = self.slot.is_empty() || row.get::<_, &str>(0) == self.slot;
        // Compares only the port, because a name and an address cannot be compared.
        let from = self.from.is_none_or(|from| row.get::<_, i32>(1).unsigned_abs() == from.port);
        Ok(slot && from)
    }
}

impl Streams<'_> {
    /// Whether the member is what it has to be.
    pub async fn is_there(&self, seed: &Seed<'_>) -> Result<bool> {
        match seed.observe().await? {
            Some(view) => self.is_assumed(&view).await,
            None => Ok(false),
        }
    }

    /// Waits until the member is what it has to be.
    pub async fn wait(&self, cx: &Context, seed: &Seed<'_>) -> Result<()> {
        let (mut unreachable, mut stalled) = (Wait::of(UNREACHABLE_TIMEOUT), Wait::of(PROGRESS_TIMEOUT));
        let (mut last, mut moved, mut attempts) = (String::new(), Progress::default(), 0);
        let mut known = BTreeSet::new();
        let mut startup = Startup::default();
        loop {
            let polled = seed.observe().await;
            if polled.is_ok() {
                unreachable.restart();
            } else if unreachable.is_over() {
                return Err(self.stuck(seed, "Patroni is unreachable and has probably exited"));
            }
            let (state, creating) = match polled {
                Ok(Some(view)) if self.is_assumed(&view).await.unwrap_or(false) => return Ok(()),
                Ok(Some(MemberView { member, config })) => {
                    let config = if config { "" } else { ", with no configuration in the DCS" };
                    (format!("{} is {}{config}", member.role, member.state), member.state == STATE_CREATING)
                }
                Ok(None) => ("not a member of its cluster".to_owned(), false),
                Err(error) => (error.to_string(), false),
            };
            if state != last {
                cx.report.log("pgleap", format!("Patroni of node {}: {state}", self.node.name));
                attempts += u32::from(creating);
                last.clone_from(&state);
            }
            if attempts > MAX_CREATE_ATTEMPTS {
                return Err(self.stuck(seed, "its replica creation method keeps failing"));
            }
            // Uses the bitwise operator, because every part has to be evaluated.
            if creating
                | known.insert(state)
                | moved.observe(self.node).await
                | startup.has_advanced(self.node)
            {
                stalled.restart();
            }
            if !stalled.again().await {
                return Err(self.stuck(seed, &last));
            }
        }
    }

    fn stuck(&self, seed: &Seed<'_>, why: &str) -> StepError {
        let Node { name, host, .. } = self.node;
        StepError::new(
            Code::PatroniSeedFailed,
            format!("Patroni on host {host} was started, but node {name} is not streaming: {why}"),
            )
            .with_hint(format!(
            "Check Patroni's log, fix the cause, and retry. If the log says \"waiting for standby_leader to \
             bootstrap\", Patroni was killed while creating the first node: remove its keys with \"{}\", then \
             retry.",
            seed.removal()
            ))
    }
}

/// Signs of progress in a starting server, such as WAL that arrives before it accepts connections.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    files: [Option<SystemTime>; 2],
    replayed: Lsn,
}

impl Progress {
    /// Whether there was progress since the last call.
    async fn observe(&mut self, node: &Node) -> bool {
        let data_dir = Path::new(&node.data_dir);
        let files = [data_dir.join("global/pg_control"), pgleap_postgres::LocalHost::wal_dir_in(data_dir)]
            .map(|path| std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok());
        let replayed = match sql::connect_any(node).await {
            Ok(session) => standby::receiver(&session).await.unwrap_or_default().replayed,
            Err(_) => self.replayed,
        };
        let now = Progress { files, replayed };
        let moved = *self != now;
        *self = now;
        moved
    }
}
