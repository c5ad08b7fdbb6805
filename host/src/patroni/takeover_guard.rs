//! Provides for a failover while a takeover has paused Patroni, also without a coordinator.
//!
//! A paused Patroni neither demotes nor promotes. So the agent stops a primary that has lost its leader lock. Some time
//! later, the agents of the standbys end the pause, and Patroni elects a leader by its usual rules.

use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use pgleap_common::patroni::{Status, document};
use pgleap_postgres::sql;
use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::step::TakePort;
use pgleap_system::error::{Result, StepError, WithContext, required};
use pgleap_system::program::Program;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::Daemon;
use super::membership::{is_on, is_primary};
use super::takeover::{OWN_PAUSE, cached, new_member};
use super::takeover_pin::{self as pin, Receivers, Remedy, Upstream};
use crate::pg::ctl::{self, ServerState, StopMode};
use crate::pg::{standby, startup};
use crate::state::events;
use crate::state::records::Record;
use crate::task::{Scope, Task, table};

/// How long a primary keeps running without a confirmation.
const LEASE: Duration = Duration::from_secs(20);
/// Exceeds the lease by more than two rounds of the primary's agent.
const RESUME_DELAY: Duration = Duration::from_secs(35);
/// How long commits wait for a pinned standby that has disconnected.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(15);
const REST_TIMEOUT: Duration = Duration::from_secs(3);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

impl Record for TakePort {
    const DIRECTORY: &'static str = "takeovers";
}

/// Guards each node that has a record.
pub fn start(host: &Scope) {
    host.for_each::<TakePort>(|scope| {
        // Separate tasks, because one that fails is repeated less often.
        scope.spawn(&table::TAKEOVER, Guard::new);
        scope.spawn(&table::TAKEOVER_PIN, |scope| PinGuard {
            scope,
            without_standby: Since::default(),
            upstream: Upstream::default(),
        });
        scope.repeat(&table::TAKEOVER_STANDBYS, report_missing_standby);
    });
}

/// Since when a condition has held in every round.
#[derive(Default)]
struct Since(Option<Instant>);

impl Since {
    fn update(&mut self, holds: bool) -> Duration {
        self.0 = self.0.or_else(|| Some(Instant::now())).filter(|_| holds);
        self.0.map(|since| since.elapsed()).unwrap_or_default()
    }
}

#[derive(Debug, PartialEq)]
enum Leadership {
    Confirmed,
    Unknown,
    Lost,
}

/// What the primary's own Patroni reports.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Lock {
    Held,
    NotHeld,
    /// It is moving, so no load balancer chooses it.
    NoResponse,
}

/// As in Patroni's failsafe mode, a primary that reaches all other members does not need the DCS.
fn leadership(lock: Lock, others: &[Option<Status>]) -> Leadership {
    let paused = others.iter().flatten().filter(|other| other.pause).count();
    if others.iter().flatten().any(|other| is_primary(other) && other.state == "running" && !other.pause) {
        Leadership::Lost
    } else if lock == Lock::Held || paused == others.len() || lock == Lock::NoResponse && paused > 0 {
        Leadership::Confirmed
    } else {
        Leadership::Unknown
    }
}

/// The election compares only the members of `scope`, and any standby may be the only one with the last commit.
fn is_election_safe(dynamic: &Value, scope: &str, others: &[Option<Status>]) -> bool {
    let running = Vec::from_iter(others.iter().flatten().filter(|other| other.state == "running"));
    running.iter().all(|other| !is_primary(other) && other.patroni.scope == scope)
        && (!is_on(dynamic, "synchronous_mode")
            || pin::is_protected(dynamic) && running.len() + 1 >= others.len())
}

/// A member whose server runs.
struct Running {
    node: Node,
    /// In either scope, it responds at the address of the old member.
    address: Patroni,
    members: Vec<Patroni>,
    dynamic: Value,
}

impl Running {
    async fn find(scope: &Scope) -> Result<Option<Running>> {
        let Some(TakePort { node: Some(node), old: Some(old), old_members, .. }) = scope.load()? else {
            return Ok(None);
        };
        if ctl::state(&node).await? == ServerState::Stopped {
            return Ok(None);
        }
        let node = Node { port: startup::port(&node).unwrap_or(node.port), ..node };
        let address = required(&old.patroni, "patroni")?.clone();
        Ok(Some(Running { dynamic: cached(&node)?, node, address, members: old_members }))
    }
}

struct Guard {
    scope: Scope,
    unconfirmed: Since,
    without_leader: Since,
}

#[async_trait]
impl Task for Guard {
    async fn round(&mut self) -> Result<()> {
        let found = Running::find(&self.scope).await?;
        match found.filter(|found| found.dynamic[OWN_PAUSE] == true && found.dynamic["pause"] == true) {
            Some(Running { node, address, members, dynamic }) => {
                let config = self.scope.config.clone();
                self.guard_pause(&Daemon::of(&config, &node, &address)?, &members, &dynamic).await?;
            }
            None => *self = Guard::new(self.scope.clone()),
        }
        Ok(())
    }
}

impl Guard {
    fn new(scope: Scope) -> Guard {
        Guard { scope, unconfirmed: Since::default(), without_leader: Since::default() }
    }

    async fn guard_pause(
        &mut self,
        member: &Daemon<'_>,
        old_members: &[Patroni],
        dynamic: &Value,
    ) -> Result<()> {
        let (config, node) = (self.scope.config.clone(), member.node);
        let status = async |at: &Patroni| timeout(REST_TIMEOUT, new_member(&config, node, at)).await.ok()?;
        let others = Vec::from_iter(old_members.iter().filter(|other| **other != member.patroni));
        let (own, others, view) = tokio::join!(
            status(&member.patroni),
            join_all(others.into_iter().map(status)),
            timeout(REST_TIMEOUT, member.observe())
        );
        if standby::is_configured(node.data_dir.as_ref()) {
            let is_safe = own.is_some_and(|own| own.patroni.scope == member.scope())
                && is_election_safe(dynamic, member.scope(), &others);
            return self.guard_standby(member, dynamic, is_safe).await;
        }
        let lock = match view {
            Ok(Ok(Some(view))) if view.member.role == "leader" => Lock::Held,
            _ if own.is_none() => Lock::NoResponse,
            _ => Lock::NotHeld,
        };
        let leadership = leadership(lock, &others);
        if self.unconfirmed.update(leadership != Leadership::Confirmed) >= LEASE
            || leadership == Leadership::Lost
        {
            // A fast shutdown would wait for the standbys.
            ctl::manager(&Node { patroni: None, ..node.clone() }).stop(StopMode::Immediate).await?;
            record(&self.scope, "stopped its server, which has lost the leader lock while Patroni is paused");
        }
        Ok(())
    }

    async fn guard_standby(&mut self, member: &Daemon<'_>, dynamic: &Value, is_safe: bool) -> Result<()> {
        let may_resume = if is_safe { self.may_elect(member, dynamic).await } else { Ok(false) };
        if self.without_leader.update(may_resume == Ok(true)) >= RESUME_DELAY
            && !standby::receiver(&sql::connect_any(member.node).await?).await?.is_streaming()
        {
            member.resume_after_takeover().await?;
            member.wake_all(&self.scope.config).await;
            self.without_leader = Since::default();
            record(&self.scope, "resumed Patroni, because the cluster has lost its leader");
        }
        may_resume.map(drop)
    }

    /// No member that responds is in the temporary scope, so only `patronictl` can read both.
    async fn may_elect(&self, member: &Daemon<'_>, dynamic: &Value) -> Result<bool> {
        let new = Daemon::of(&self.scope.config, member.node, required(&member.node.patroni, "patroni")?)?;
        let file = member.file()?.to_string_lossy();
        let patronictl = &new.takeover()?.patronictl;
        let patronictl =
            || Program::new(patronictl).args(["-c", &file]).env("LC_ALL", "C.UTF-8").within(LIST_TIMEOUT);
        let list = patronictl().args(["list", "--format=json", "--", member.scope(), new.scope()]);
        let printed = list.run().await?.stdout;
        let scopes: serde_json::Result<Vec<Vec<Value>>> =
            serde_json::Deserializer::from_str(&printed).into_iter().collect();
        let scopes = scopes.with_context(|| "could not parse the output of \"patronictl list\"")?;
        let has = |members: &[Value], role: &str| members.iter().any(|member| member["Role"] == role);
        let [old, temporary] = scopes.as_slice() else { return Ok(false) };
        if has(old, "Leader") || has(temporary, "Leader") {
            return Ok(false);
        }
        if !is_on(dynamic, "synchronous_mode") || has(old, "Sync Standby") || has(old, "Quorum Standby") {
            return Ok(true);
        }
        // The leader may have committed alone, after the standbys had left its scope.
        let printed = patronictl().args(["show-config", "--", new.scope()]).run().await?.stdout;
        let dynamic = document(&printed, "patronictl show-config");
        Ok(pin::is_protected(&dynamic.with_context(|| "could not read Patroni's dynamic configuration")?))
    }
}

/// Maintains the [pin].
struct PinGuard {
    scope: Scope,
    without_standby: Since,
    upstream: Upstream,
}

#[async_trait]
impl Task for PinGuard {
    async fn round(&mut self) -> Result<()> {
        let Some(Running { node, address, dynamic, .. }) = Running::find(&self.scope).await? else {
            return Ok(());
        };
        let config = self.scope.config.clone();
        self.check(&Daemon::of(&config, &node, &address)?, &dynamic).await
    }
}

impl PinGuard {
    async fn check(&mut self, member: &Daemon<'_>, dynamic: &Value) -> Result<()> {
        let (node, is_pinned) = (member.node, pin::is_pinned(member.node)?);
        if standby::is_configured(node.data_dir.as_ref()) {
            return if is_pinned {
                pin::apply(node, None).await
            } else {
                self.upstream.keep(node, dynamic).await?;
                hasten_reconnection(member, dynamic).await
            };
        }
        if !is_pinned && dynamic[pin::KEY].is_null() {
            return Ok(());
        }
        let receivers = Receivers::read(&sql::connect_any(node).await?).await?;
        if pin::is_pending(dynamic) && pin::is_pending(&member.dynamic().await?) {
            return member.patch(&pin::response(receivers.pin(node, dynamic).await?)).await;
        }
        let is_requested = dynamic[pin::KEY].is_object();
        if receivers.names_no_member() {
            // A standby may have returned.
            self.without_standby = Since::default();
            return if is_requested {
                receivers.pin(node, dynamic).await.map(drop)
            } else {
                pin::apply(node, None).await
            };
        }
        if self.without_standby.update(is_pinned && receivers.are_too_few()) < STANDBY_TIMEOUT {
            return Ok(());
        }
        match receivers.remedy(dynamic) {
            Remedy::Wait => {}
            Remedy::Replace(names) => {
                pin::apply(node, Some(&names)).await?;
                record(
                    &self.scope,
                    &format!("set synchronous_standby_names to {names}, because a standby has failed"),
                );
            }
            Remedy::StopWaiting => {
                // First, so that no standby is promoted without the commits that follow.
                if is_requested {
                    member.patch(&pin::response(false)).await?;
                }
                // The file of Patroni 3.0 may still name a standby that has left its scope.
                pin::apply(node, is_requested.then_some("")).await?;
                record(&self.scope, "stopped waiting for its synchronous standbys, which have failed");
            }
        }
        Ok(())
    }
}

/// After the pause, the leader restarts on another port, and its commits wait for a standby. That would find the port only in
/// Patroni's next cycle, and try it only after `wal_retrieve_retry_interval`, which a reload cuts short.
async fn hasten_reconnection(member: &Daemon<'_>, dynamic: &Value) -> Result<()> {
    if dynamic["pause"] == true {
        return Ok(());
    }
    let sql = "SELECT pg_reload_conf() WHERE NOT EXISTS (SELECT FROM pg_stat_wal_receiver)";
    let reloads = sql::connect_any(member.node).await?.execute(sql, &[]).await;
    if reloads.with_context(|| "could not reload the standby's configuration")? > 0 {
        member.wake().await?;
    }
    Ok(())
}

async fn report_missing_standby(scope: Scope) -> Result<()> {
    let Some(Running { node, dynamic, .. }) = Running::find(&scope).await? else { return Ok(()) };
    if dynamic[pin::KEY].is_null()
        || standby::is_configured(node.data_dir.as_ref())
        || !Receivers::read(&sql::connect_any(&node).await?).await?.names_no_member()
    {
        return Ok(());
    }
    let message = format!("node {} has no synchronous standby, so its failure can lose commits", node.name);
    Err(StepError::unspecified(message).with_hint("Repair the replication of its standbys."))
}

fn record(Scope { config, operation, name, .. }: &Scope, action: &str) {
    events::record(&config.state_dir, operation, format!("the agent of node {name} {action}"));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn member(role: &str, scope: &str, pause: bool) -> Option<Status> {
        let status = json!({"role": role, "state": "running", "pause": pause, "patroni": {"scope": scope}});
        Some(serde_json::from_value(status).unwrap())
    }

    #[test]
    fn primary_needs_its_lock_or_all_members() {
        let paused = || member("replica", "old", true);
        for (lock, others, expected) in [
            (Lock::NoResponse, [paused(), None], Leadership::Confirmed),
            (Lock::NoResponse, [None, None], Leadership::Unknown),
            (Lock::Held, [None, None], Leadership::Confirmed),
            (Lock::NotHeld, [paused(), paused()], Leadership::Confirmed),
            (Lock::NotHeld, [paused(), None], Leadership::Unknown),
            (Lock::NotHeld, [paused(), member("replica", "old", false)], Leadership::Unknown),
            (Lock::Held, [None, member("primary", "old", false)], Leadership::Lost),
        ] {
            assert_eq!(leadership(lock, &others), expected, "{lock:?}: {others:?}");
        }
    }

    #[test]
    fn election_must_not_lose_a_synchronous_commit() {
        let pinned = document("{synchronous_mode: true, pgleap_synchronous: {protected: true}}", "").unwrap();
        let strict = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
        for (dynamic, other, expected) in [
            (&pinned, member("replica", "old", true), true),
            (&pinned, member("replica", "temporary", true), false),
            (&pinned, member("primary", "old", true), false),
            (&pinned, None, false),
            (&strict, member("replica", "old", true), false),
            (&json!({}), None, true),
        ] {
            assert_eq!(
                is_election_safe(dynamic, "old", &[None, other.clone()]),
                expected,
                "{dynamic}: {other:?}"
            );
        }
    }
}
