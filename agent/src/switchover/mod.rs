//! Handles the leaders of both sides in a switchover: the fence, the last LSN, the sequences, and who follows
//! whom.
//!
//! | file | call |
//! | --- | --- |
//! | `prepare.rs`, `refresh_sequences.rs` | ArmSource, ArmTarget: everything that can be done before clients wait |
//! | `warm_up.rs` | WarmUp: what has to be fresh when the pause begins |
//! | `lock_out.rs`, `lockout_record.rs`, `memory.rs` | Fence, and lifting it if no Seal follows |
//! | `catch_up.rs`, `left_ddl.rs`, `globals.rs` | Settle, on the target |
//! | `confirm_lockout.rs`, `unlogged.rs` | Seal, on the source: the last call before the decision |
//! | `open.rs`, `reverse_replication.rs` | Lead and Follow, after the decision |
//! | `abort.rs` | Abort: brings a leader from any state into the one that fits the write owner |
//! | `blockers.rs`, `leadership.rs` | answers to coordinators and to agents of other hosts |
//! | `slots.rs`, `strays.rs` | between switchovers: move idle slots on, unless somebody wrote on the side that follows |
//! | `carry/` | carries rows that somebody wrote there over to the side that takes the writes |
//! | `own_subscriptions.rs`, `workers.rs` | stop and start a side's subscriptions; end their processes |
//! | `rush.rs` | puts off a leader's upkeep while clients wait |
//! | `standbys.rs` | waits for the standbys without which the server does not move a slot |
//!
//! The agent keeps the armed source and target in memory, under the fencing token that armed them. Lead,
//! Follow and Abort work without them. Calls of one operation wait for each other if they use the same role
//! (source or target). A call runs to its end even if the caller disconnects, so no fence stays half applied.

mod abort;
mod blockers;
mod carry;
mod catch_up;
mod confirm_lockout;
mod globals;
mod leadership;
pub(crate) mod left_ddl;
mod lock_out;
mod lockout_record;
mod memory;
mod open;
mod own_subscriptions;
mod prepare;
mod refresh_sequences;
mod reverse_replication;
mod running_transactions;
pub(crate) mod rush;
mod sequences;
mod sessions;
mod slots;
mod standbys;
mod strays;
mod tables;
mod unlogged;
mod view;
mod warm_up;
mod workers;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{
    AbortReply, AbortRequest, ArmSourceReply, ArmSourceRequest, ArmTargetReply, ArmTargetRequest,
    BlockersReply, BlockersRequest, CarryReply, CarryRequest, FenceReply, FenceRequest, FollowReply,
    FollowRequest, LeadReply, LeadRequest, SealReply, SealRequest, SettleReply, SettleRequest, WarmUpReply,
    WarmUpRequest,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

pub(crate) use carry::read as offered_rows;
pub(crate) use leadership::leadership;
pub use memory::Memory;
pub use slots::{Idle, advance_idle};

use lockout_record::Records;
use prepare::{Source, Target};

use crate::config::AgentConfig;
use crate::error::{Code, Result, StepError};
use crate::state::fencing_tokens::FencingToken;
use crate::validate::request::switchover_begins;

/// Allows the agent itself to write to a node that takes writes. Nobody fences the node while this value
/// exists.
#[derive(Debug)]
pub struct MayWrite {
    _held: OwnedMutexGuard<()>,
}

/// Whether the agent itself may write to a leader now, for example a heartbeat. Returns `None` if the leader
/// is fenced, since nothing may be written after the mark of a switchover.
///
/// # Errors
/// When the state of the fence cannot be determined. The agent may not write then.
pub async fn may_write(node: &Node, session: &crate::pg::sql::Session) -> Result<Option<MayWrite>> {
    let held = crate::fence::hold(node).await;
    let state = crate::fence::state_by(session).await?;
    Ok((!state.keeps_writes_out()).then_some(MayWrite { _held: held }))
}

/// What one operation has armed on this host. Source and target are on different hosts, except in tests and
/// small fleets.
#[derive(Default)]
struct Operation {
    /// The newest fencing token seen. A call that waited under an older one is refused.
    newest: Mutex<Option<FencingToken>>,
    source: Arc<tokio::sync::Mutex<Option<Source>>>,
    target: Arc<tokio::sync::Mutex<Option<Target>>>,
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
        Err(StepError::new(
            Code::AttemptExpired,
            "this call is void: a newer try of the switchover has begun, or this one is being taken back",
        ))
    }

    fn not_armed<T>(&self, what: &str, under: Option<&FencingToken>) -> Result<T> {
        let why = match under {
            Some(other) => format!("it was prepared for term {} attempt {}", other.term, other.attempt),
            None => {
                "nothing is prepared: the agent was restarted, or no decision came in time and it lifted its fence"
                    .to_owned()
            }
        };
        Err(StepError::new(
            Code::AttemptExpired,
            format!(
                "the {what} is not prepared for this try (term {} attempt {}): {why}; take the try back and begin a new one",
                self.token.term, self.token.attempt
            ),
        ))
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

/// The switchover calls of this agent, and what each operation has armed on this host.
pub struct SwitchoverService {
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    records: Records,
    operations: Mutex<HashMap<String, Arc<Operation>>>,
}

impl std::fmt::Debug for SwitchoverService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sides").field("records", &self.records).finish_non_exhaustive()
    }
}

impl SwitchoverService {
    /// Starts with nothing armed. It lifts, in the background of the current runtime, every unsealed fence
    /// that an earlier run of the agent set since this machine started. It leaves all others to the
    /// coordinator: sealed fences, and fences that only the disk records, since the disk may be an image from
    /// before the seal.
    pub fn new(config: Arc<AgentConfig>, tls: TlsIdentity, memory: Memory) -> Arc<SwitchoverService> {
        let records = Records::below(&config.state_dir, memory);
        let sides = Arc::new(SwitchoverService { config, tls, records, operations: Mutex::default() });
        for record in sides.records.all() {
            if !sides.records.may_lift(&record) {
                tracing::warn!(
                    operation = record.operation,
                    sealed = record.sealed,
                    "a fence was found that this agent may not lift by itself: the writes may have moved, or the machine was started or restored \
                     since; the coordinator opens the side that takes the writes"
                );
                continue;
            }
            tracing::warn!(
                operation = record.operation,
                "the fence of an interrupted switchover was found and is lifted"
            );
            let token = FencingToken {
                operation: record.operation.clone(),
                term: record.term,
                attempt: record.attempt,
            };
            let operation = sides.operation(&token);
            lock_out::lift_later(operation, sides.records.clone(), token, Instant::now());
        }
        sides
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

    /// Runs a call to its end, whether its caller waits or not.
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
            Err(error) => Err(StepError::unspecified(format!("the call ended abnormally: {error}"))),
        }
    }

    /// The service's comments in traffic.proto describe this call and all the following ones.
    ///
    /// # Errors
    /// In words for the operator, with evidence.
    pub async fn arm_source(&self, token: FencingToken, request: ArmSourceRequest) -> Result<ArmSourceReply> {
        switchover_begins(&self.config.state_dir, &token.operation);
        self.run(token, |call| async move {
            let mut held = call.source().await?;
            *held = None;
            let (source, reply) = prepare::source(&call, request).await?;
            rush::begin(source.view.node());
            *held = Some(source);
            Ok(reply)
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`].
    pub async fn arm_target(&self, token: FencingToken, request: ArmTargetRequest) -> Result<ArmTargetReply> {
        switchover_begins(&self.config.state_dir, &token.operation);
        self.run(token, |call| async move {
            let mut held = call.target().await?;
            *held = None;
            let (target, reply) = prepare::target(&call, request).await?;
            rush::begin(target.view.node());
            *held = Some(target);
            Ok(reply)
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`].
    pub async fn warm_up(&self, token: FencingToken, request: WarmUpRequest) -> Result<WarmUpReply> {
        let warm = self.run(token, |call| async move {
            if request.target {
                match call.target().await?.as_ref() {
                    Some(target) if target.token == call.token => {
                        rush::begin(target.view.node());
                        warm_up::target(target).await
                    }
                    other => call.not_armed("leader that follows", other.map(|target| &target.token)),
                }
            } else {
                match call.source().await?.as_ref() {
                    Some(source) if source.token == call.token => {
                        rush::begin(source.view.node());
                        warm_up::source(source).await
                    }
                    other => call.not_armed("leader that takes writes", other.map(|source| &source.token)),
                }
            }
        });
        warm.await.map(|()| WarmUpReply {})
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`]. The agent lifts the fence again then.
    pub async fn fence(&self, token: FencingToken, request: FenceRequest) -> Result<FenceReply> {
        self.run(token, |call| async move {
            let mut held = call.source().await?;
            match held.as_mut() {
                Some(source) if source.token == call.token => {
                    rush::begin(source.view.node());
                    let fenced = lock_out::run(&call, source, request).await;
                    if fenced.is_err() {
                        *held = None;
                    }
                    fenced
                }
                other => call.not_armed("leader that takes writes", other.map(|source| &source.token)),
            }
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`].
    pub async fn settle(&self, token: FencingToken, request: SettleRequest) -> Result<SettleReply> {
        self.run(token, |call| async move {
            match call.target().await?.as_ref() {
                Some(target) if target.token == call.token => {
                    rush::begin(target.view.node());
                    catch_up::run(target, request).await
                }
                other => call.not_armed("leader that follows", other.map(|target| &target.token)),
            }
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`]. The fence is not sealed then.
    pub async fn seal(&self, token: FencingToken, request: SealRequest) -> Result<SealReply> {
        self.run(token, |call| async move {
            match call.source().await?.as_ref() {
                Some(source) if source.token == call.token => {
                    confirm_lockout::run(&call, source, request).await
                }
                other => call.not_armed("leader that takes writes", other.map(|source| &source.token)),
            }
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`]. The caller has to repeat the call.
    pub async fn lead(&self, token: FencingToken, request: LeadRequest) -> Result<LeadReply> {
        self.run(token, |call| async move {
            let armed = call.target().await?.take();
            open::run(&call, armed, request).await
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`]. The caller has to repeat the call.
    pub async fn follow(&self, token: FencingToken, request: FollowRequest) -> Result<FollowReply> {
        self.run(token, |call| async move {
            let mut held = call.source().await?;
            *held = None;
            reverse_replication::run(&call, request).await
        })
        .await
    }

    /// # Errors
    /// As [`SwitchoverService::arm_source`]. The caller has to repeat the call.
    pub async fn abort(&self, token: FencingToken, request: AbortRequest) -> Result<AbortReply> {
        self.run(token, |call| async move {
            let (mut source, mut target) = (call.source().await?, call.target().await?);
            (*source, *target) = (None, None);
            abort::run(&call, request).await
        })
        .await
    }

    /// Needs no fencing token: see [`carry`].
    ///
    /// # Errors
    /// As [`SwitchoverService::arm_source`].
    pub async fn carry(&self, request: CarryRequest) -> Result<CarryReply> {
        carry::run(&self.config, &self.tls, request).await
    }

    /// # Errors
    /// When the node does not answer.
    pub async fn blockers(&self, _token: FencingToken, request: BlockersRequest) -> Result<BlockersReply> {
        blockers::run(request).await
    }
}
