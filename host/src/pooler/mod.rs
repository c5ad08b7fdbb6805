//! Pauses, repoints and resumes the poolers of this host for a switchover, with one call for each pooler.
//!
//! | file | what |
//! | --- | --- |
//! | `driver.rs` | the interface that every kind of pooler implements |
//! | `pgbouncer/`, `pgcat/`, `pgdog/`, `hook/` | the kinds |
//! | `console.rs`, `endpoint.rs`, `config_file.rs`, `one_file.rs`, `named_servers.rs` | what several kinds need |
//! | `hold.rs` | ends a pause that no coordinator has ended in time |
//! | `member.rs` | keeps the pooler of a member at a node with the same role |
//! | `restart.rs` | holds a member's clients while its server changes its port |
//! | `state.rs` | records that outlive the agent |
//! | `waited.rs` | how long clients waited |
//!
//! This module never decides which cluster accepts writes. A coordinator names the cluster; if none does in
//! time, the state of the primaries decides. A call runs to completion even if the caller disconnects, so a
//! pause is never interrupted halfway.

mod client_path;
mod config_file;
mod console;
mod driver;
mod endpoint;
mod hold;
mod hook;
pub mod member;
mod named_servers;
mod one_file;
mod pgbouncer;
mod pgcat;
mod pgdog;
pub mod restart;
mod state;
mod waited;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use pgleap_common::failpoint;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::traffic::{
    ArmPoolerReply, ArmPoolerRequest, CloseIdleReply, CloseIdleRequest, InUseReply, InUseRequest, PauseReply,
    PauseRequest, Pooler, ResumeReply, ResumeRequest, Side, pooler,
};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use tokio::time::{Instant, sleep};

use self::driver::{Armed, Pause, Resumed};
use self::hold::End;
use self::state::SavedSettings;
use self::waited::{Waited, micros};
use crate::state::fencing_tokens::FencingToken;
use crate::task::{Scope, table};

pub use self::driver::{Absent, Driver, Ends, SessionPools, of};
pub use self::pgbouncer::installed::Installed;
pub use self::state::{ExcludedEntries, PauseLease};

/// The operation and the name of the pooler.
type Key = (String, String);

/// Time between the end of a pause and restoring the settings that were changed for it. By then clients have
/// their servers again, and PgBouncer has not retried a failing server too often.
const RESTORE_DELAY: Duration = Duration::from_secs(2);

/// Returns the server processes that serve a pooler.
pub async fn server_pids(config: &Arc<AgentConfig>, pooler: &Pooler) -> Result<Vec<i32>> {
    let kind = match required(&pooler.kind, "kind")? {
        pooler::Kind::Pgbouncer(definition) => return pgbouncer::server_pids(definition).await,
        pooler::Kind::Pgdog(definition) => return pgdog::server_pids(config, definition).await,
        pooler::Kind::Pgcat(_) => "PgCat",
        pooler::Kind::Hook(_) => "a hook",
    };
    Err(StepError::unspecified(format!(
        "cannot list the server connections of pooler {}: {kind} does not report them",
        pooler.name
    )))
}

/// The ends of its connections to servers, for a pooler that does not report their processes.
pub fn server_connections(config: &Arc<AgentConfig>, pooler: &Pooler) -> Option<Result<Vec<String>>> {
    let Some(pooler::Kind::Pgcat(definition)) = &pooler.kind else { return None };
    let driver =
        pgcat::PgCatDriver::new(config.clone(), "", &pooler.name, definition.clone(), Default::default());
    Some(driver.connections())
}

/// Identifies a pooler's process on this host. A hook belongs to one cluster, so it has no identity.
fn process(kind: &pooler::Kind) -> Option<String> {
    match kind {
        pooler::Kind::Pgbouncer(definition) => {
            Some(format!("{}/.s.PGSQL.{}", definition.socket_dir, definition.port))
        }
        pooler::Kind::Pgcat(definition) => Some(definition.config.clone()),
        pooler::Kind::Pgdog(definition) => Some(definition.config.clone()),
        pooler::Kind::Hook(_) => None,
    }
}

/// The state of this host's poolers.
#[derive(Debug)]
pub struct Poolers {
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    slots: Mutex<HashMap<Key, Arc<tokio::sync::Mutex<Slot>>>>,
    /// Held while a pause is recorded, so that two switchovers never pause the same process.
    pause_lock: tokio::sync::Mutex<()>,
    /// For tasks that outlive a call, but not the agent.
    own: Weak<Poolers>,
}

/// One pooler of one operation. Every call holds its lock while it works on the pooler.
#[derive(Debug, Default)]
struct Slot {
    ready: Option<Ready>,
    lease: Option<PauseLease>,
    /// Wait times since the pooler was last armed; `None` after a restart of the agent.
    waited: Option<Waited>,
    /// Until then the settings stay as they were changed for a pause.
    restore_at: Option<Instant>,
    /// The process is known to have read the files since they last followed a change of roles.
    is_loaded: bool,
    /// Until then, a load balancer may take the pooler's member for the leader.
    writers_until: Option<Instant>,
}

/// An armed pooler, with the fencing token that armed it.
#[derive(Debug)]
struct Ready {
    token: FencingToken,
    request: ArmPoolerRequest,
    driver: Box<dyn Driver>,
}

impl Poolers {
    /// Starts without armed poolers. Takes over the pauses that an earlier agent has not ended.
    pub fn new(host: &Scope, tls: TlsIdentity) -> Arc<Poolers> {
        let config = host.config.clone();
        let lease = PauseLease::all(&config.state_dir);
        let poolers = Arc::new_cyclic(|own| Poolers {
            config,
            tls,
            slots: Mutex::default(),
            pause_lock: tokio::sync::Mutex::default(),
            own: own.clone(),
        });
        for lease in lease {
            poolers.take_over(lease);
        }
        for saved in SavedSettings::all(&poolers.config.state_dir) {
            let kind = saved.definition.map(pooler::Kind::Pgbouncer);
            poolers.settle((saved.operation, saved.pooler.clone()), Pooler { name: saved.pooler, kind });
        }
        member::start(host, poolers.own.clone());
        poolers
    }

    /// Takes over a pause of an earlier agent. The coordinator may still be in the middle of that switchover,
    /// so the agent waits for the rest of the pause's time. It uses the clock of the host, and a jump of that
    /// clock cannot make the pause longer than planned.
    fn take_over(self: &Arc<Self>, lease: PauseLease) {
        let Some(armed) = &lease.armed else { return };
        let (Some(token), Some(pooler)) = (&armed.token, &armed.pooler) else { return };
        let key = (token.operation.clone(), pooler.name.clone());
        let left = u64::try_from(lease.deadline_us.saturating_sub(now_us())).unwrap_or(0);
        let left = Duration::from_micros(left).min(Duration::from_millis(lease.hold_ms));
        tracing::warn!(
            operation = key.0,
            pooler = key.1,
            ?left,
            "pooler was paused before the agent restarted; resuming it at its deadline"
        );
        let slot = Slot {
            lease: Some(lease.clone()),
            waited: Waited::taken_over(&lease, now_us()),
            ..Slot::default()
        };
        self.slots().insert(key.clone(), Arc::new(tokio::sync::Mutex::new(slot)));
        self.watch(key, lease, left);
    }

    fn slots(&self) -> std::sync::MutexGuard<'_, HashMap<Key, Arc<tokio::sync::Mutex<Slot>>>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn slot(&self, key: &Key) -> Arc<tokio::sync::Mutex<Slot>> {
        self.slots().entry(key.clone()).or_default().clone()
    }

    fn watch(&self, key: Key, lease: PauseLease, left: Duration) {
        tokio::spawn(hold::enforce_deadline(self.own.clone(), key, lease, Instant::now() + left));
    }

    /// Checks the pooler, and prepares its move.
    pub async fn arm(&self, token: FencingToken, request: ArmPoolerRequest) -> Result<ArmPoolerReply> {
        let name = required(&request.pooler, "pooler")?.name.clone();
        let key = (token.operation.clone(), name);
        self.detached(key, move |poolers, key, mut slot| async move {
            if slot.lease.as_ref().is_some_and(|_| poolers.is_saved(&key)) {
                return Err(StepError::timeout(
                    Code::PoolerStillPaused,
                    format!(
                        "pooler {} on host {} is still paused by an earlier attempt",
                        key.1, poolers.config.host
                    ),
                )
                .with_detail(
                    "It may have been unreachable when that attempt ended. The agent resumes it first.",
                ));
            }
            poolers.check_exclusive(&key, required(&request.pooler, "pooler")?)?;
            slot.ready = None;
            slot.waited = Some(Waited::armed(token.attempt));
            let ends = ends(&request, End::Target)?;
            let sessions = SessionPools::of(request.refuse_session_pools, request.close_session_pools);
            let pooler = required(&request.pooler, "pooler")?;
            // Only a switchover checks this, because a step on this host could not restart the primary. A
            // hook has its own route, and a standby that is down must not prevent a rollback.
            if ends.drain.is_none() && !matches!(pooler.kind, Some(pooler::Kind::Hook(_))) {
                endpoint::probe(&ends.to).await.with_context(|| {
                    format!("cannot move pooler {} on host {}", key.1, poolers.config.host)
                })?;
            }
            let mut driver = of(&poolers.config, &key.0, pooler)?;
            // A retry would not help: an unresponsive process stays unresponsive.
            let armed = driver.arm(&ends, sessions).await;
            let Armed { aliases, notes } = armed.map_err(|error| StepError { timed_out: false, ..error })?;
            slot.ready = Some(Ready { token, request, driver });
            Ok(ArmPoolerReply { aliases, notes })
        })
        .await
    }

    /// Closes server connections that no client needs. The pooler's settings are restored within seconds,
    /// even if no pause follows.
    pub async fn close_idle(&self, token: FencingToken, request: CloseIdleRequest) -> Result<CloseIdleReply> {
        let key = (token.operation.clone(), request.pooler);
        self.detached(key, move |poolers, key, mut slot| async move {
            let ready = poolers.armed(&mut slot.ready, &token, &key)?;
            let pooler = required(&ready.request.pooler, "pooler")?.clone();
            let ends = ends(&ready.request, End::Target)?;
            let aliases = ready.driver.aliases(&ends).await?;
            let closed = async {
                let pause_lock = poolers.pause_lock.lock().await;
                poolers.check_exclusive(&key, &pooler)?;
                ready.driver.save_original_settings(Duration::from_millis(request.hold_ms)).await?;
                drop(pause_lock);
                ready.driver.close_idle(&ends, &aliases).await
            };
            let closed = closed.await;
            slot.restore_at = Some(poolers.settle(key, pooler));
            closed.map(|()| CloseIdleReply {})
        })
        .await
    }

    /// Lists what would hold up a pause now. Clients notice nothing.
    pub async fn in_use(&self, token: FencingToken, request: InUseRequest) -> Result<InUseReply> {
        let key = (token.operation.clone(), request.pooler);
        self.detached(key, move |poolers, key, mut slot| async move {
            let ready = poolers.armed(&mut slot.ready, &token, &key)?;
            let pids = if request.include_idle {
                server_pids(&poolers.config, required(&ready.request.pooler, "pooler")?).await?
            } else {
                ready.driver.in_use(&ends(&ready.request, End::Target)?).await?
            };
            Ok(InUseReply { pids })
        })
        .await
    }

    /// Returns the pooler if it was armed with this fencing token.
    fn armed<'s>(
        &self,
        ready: &'s mut Option<Ready>,
        token: &FencingToken,
        key: &Key,
    ) -> Result<&'s mut Ready> {
        ready.as_mut().filter(|ready| ready.token == *token).ok_or_else(|| {
            StepError::new(
                Code::AttemptExpired,
                format!("pooler {} on host {} is not prepared for this attempt", key.1, self.config.host),
            )
            .with_detail("The agent may have been restarted.")
            .with_hint("Retry the switchover.")
        })
    }

    /// Pauses an armed pooler.
    pub async fn pause(&self, token: FencingToken, request: PauseRequest) -> Result<PauseReply> {
        let key = (token.operation.clone(), request.pooler.clone());
        self.detached(key, move |poolers, key, mut slot| async move {
            let Slot { ready, lease, waited, restore_at, .. } = &mut *slot;
            let ready = poolers.armed(ready, &token, &key)?;
            let ends = ends(&ready.request, End::Target)?;
            let aliases = ready.driver.aliases(&ends).await?;
            let pause_lock = poolers.pause_lock.lock().await;
            poolers.check_exclusive(&key, required(&ready.request.pooler, "pooler")?)?;
            // Written before anything is paused, so that the pause ends whatever happens from here on.
            let new_lease =
                poolers.save_lease(&key, &ready.request, aliases.clone(), request.hold_ms).await?;
            drop(pause_lock);
            *lease = Some(new_lease.clone());
            poolers.watch(key.clone(), new_lease, Duration::from_millis(request.hold_ms));
            let limit = Duration::from_millis(request.acquire_ms);
            ready.driver.prepare_pause(&ends, &aliases, Duration::from_millis(request.hold_ms)).await?;
            // Clients wait from here on, and not earlier.
            let begun = Instant::now();
            let waited = waited.insert(Waited::since(token.attempt, begun));
            let paused = ready.driver.pause(&ends, &aliases, limit).await?;
            let took_us = micros(begun.elapsed());
            let reply = match paused {
                Pause::Acquired => PauseReply { paused: true, took_us, ..PauseReply::default() },
                Pause::Busy { pids, reason } => {
                    waited.end();
                    *lease = None;
                    poolers.clear_lease(&key).await;
                    *restore_at =
                        Some(poolers.settle(key.clone(), required(&ready.request.pooler, "pooler")?.clone()));
                    PauseReply { paused: false, blocking_pids: pids, reason, took_us }
                }
            };
            failpoint::reach("pooler.paused").await.with_context(|| "could not pause the pooler")?;
            Ok(reply)
        })
        .await
    }

    /// Points a pooler to one of the clusters, and resumes it.
    pub async fn resume(&self, token: FencingToken, request: ResumeRequest) -> Result<ResumeReply> {
        let key = (token.operation.clone(), request.pooler.clone());
        self.detached(key, move |poolers, key, mut slot| async move {
            let old = required(&request.old_leader, "old_leader")?.clone();
            let new = required(&request.new_leader, "new_leader")?.clone();
            let (source, target) = match request.to() {
                Side::Old => (new, old),
                Side::New => (old, new),
                Side::Unspecified => {
                    return Err(StepError::new(
                        Code::IncompatibleRequest,
                        "the request does not name the target cluster",
                    ));
                }
            };
            let armed = ArmPoolerRequest {
                token: request.token.clone(),
                pooler: Some(required(&request.definition, "definition")?.clone()),
                source: Some(source),
                target: Some(target),
                refuse_session_pools: false,
                close_session_pools: false,
                to: request.to,
            };
            let resumed = poolers.repoint_and_resume(&key, &mut slot, &armed, End::Target).await?;
            if resumed.absent.is_some() {
                // The process may be paused, and may have read the configuration just before the agent
                // changed it. The agent tries again until the process is resumed.
                let aliases = slot.lease.take().map(|lease| lease.aliases).unwrap_or_default();
                let new_lease = poolers.save_lease(&key, &armed, aliases, 0).await?;
                slot.lease = Some(new_lease.clone());
                poolers.watch(key.clone(), new_lease, Duration::ZERO);
            }
            failpoint::reach("pooler.resumed").await.with_context(|| "could not resume the pooler")?;
            Ok(ResumeReply { notes: resumed.notes, waited: slot.waited.as_ref().map(Waited::message) })
        })
        .await
    }

    /// Points the pooler to one primary and resumes it. Afterwards the pause counts as ended, unless the
    /// process is absent.
    async fn repoint_and_resume(
        &self,
        key: &Key,
        slot: &mut Slot,
        armed: &ArmPoolerRequest,
        end: End,
    ) -> Result<Resumed> {
        let ends = ends(armed, end)?;
        let aliases = slot.lease.as_ref().map(|lease| lease.aliases.clone()).unwrap_or_default();
        let pooler = required(&armed.pooler, "pooler")?;
        if !matches!(pooler.kind, Some(pooler::Kind::Pgbouncer(_))) {
            // Resuming one cluster's clients would also resume those of the other one.
            self.check_exclusive(key, pooler)?;
        }
        let resumed = match &mut slot.ready {
            Some(ready) if ready.request.pooler.as_ref() == Some(pooler) => {
                ready.driver.resume(&ends, &aliases).await?
            }
            _ => of(&self.config, &key.0, pooler)?.resume(&ends, &aliases).await?,
        };
        slot.ready = None;
        if resumed.absent.is_none() {
            if let Some(waited) = &mut slot.waited {
                waited.end();
            }
            slot.lease = None;
            self.clear_lease(key).await;
            slot.restore_at = Some(self.settle(key.clone(), pooler.clone()));
        }
        Ok(resumed)
    }

    /// Has the driver restore, after a while, the settings that it changed for a pause. Returns when.
    fn settle(&self, key: Key, pooler: Pooler) -> Instant {
        let (own, due) = (self.own.clone(), Instant::now() + RESTORE_DELAY);
        let round = move |scope: Scope| {
            let poolers = own.upgrade();
            let pooler = pooler.clone();
            async move {
                let Some(poolers) = poolers else { return Ok(()) };
                let settled =
                    poolers.detached((scope.operation, scope.name), async move |poolers, key, slot| {
                        // Another pause has begun since then, or is about to. Its end restores the settings.
                        if slot.lease.is_some() || slot.restore_at > Some(due) {
                            return Ok(());
                        }
                        of(&poolers.config, &key.0, &pooler)?.settle().await
                    });
                settled.await
            }
        };
        let scope = Scope::detached(self.config.clone(), &key.0, &key.1);
        tokio::spawn(async move {
            sleep(RESTORE_DELAY).await;
            scope.complete(&table::POOLER_SETTINGS, round).await;
        });
        due
    }

    /// Fails with a timeout while another cluster's switchover has paused the process or has changed its
    /// settings.
    fn check_exclusive(&self, key: &Key, pooler: &Pooler) -> Result<()> {
        let Some(own) = pooler.kind.as_ref().and_then(process) else { return Ok(()) };
        let paused = PauseLease::all(&self.config.state_dir).into_iter().filter_map(|lease| {
            let ArmPoolerRequest { token, pooler, .. } = lease.armed?;
            Some((token?.operation, process(&pooler?.kind?)?))
        });
        let saved = SavedSettings::all(&self.config.state_dir).into_iter();
        let saved = saved.filter_map(|saved| {
            Some((saved.operation, process(&pooler::Kind::Pgbouncer(saved.definition?))?))
        });
        let mut others = paused.chain(saved).filter(|(operation, _)| *operation != key.0);
        match others.find(|(_, process)| *process == own) {
            None => Ok(()),
            Some((operation, _)) => Err(StepError::timeout(
                Code::PoolerNotPrepared,
                format!(
                    "pooler {} on host {} is being moved by operation {operation}",
                    key.1, self.config.host
                ),
            )
            .with_detail(
                "It also serves the clients of that cluster, and will be available within seconds.",
            )),
        }
    }

    /// Durably writes the record that guarantees the end of a pause.
    async fn save_lease(
        &self,
        key: &Key,
        armed: &ArmPoolerRequest,
        aliases: Vec<String>,
        hold_ms: u64,
    ) -> Result<PauseLease> {
        let hold_us = i64::try_from(hold_ms.saturating_mul(1000)).unwrap_or(i64::MAX);
        let lease = PauseLease {
            armed: Some(armed.clone()),
            deadline_us: now_us().saturating_add(hold_us),
            aliases,
            id: uuid::Uuid::new_v4().to_string(),
            hold_ms,
        };
        let (state_dir, (operation, pooler), record) =
            (self.config.state_dir.clone(), key.clone(), lease.clone());
        let saving = tokio::task::spawn_blocking(move || record.save(&state_dir, &operation, &pooler)).await;
        saving.with_context(|| "could not record the pause")??;
        Ok(lease)
    }

    /// Removes the record of a pause that has ended. If that fails, a later agent reads the record and finds
    /// nothing to resume.
    async fn clear_lease(&self, key: &Key) {
        let (state_dir, (operation, pooler)) = (self.config.state_dir.clone(), key.clone());
        let removing =
            tokio::task::spawn_blocking(move || PauseLease::remove(&state_dir, &operation, &pooler)).await;
        if let Ok(Err(error)) = removing {
            tracing::warn!(%error, "could not remove the record of an ended pause");
        }
    }

    fn is_saved(&self, key: &Key) -> bool {
        PauseLease::is_saved(&self.config.state_dir, &key.0, &key.1)
    }

    /// Whether this particular pause still has to be ended.
    async fn has_lease(&self, key: &Key, id: &str) -> bool {
        let slot = self.slot(key);
        let same = slot.lock().await.lease.as_ref().is_some_and(|lease| lease.id == id);
        // An undo removes the record.
        same && self.is_saved(key)
    }

    /// Ends an expired pause. Returns `false` if the pooler's process is absent.
    async fn end_lease(self: &Arc<Self>, key: &Key, lease: &PauseLease, end: End) -> Result<bool> {
        let (id, armed) = (lease.id.clone(), required(&lease.armed, "armed")?.clone());
        self.detached(key.clone(), move |poolers, key, mut slot| async move {
            let same = slot.lease.as_ref().is_some_and(|lease| lease.id == id);
            if !same || !poolers.is_saved(&key) {
                return Ok(true);
            }
            let resumed = poolers.repoint_and_resume(&key, &mut slot, &armed, end).await?;
            if resumed.absent.is_none() {
                tracing::warn!(operation = key.0, pooler = key.1, ?end, notes = ?resumed.notes, "resumed at the deadline");
            }
            Ok(resumed.absent.is_none())
        })
        .await
    }

    /// Works on a pooler in a separate task, so that a caller that disconnects does not leave the work half
    /// done.
    async fn detached<T, F, W>(&self, key: Key, work: W) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
        W: FnOnce(Arc<Poolers>, Key, tokio::sync::OwnedMutexGuard<Slot>) -> F + Send + 'static,
    {
        let poolers =
            self.own.upgrade().ok_or_else(|| StepError::unspecified("the agent is shutting down"))?;
        let slot = self.slot(&key);
        let task = tokio::spawn(async move {
            let slot = slot.lock_owned().await;
            work(poolers, key, slot).await
        });
        task.await.with_context(|| "pooler task failed").with_code(Code::Internal)?
    }
}

/// Describes the move to one primary from the other.
fn ends(armed: &ArmPoolerRequest, end: End) -> Result<Ends> {
    let source = required(&required(&armed.source, "source")?.node, "source.node")?;
    let target = required(&required(&armed.target, "target")?.node, "target.node")?;
    let pooler = required(&armed.pooler, "pooler")?;
    Ok(match (armed.to(), end) {
        (Side::Old, End::Target) => Ends::toward(Side::Old, pooler, target, source),
        (Side::Old, End::Source) => Ends::toward(Side::New, pooler, target, source),
        (_, End::Target) => Ends::toward(Side::New, pooler, source, target),
        (_, End::Source) => Ends::toward(Side::Old, pooler, source, target),
    })
}

/// Microseconds since 1970 by this host's clock.
fn now_us() -> i64 {
    jiff::Timestamp::now().as_microsecond()
}
