//! The steps that an agent can execute. Each has its own file, and all implement one trait.

pub mod convert;
mod copy;
mod pinned;
pub mod replicate;
pub mod retire;
pub mod route;
pub mod seed;
mod snapshot;
pub mod upgrade;

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::pg::marker;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};

/// What a step finds before it acts.
#[derive(Debug, Clone, PartialEq)]
pub enum Probe {
    /// The work is done already. The output comes from the actual state and not from memory.
    Done(Output),
    /// The step can act, from the beginning or from where an earlier attempt was interrupted.
    Ready,
    /// The step cannot act yet, and has changed nothing. A later probe may succeed.
    Blocked(StepError),
}

/// One kind of step. The first run, a retry and a run after a crash all do the same: `probe`, then (if ready)
/// `act`, then `verify`. A step trusts no memory of earlier work: it reads control data, catalogs and inodes.
#[async_trait]
pub trait Step: Send + Sync {
    /// Checks the present state and changes nothing.
    async fn probe(&self, cx: &Context) -> Result<Probe>;

    /// Does the work. A crash may interrupt it at any point; the agent then calls `probe` and `act` again.
    async fn act(&self, cx: &Context) -> Result<()>;

    /// Proves that the work is done, and returns the result.
    async fn verify(&self, cx: &Context) -> Result<Output>;

    /// Undoes the work, whether it was done completely, partly or not at all. Can be repeated.
    async fn undo(&self, cx: &Context) -> Result<()>;
}

/// Returns the step for an action. `None` if the action is empty.
pub fn of(action: Action) -> Option<Box<dyn Step>> {
    let mut kind = action.kind?;
    let is_pinned = !pinned::logins(&mut kind).is_empty();
    Some(if is_pinned { Box::new(pinned::PinnedStep::new(kind, of_kind)) } else { of_kind(kind) })
}

fn of_kind(kind: Kind) -> Box<dyn Step> {
    match kind {
        Kind::Analyze(params) if params.stage() == pgleap_proto::step::analyze::Stage::Full => {
            Box::new(replicate::analyze::FullAnalyzeStep(params))
        }
        Kind::Analyze(params) => Box::new(upgrade::analyze::AnalyzeStep(params)),
        Kind::BorrowMember(params) => Box::new(seed::borrow_member::BorrowMemberStep(params)),
        Kind::ConvertMember(params) => Box::new(retire::convert_member::ConvertMemberStep(params)),
        Kind::EnableChecksums(params) => Box::new(upgrade::enable_checksums::EnableChecksumsStep(params)),
        Kind::RemoveOld(params) => Box::new(retire::remove_old::RemoveOldStep(params)),
        Kind::TakePort(params) if params.rest_port => {
            Box::new(retire::take_rest_port::TakeRestPortStep(params))
        }
        Kind::TakePort(params) if !params.old_members.is_empty() => {
            Box::new(retire::take_service::TakeServiceStep(params))
        }
        Kind::TakePort(params) => Box::new(retire::take_port::TakePortStep(params)),
        Kind::CheckConversion(params) => Box::new(copy::CheckConversionStep(params)),
        Kind::InitCopy(params) if params.node.as_ref().is_some_and(|node| node.is_remote()) => {
            Box::new(copy::ClaimStep(params))
        }
        Kind::CopySchema(params) if params.node.as_ref().is_some_and(|node| node.is_remote()) => {
            Box::new(copy::RemoteSchemaStep(params))
        }
        Kind::InitCopy(params) => Box::new(copy::InitCopyStep(params)),
        Kind::CopySchema(params) => Box::new(copy::CopySchemaStep(params)),
        Kind::CopyRows(params) => Box::new(copy::CopyRowsStep(params)),
        Kind::ProviderTask(params) => Box::new(snapshot::ProviderStep(params)),
        Kind::FindPosition(params) => Box::new(snapshot::FindPositionStep(params)),
        Kind::CleanCopy(params) => Box::new(snapshot::CleanCopyStep(params)),
        Kind::ResumeCopy(params) => Box::new(snapshot::ResumeCopyStep(params)),
        Kind::CatchUp(params) => Box::new(replicate::catch_up::CatchUpStep(params)),
        Kind::CheckUpgrade(params) => Box::new(seed::check_upgrade::CheckUpgradeStep(params)),
        Kind::CleanPromoted(params) => Box::new(convert::clean_promoted::CleanPromotedStep(params)),
        Kind::CloneNode(params) => Box::new(seed::clone_node::CloneNodeStep(params)),
        Kind::CreateMarker(params) => Box::new(convert::create_marker::CreateMarkerStep(params)),
        Kind::CreatePhysicalSlot(params) => {
            Box::new(seed::create_physical_slot::CreatePhysicalSlotStep(params))
        }
        Kind::CreateSlots(params) => Box::new(convert::create_slots::CreateSlotsStep(params)),
        Kind::DropPhysicalSlot(params) => Box::new(convert::drop_physical_slot::DropPhysicalSlotStep(params)),
        Kind::EnableSubscriptions(params) => {
            Box::new(replicate::enable_subscriptions::EnableSubscriptionsStep(params))
        }
        Kind::FenceNode(params) => Box::new(upgrade::fence_node::FenceNodeStep(params)),
        Kind::HaltStandby(params) => Box::new(convert::halt_standby::HaltStandbyStep(params)),
        Kind::HandOver(params) => Box::new(upgrade::hand_over::HandOverStep(params)),
        Kind::HandOverReplica(params) => Box::new(upgrade::hand_over_replica::HandOverReplicaStep(params)),
        Kind::InitNew(params) => Box::new(seed::init_new::InitNewStep(params)),
        Kind::KeepTraffic(params) => Box::new(route::keep_traffic::KeepTrafficStep(params)),
        Kind::OfferFiles(params) => Box::new(upgrade::offer_files::OfferFilesStep(params)),
        Kind::ProtectFromPatroni(params) => {
            Box::new(seed::protect_from_patroni::ProtectFromPatroniStep(params))
        }
        Kind::Publish(params) => Box::new(convert::publish::PublishStep(params)),
        Kind::RecoverTo(params) => Box::new(convert::recover_to::RecoverToStep(params)),
        Kind::RefreshCollations(params) => {
            Box::new(upgrade::refresh_collations::RefreshCollationsStep(params))
        }
        Kind::Rehearse(params) => Box::new(seed::rehearse::RehearseStep::new(params)),
        Kind::Relink(params) => Box::new(upgrade::relink::RelinkStep(params)),
        Kind::SeedByPatroni(params) => Box::new(seed::seed_by_patroni::SeedByPatroniStep(params)),
        Kind::StageBalancer(params) => Box::new(route::stage_balancer::StageBalancerStep(params)),
        Kind::StagePooler(params) => Box::new(route::stage_pooler::StagePoolerStep(params)),
        Kind::StartLeader(params) => Box::new(upgrade::start_leader::StartLeaderStep(params)),
        Kind::StartReplica(params) => Box::new(upgrade::start_replica::StartReplicaStep(params)),
        Kind::StartStandby(params) => Box::new(seed::start_standby::StartStandbyStep(params)),
        Kind::StopLeader(params) => Box::new(upgrade::stop_leader::StopLeaderStep(params)),
        Kind::StopReplica(params) => Box::new(upgrade::stop_replica::StopReplicaStep(params)),
        Kind::Subscribe(params) => Box::new(replicate::subscribe::SubscribeStep(params)),
        Kind::TakeFromPatroni(params) => Box::new(seed::take_from_patroni::TakeFromPatroniStep(params)),
        Kind::UpdateExtensions(params) => Box::new(upgrade::update_extensions::UpdateExtensionsStep(params)),
        Kind::Upgrade(params) => Box::new(upgrade::pg_upgrade::UpgradeStep(params)),
        Kind::Validate(params) => Box::new(replicate::validate::ValidateStep::new(params)),
        Kind::VerifyRelink(params) => Box::new(upgrade::verify_relink::VerifyRelinkStep(params)),
    }
}

/// The `verify` of a step whose probe proves the result.
async fn verify_by_probe(step: &dyn Step, cx: &Context) -> Result<Output> {
    match step.probe(cx).await? {
        Probe::Done(output) => Ok(output),
        Probe::Blocked(error) => Err(error),
        Probe::Ready => {
            Err(StepError::unspecified(format!("step {} ran, but its result is missing", cx.step))
                .with_hint("Check the server log, then retry."))
        }
    }
}

/// The error for an `action` that was requested on a standby and needs the primary.
pub(crate) fn not_primary(node: &Node, action: &str, undo: bool) -> StepError {
    let hint = if undo {
        "Make sure that exactly one node of its cluster is the primary, then retry."
    } else {
        "Make the node the primary again and retry, or cancel the operation and start a new one, \
         which detects the primary automatically."
    };
    StepError::new(
        Code::NodeIsStandby,
        format!("cannot {action} on node {} because it is a standby", node.name),
    )
    .with_hint(hint)
}

/// Replaces the general code of a failed program with the step's own. Other errors keep their codes.
pub(crate) fn with_program_code(error: StepError, code: Code) -> StepError {
    if error.is(Code::ProgramFailed) || error.is(Code::ProgramKilled) { error.with_code(code) } else { error }
}

/// Whether there is nothing left to undo inside a node. That is so if its server is stopped and its objects
/// disappear with the data directory: the directory belongs to this operation, is gone already, or was closed
/// by `pg_upgrade --link`.
///
/// Fails for a stopped server whose directory remains, because the objects would still exist at its next
/// start.
pub(crate) async fn is_gone(cx: &Context, node: &Node) -> Result<bool> {
    if ctl::manager(node).state().await? != ServerState::Stopped {
        return Ok(false);
    }
    let data_dir = Path::new(&node.data_dir);
    // At the end of an operation, the directory of the cluster that stays is not removed.
    let removed = !cx.finishing && marker::made_by_operation(cx, data_dir)?;
    if removed || !data_dir.join("global/pg_control").exists() {
        cx.report.log("pgleap", format!("node {} is not running; there is nothing to undo in it", node.name));
        return Ok(true);
    }
    Err(StepError::new(
        Code::CleanupServerDown,
        format!(
            "cannot remove pgleap's objects from node {} (\"{}\") because it is stopped",
            node.name, node.data_dir
        ),
    )
    .with_detail("The objects would still exist at its next start.")
    .with_hint(format!(
        "Start the node, as a standby if another node has become the primary, then retry. If host \
             {} is permanently lost, run \"pgleap abandon {} {}\".",
        node.host, cx.operation, node.host
    )))
}
