//! Provides for a failover while a takeover has paused Patroni, also without a coordinator.
//!
//! A paused Patroni neither demotes nor promotes. So the agent stops a primary that has lost its leader lock. Some time
//! later, the agents of the standbys end the pause, and Patroni elects a leader by its usual rules.

use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use pgleap_common::patroni::Status;
use pgleap_postgres::sql;
use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::step::TakePort;
use pgleap_system::error::{Result, WithContext, required};
use pgleap_system::program::Program;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::Daemon;
use super::membership::{is_on, is_primary, required_standbys};
use super::takeover::{OWN_PAUSE, cached, new_member, undo_strict_mode};
use crate::pg::ctl::{self, ServerState, StopMode};
use crate::pg::standby;
use crate::state::events;
use crate::state::records::Record;
use crate::task::{Scope, Task, table};

/// How long a primary keeps running without a confirmation.
const LEASE: Duration = Duration::from_secs(20);
/// Exceeds the lease by more than two rounds of the primary's agent.
const RESUME_DELAY: Duration = Duration::from_secs(35);
/// How long commits wait for a synchronous standby in pgleap's strict mode.
const STRICT_TIMEOUT: Duration = Duration::from_secs(15);
const REST_TIMEOUT: Duration = Duration::from_secs(3);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

impl Record for TakePort {
    const DIRECTORY: &'static str = "takeovers";
}

/// Guards each node that has a record.
pub fn start(host: &Scope) {
    host.for_each::<TakePort>(|scope| scope.spawn(&table::TAKEOVER, Guard::new));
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
            || required_standbys(dynamic) > 0 && running.len() + 1 >= others.len())
}

struct Guard {
    scope: Scope,
    unconfirmed: Since,
    without_standby: Since,
    without_leader: Since,
}

#[async_trait]
impl Task for Guard {
    async fn round(&mut self) -> Result<()> {
        let Some(TakePort { node: Some(node), old: Some(old), old_members, .. }) = self.scope.load()? else {
            return Ok(());
        };
        let dynamic =
            if ctl::state(&node).await? == ServerState::Stopped { Value::Null } else { cached(&node)? };
        if dynamic[OWN_PAUSE] != true || dynamic["pause"] != true {
            *self = Guard::new(self.scope.clone());
            return Ok(());
        }
        let config = self.scope.config.clone();
        // In either scope, the member responds at the address of the old one.
        let member = Daemon::of(&config, &node, required(&old.patroni, "patroni")?)?;
        let status = async |at: &Patroni| timeout(REST_TIMEOUT, new_member(&config, &node, at)).await.ok()?;
        let others = Vec::from_iter(old_members.iter().filter(|other| **other != member.patroni));
        let (own, others, view) = tokio::join!(
            status(&member.patroni),
            join_all(others.into_iter().map(status)),
            timeout(REST_TIMEOUT, member.observe())
        );
        if standby::is_configured(node.data_dir.as_ref()) {
            let is_safe = own.is_some_and(|own| own.patroni.scope == member.scope())
                && is_election_safe(&dynamic, member.scope(), &others);
            return self.guard_standby(&member, is_safe).await;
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
            self.record("stopped its server, which has lost the leader lock while Patroni is paused");
        } else if lock == Lock::Held
            && let Some(patch) = undo_strict_mode(&dynamic)
        {
            let standbys = "SELECT FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";
            let standbys = timeout(REST_TIMEOUT, async {
                sql::connect_any(&node).await.ok()?.execute(standbys, &[]).await.ok()
            });
            if self.without_standby.update(standbys.await == Ok(Some(0))) >= STRICT_TIMEOUT {
                timeout(REST_TIMEOUT, member.patch(&patch))
                    .await
                    .with_context(|| "could not end strict mode")??;
                self.record("ended synchronous_mode_strict, because no standby is left");
            }
        }
        Ok(())
    }
}

impl Guard {
    fn new(scope: Scope) -> Guard {
        let [unconfirmed, without_standby, without_leader] = Default::default();
        Guard { scope, unconfirmed, without_standby, without_leader }
    }

    async fn guard_standby(&mut self, member: &Daemon<'_>, is_safe: bool) -> Result<()> {
        let may_resume = if is_safe { self.lacks_leader(member).await } else { Ok(false) };
        if self.without_leader.update(may_resume == Ok(true)) >= RESUME_DELAY
            && !standby::receiver(&sql::connect_any(member.node).await?).await?.is_streaming()
        {
            member.resume_after_takeover().await?;
            member.wake_all(&self.scope.config).await;
            self.without_leader = Since::default();
            self.record("resumed Patroni, because the cluster has lost its leader");
        }
        may_resume.map(drop)
    }

    /// No member that responds is in the temporary scope, so only `patronictl` can read both.
    async fn lacks_leader(&self, member: &Daemon<'_>) -> Result<bool> {
        let new = Daemon::of(&self.scope.config, member.node, required(&member.node.patroni, "patroni")?)?;
        let file = member.file()?.to_string_lossy();
        let list = Program::new(&new.takeover()?.patronictl).args([
            "-c",
            &file,
            "list",
            "--format=json",
            "--",
            member.scope(),
            new.scope(),
        ]);
        let printed = list.env("LC_ALL", "C.UTF-8").within(LIST_TIMEOUT).run().await?.stdout;
        let scopes: serde_json::Result<Vec<Vec<Value>>> =
            serde_json::Deserializer::from_str(&printed).into_iter().collect();
        let scopes = scopes.with_context(|| "could not parse the output of \"patronictl list\"")?;
        Ok(scopes.len() == 2 && scopes.iter().flatten().all(|member| member["Role"] != "Leader"))
    }

    fn record(&self, action: &str) {
        let Scope { config, operation, name, .. } = &self.scope;
        events::record(&config.state_dir, operation, format!("the agent of node {name} {action}"));
    }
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
        let strict = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
        for (dynamic, other, expected) in [
            (&strict, member("replica", "old", true), true),
            (&strict, member("replica", "temporary", true), false),
            (&strict, member("primary", "old", true), false),
            (&strict, None, false),
            (&json!({"synchronous_mode": true}), member("replica", "old", true), false),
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
