//! The action that each step requests from its agent, one file for each phase. Fields marked BOUND in `step.proto`
//! stay empty here; `bind` fills them.

mod convert;
mod copy;
mod replicate;
mod route;
mod same_host;
mod seed;
pub(super) mod snapshot;
mod upgrade;

use pgleap_common::statements;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{
    Action, DatabaseSlot, HaltStandby, ProtectFromPatroni, Rehearse, SparedSlot, StopLeader,
};

use super::draft::Draft;
use super::traffic::Side;
use crate::fleet::{NewNodeSpec, OldNodeSpec};

pub(super) use convert::*;
pub(super) use copy::*;
pub(super) use replicate::*;
pub(super) use route::*;
pub(super) use same_host::*;
pub(super) use seed::*;
pub(super) use upgrade::*;

fn of(kind: Kind) -> Action {
    Action { kind: Some(kind) }
}

pub(super) fn rehearse(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::Rehearse(Rehearse {
        trial: None,
        remote_source: Some(draft.old_leader_node()).filter(Node::is_remote),
        copy: draft.cluster.copy.clone(),
        node: Some(draft.cluster.new_node(node)),
        seed: Some(draft.cluster.seed(node)),
        upstream: Some(draft.rehearse_old(draft.upstream)),
        primary: (draft.cluster.copy.is_some() && draft.upstream != draft.old_leader)
            .then(|| draft.rehearse_old(draft.old_leader)),
        databases: draft.connectable_names(),
        libraries: draft.server.settings.get("shared_preload_libraries").cloned().unwrap_or_default(),
    }))
}

pub(super) fn with_copies(draft: &Draft<'_>, slots: &[DatabaseSlot]) -> impl Iterator<Item = DatabaseSlot> {
    slots.iter().flat_map(|own| {
        statements::with_copies(&own.slot, draft.cluster.options.streams)
            .into_iter()
            .map(|slot| DatabaseSlot { slot, ..own.clone() })
    })
}

fn protect(
    draft: &Draft<'_>,
    node: Node,
    side: Side,
    physical: Vec<String>,
    logical: &[DatabaseSlot],
) -> Action {
    let physical = physical.into_iter().map(|slot| SparedSlot { slot, database: String::new() });
    let logical =
        with_copies(draft, logical).map(|slot| SparedSlot { slot: slot.slot, database: slot.database });
    of(Kind::ProtectFromPatroni(ProtectFromPatroni {
        node: Some(node),
        slots: physical.chain(logical).collect(),
        stays: 0,
        side: side.message(),
    }))
}

pub(super) fn retire_old(draft: &Draft<'_>, node: &OldNodeSpec) -> Action {
    stop(draft.cluster.old_node(node), node.name == draft.old_leader.name)
}

pub(super) fn retire_new(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    stop(draft.cluster.served_node(node), node.name == draft.new_leader.name)
}

fn stop(node: Node, leader: bool) -> Action {
    if leader {
        of(Kind::StopLeader(StopLeader { node: Some(node) }))
    } else {
        of(Kind::HaltStandby(HaltStandby { node: Some(node) }))
    }
}
