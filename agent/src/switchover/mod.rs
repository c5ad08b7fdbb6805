//! Handles the primaries of both clusters in a switchover: the fence, the last LSN, the sequences, and the
//! direction of replication.
//!
//! | file | call |
//! | --- | --- |
//! | `prepare.rs`, `refresh_sequences.rs` | ArmSource, ArmTarget: everything that can be done before clients wait |
//! | `warm_up.rs` | WarmUp: what has to be fresh when the pause starts |
//! | `lock_out.rs`, `lockout_record.rs`, `memory.rs` | Fence, and lifting it if no Seal follows |
//! | `catch_up.rs`, `left_ddl.rs`, `globals.rs` | Settle, on the target |
//! | `confirm_lockout.rs`, `unlogged.rs` | Seal, on the source: the last call before the decision |
//! | `open.rs`, `reverse_replication.rs` | Lead and Follow, after the decision |
//! | `abort.rs` | Abort: puts a primary from any state into the one that fits the write owner |
//! | `after_failover.rs` | what is left of Abort and Follow when a failover is adopted |
//! | `blockers.rs`, `leadership.rs` | replies to coordinators and to agents of other hosts |
//! | `slots.rs`, `local_writes.rs` | between switchovers: advance idle slots, unless the subscriber has local writes |
//! | `slot_reader.rs`, `screen.rs` | the same on a busy subscriber, with one pass over its WAL |
//! | `only_copies.rs` | lists what only the subscriber has |
//! | `reconcile/` | copies rows that were inserted on the subscriber to the publisher |
//! | `own_subscriptions.rs`, `workers.rs` | stop and start a cluster's subscriptions; terminate their workers |
//! | `handover/` | moves other tools' slots, subscriptions, jobs, large objects and unlogged tables |
//! | `counters.rs` | keeps transaction IDs and OIDs from going backwards |
//! | `quorum.rs` | waits for the target's synchronous standbys |
//! | `standbys.rs` | waits for the standbys without which the server does not advance a slot |
//!
//! The agent keeps the prepared source and target in memory, under the fencing token that prepared them.
//! Lead, Follow and Abort work without them. Calls of one operation wait for each other if they use the same
//! role (source or target). A call runs to completion even if the caller disconnects, so no fence stays half
//! applied.

mod abort;
mod after_failover;
mod blockers;
mod bypass;
mod catch_up;
mod confirm_lockout;
mod counters;
mod globals;
pub mod handover;
mod lag_limit;
mod leadership;
pub(crate) mod left_ddl;
mod local_writes;
mod lock_out;
mod lockout_record;
mod memory;
mod only_copies;
mod open;
mod own_subscriptions;
mod passwords;
mod prepare;
mod quorum;
mod reaching_code;
mod reconcile;
mod refresh_sequences;
mod reverse_replication;
mod running_transactions;
mod screen;
mod sequences;
mod sessions;
mod slot_reader;
mod slots;
mod standbys;
mod tables;
mod unlogged;
mod warm_up;
mod workers;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::traffic::{
    AbortReply, AbortRequest, ArmSourceReply, ArmSourceRequest, ArmTargetReply, ArmTargetRequest,
    BlockersReply, BlockersRequest, CarryReply, CarryRequest, FenceReply, FenceRequest, FollowReply,
    FollowRequest, HandoverOptions, LeadReply, LeadRequest, ProbeReply, ProbeRequest, SealReply, SealRequest,
    SettleReply, SettleRequest, TerminateIdleReply, TerminateIdleRequest, WarmUpReply, WarmUpRequest,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

pub(crate) use after_failover::restore_subscription;
pub(crate) use leadership::leadership;
pub(crate) use local_writes::{slotless_key, unmonitored_writes};
pub(crate) use lockout_record::forget;
pub use memory::Memory;
pub use only_copies::only_copies;
pub(crate) use reconcile::read as offered_rows;
pub(crate) use slot_reader::end_readers;
pub(crate) use slots::advance_in_background;
pub use slots::{Idle, advance_idle};

use crate::replication::view::View;
use handover::Primary;
use lockout_record::Records;
use prepare::{Source, Target};
use sessions::Sessions;

use crate::replication::validate::request::cancel_for_switchover;
use pgleap_host::fence::pause_window;
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};

/// The hint for an error that another attempt may not meet.
const RETRY_HINT: &str = "Retry the switchover.";

/// Has the coordinator make another attempt, if any is left.
fn retriable(error: StepError) -> StepError {
    StepError { timed_out: true, ..error.with_hint(RETRY_HINT) }
}

/// The hint for an error whose fix is shown by `pgleap status`.
const STATUS_HINT: &str = "Run \"pgleap status\" to see what to do, then retry the switchover.";

/// What one operation has prepared on this host. Source and target are on different hosts, except in tests,
/// in small fleets and with remote nodes.
#[derive(Default)]
struct Operation {
    /// The newest fencing token seen. A call that waited under an older one is refused.
    newest: Mutex<Option<FencingToken>>,
    source: Arc<tokio::sync::Mutex<Option<Source>>>,
    target: Arc<tokio::sync::Mutex<Option<Target>>>,
}

/// Discards what is prepared, unless a call is using it.
fn discard_if_idle<T>(prepared: &tokio::sync::Mutex<Option<T>>) {
    if let Ok(mut held) = prepared.try_lock() {
        *held = None;
    }
}

/// What every call may use.
struct Call {
    token: FencingToken,
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    records: Records,
    operation: Arc<Operation>,
}

impl Call {
    /// Refuses this call if a newer fencing token arrived while it waited.
    fn check_newest(&self) -> Result<()> {
        let newest = self.operation.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.as_ref().is_none_or(|newest| *newest <= self.token) {
            return Ok(());
        }
        Err(StepError::new(Code::AttemptExpired, "the call has been superseded")
            .with_detail("A newer switchover attempt has started, or this one is being aborted."))
    }

    /// What the participants of the handover can use on a primary.
    fn primary<'a>(
        &'a self,
        view: &'a View,
        sessions: &'a Sessions,
        options: &'a HandoverOptions,
    ) -> Primary<'a> {
        Primary { config: &self.config, view, sessions, options, mark: self.token.attempt.cast_signed() }
    }

    fn not_prepared<T>(&self, what: &str, under: Option<&FencingToken>) -> Result<T> {
        let detail = match under {
            Some(other) => format!("It was prepared for term {}, attempt {}.", other.term, other.attempt),
            None => {
                "Nothing is prepared: the agent was restarted, or it lifted its fence because no decision \
                     arrived in time."
                    .to_owned()
            }
        };
        Err(StepError::new(
            Code::AttemptExpired,
            format!(
                "the {what} is not prepared for this attempt (term {}, attempt {})",
                self.token.term, self.token.attempt
            ),
        )
        .with_detail(detail)
        .with_hint("Abort the attempt and start a new one."))
    }

    async fn source(&self) -> Result<OwnedMutexGuard<Option<Source>>> {
        let source = self.operation.source.clone().lock_owned().await;
        self.check_newest()?;
        Ok(source)
    }

    async fn target(&self) -> Result<OwnedMutexGuard<Option<Target>>> {
        let target = self.operation.target.clone().lock_owned().await;
        self.check_newest()?;
        Ok(target)
    }
}

/// The switchover calls of this agent, and what each operation has prepared on this host.
pub struct SwitchoverService {
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    records: Records,
    operations: Mutex<HashMap<String, Arc<Operation>>>,
}

impl std::fmt::Debug for SwitchoverService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SwitchoverService").field("records", &self.records).finish_non_exhaustive()
    }
}

impl SwitchoverService {
    /// Starts with nothing prepared. It lifts, in the background of the current runtime, every unsealed fence
    /// that an earlier run of the agent set since this machine started. It leaves all others to the
    /// coordinator: sealed fences, and fences that only the disk records, since the disk may be an image from
    /// before the seal.
    pub fn new(config: Arc<AgentConfig>, tls: TlsIdentity, memory: Memory) -> Arc<SwitchoverService> {
        let records = Records::below(&config.state_dir, memory);
        let service = Arc::new(SwitchoverService { config, tls, records, operations: Mutex::default() });
        for record in service.records.all() {
            if !service.records.may_lift(&record) {
                tracing::warn!(
                    code = %Code::AgentRestartedDuringSwitchover,
                    operation = record.operation,
                    sealed = record.sealed,
                    "found a fence that only the coordinator may lift, because the switchover may have \
                     been decided, or the machine was rebooted or restored since; the coordinator opens the \
                     cluster that accepts writes"
                );
                continue;
            }
            tracing::warn!(
                code = %Code::AgentRestartedDuringSwitchover,
                operation = record.operation,
                "lifting the fence of an interrupted switchover"
            );
            let token = FencingToken {
                operation: record.operation.clone(),
                term: record.term,
                attempt: record.attempt,
            };
            let operation = service.operation(&token);
            lock_out::lift_later(operation, service.records.clone(), token, Instant::now());
        }
        service
    }

    fn operation(&self, token: &FencingToken) -> Arc<Operation> {
        let mut operations = self.operations.lock().unwrap_or_else(PoisonError::into_inner);
        let operation = operations.entry(token.operation.clone()).or_default().clone();
        drop(operations);
        let mut newest = operation.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.as_ref().is_none_or(|newest| newest < token) {
            *newest = Some(token.clone());
        }
        drop(newest);
        operation
    }

    /// Runs a call to completion, whether its caller waits or not.
    async fn run<T, F>(&self, token: FencingToken, work: impl FnOnce(Call) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let call = Call {
            operation: self.operation(&token),
            token,
            config: self.config.clone(),
            tls: self.tls.clone(),
            records: self.records.clone(),
        };
        match tokio::spawn(work(call)).await {
            Ok(result) => result,
            Err(error) => Err(StepError::unspecified(format!("the call terminated abnormally: {error}"))),
        }
    }

    /// Prepares the publisher. The comments in traffic.proto describe this call and all the following ones.
    pub async fn arm_source(&self, token: FencingToken, request: ArmSourceRequest) -> Result<ArmSourceReply> {
        cancel_for_switchover(&self.config.state_dir, &token.operation);
        self.run(token, |call| async move {
            let mut held = call.source().await?;
            *held = None;
            let (source, reply) = prepare::source(&call, request).await?;
            pause_window::extend(source.view.node());
            *held = Some(source);
            Ok(reply)
        })
        .await
    }

    /// Prepares the subscriber.
    pub async fn arm_target(&self, token: FencingToken, request: ArmTargetRequest) -> Result<ArmTargetReply> {
        cancel_for_switchover(&self.config.state_dir, &token.operation);
        self.run(token, |call| async move {
            let mut held = call.target().await?;
            *held = None;
            let (target, reply) = prepare::target(&call, request).await?;
            pause_window::extend(target.view.node());
            *held = Some(target);
            Ok(reply)
        })
        .await
    }

    /// Runs the statements of the pause once without effect.
    pub async fn warm_up(&self, token: FencingToken, request: WarmUpRequest) -> Result<WarmUpReply> {
        let warm = self.run(token, |call| async move {
            if request.target {
                match call.target().await?.as_ref() {
                    Some(target) if target.token == call.token => {
                        pause_window::extend(target.view.node());
                        warm_up::target(target).await
                    }
                    other => call.not_prepared("subscriber", other.map(|target| &target.token)),
                }
            } else {
                match call.source().await?.as_ref() {
                    Some(source) if source.token == call.token => {
                        pause_window::extend(source.view.node());
                        warm_up::source(source).await
                    }
                    other => call.not_prepared("publisher", other.map(|source| &source.token)),
                }
            }
        });
        warm.await.map(|()| WarmUpReply {})
    }

    /// Terminates the source's idle sessions that bypass the poolers, if there are many.
    pub async fn terminate_idle(
        &self,
        token: FencingToken,
        request: TerminateIdleRequest,
    ) -> Result<TerminateIdleReply> {
        let terminated = self.run(token, |call| async move {
            match call.source().await?.as_ref() {
                Some(source) if source.token == call.token => {
                    let poolers = Vec::from_iter(request.poolers.into_iter().map(|pooler| pooler.pids));
                    source.fence.terminate_idle(source.sessions.any()?, &poolers).await
                }
                other => call.not_prepared("publisher", other.map(|source| &source.token)),
            }
        });
        terminated.await.map(|count| TerminateIdleReply { terminated: count as u32 })
    }

    /// Locks clients out of the publisher. After an error the agent lifts the fence again.
    pub async fn fence(&self, token: FencingToken, request: FenceRequest) -> Result<FenceReply> {
        self.run(token, |call| async move {
            let mut held = call.source().await?;
            match held.as_mut() {
                Some(source) if source.token == call.token => {
                    pause_window::cover(source.view.node(), Duration::from_millis(request.hold_ms));
                    let fenced = lock_out::run(&call, source, request).await;
                    if fenced.is_err() {
                        pause_window::extend(source.view.node());
                        *held = None;
                    }
                    fenced
                }
                other => call.not_prepared("publisher", other.map(|source| &source.token)),
            }
        })
        .await
    }

    /// Waits until the subscriber has caught up.
    pub async fn settle(&self, token: FencingToken, request: SettleRequest) -> Result<SettleReply> {
        self.run(token, |call| async move {
            match call.target().await?.as_ref() {
                Some(target) if target.token == call.token => {
                    pause_window::cover(target.view.node(), Duration::from_millis(request.timeout_ms));
                    let settled = catch_up::run(&call, target, request).await;
                    settled.inspect_err(|_| pause_window::extend(target.view.node()))
                }
                other => call.not_prepared("subscriber", other.map(|target| &target.token)),
            }
        })
        .await
    }

    /// Confirms the lockout. After an error the fence is not sealed.
    pub async fn seal(&self, token: FencingToken, request: SealRequest) -> Result<SealReply> {
        self.run(token, |call| async move {
            match call.source().await?.as_ref() {
                Some(source) if source.token == call.token => {
                    confirm_lockout::run(&call, source, request).await
                }
                other => call.not_prepared("publisher", other.map(|source| &source.token)),
            }
        })
        .await
    }

    /// Confirms that the target still responds.
    pub async fn probe(&self, token: FencingToken, request: ProbeRequest) -> Result<ProbeReply> {
        self.run(token, |call| async move {
            match call.target().await?.as_ref() {
                Some(target) if target.token == call.token => catch_up::probe(target, request).await,
                other => call.not_prepared("subscriber", other.map(|target| &target.token)),
            }
        })
        .await
    }

    /// Opens the target to clients. After an error the caller has to repeat the call.
    pub async fn lead(&self, token: FencingToken, request: LeadRequest) -> Result<LeadReply> {
        self.run(token, |call| async move {
            let armed = call.target().await?.take();
            open::run(&call, armed, request).await
        })
        .await
    }

    /// Starts reverse replication. After an error the caller has to repeat the call.
    pub async fn follow(&self, token: FencingToken, request: FollowRequest) -> Result<FollowReply> {
        self.run(token, |call| async move {
            let mut held = call.source().await?;
            *held = None;
            reverse_replication::run(&call, request).await
        })
        .await
    }

    /// Aborts an attempt. After an error the caller has to repeat the call.
    pub async fn abort(&self, token: FencingToken, request: AbortRequest) -> Result<AbortReply> {
        self.run(token, |call| async move {
            // A server that does not respond must not keep the other one fenced, if this agent serves both.
            let Operation { source, target, .. } = &*call.operation;
            if request.side == request.writer {
                let mut held = call.source().await?;
                discard_if_idle(target);
                abort::run(&call, held.take(), request).await
            } else {
                let mut held = call.target().await?;
                *held = None;
                discard_if_idle(source);
                abort::run(&call, None, request).await
            }
        })
        .await
    }

    /// Copies local writes of the subscriber to the publisher. Needs no fencing token: see [`reconcile`].
    pub async fn carry(&self, request: CarryRequest) -> Result<CarryReply> {
        reconcile::run(&self.config, &self.tls, request).await
    }

    /// Lists the transactions that delay a pause.
    pub async fn blockers(&self, _token: FencingToken, request: BlockersRequest) -> Result<BlockersReply> {
        blockers::run(request).await
    }
}
