//! Actions of the convert phase: the seed becomes a server of its own.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{
    Action, CleanPromoted, CreateMarker, CreateSlots, DdlPolicy, DropPhysicalSlot, HaltStandby, Publish,
    RecoverTo,
};

use super::super::draft::Draft;
use super::of;
use crate::fleet::NewNodeSpec;

pub(in crate::plan) fn publish(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::Publish(Publish {
        node: Some(draft.old_leader_node()),
        publication: draft.tag.to_owned(),
        databases: draft.replicated_names(),
        timeout_ms: draft.cluster.options.slot_timeout_ms,
    }))
}

pub(in crate::plan) fn create_marker(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::CreateMarker(CreateMarker {
        node: Some(draft.old_leader_node()),
        tag: draft.tag.to_owned(),
        databases: draft.replicated_names(),
        inherited: false,
        old_major: 0,
        remote_major: if draft.cluster.old.is_remote() { draft.cluster.old.version } else { 0 },
        is_cloned: draft.cluster.is_cloned(),
        ddl: DdlPolicy::from(draft.cluster.options.ddl).into(),
        reverse_tag: draft.reverse_tag(),
        logins: draft.logins().map(str::to_owned).into(),
        manual_resync: draft.cluster.options.manual_resync,
    }))
}

pub(in crate::plan) fn halt_standby(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::HaltStandby(HaltStandby { node: Some(draft.cluster.seed(node)) }))
}

pub(in crate::plan) fn create_slots(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::CreateSlots(CreateSlots {
        node: Some(draft.old_leader_node()),
        slots: draft.slots.clone(),
        timeout_ms: draft.cluster.options.slot_timeout_ms,
        // PostgreSQL before 17 has no failover slots.
        failover: PgVersion(draft.cluster.old.version).has(Feature::FailoverSlots),
        // They would retain the WAL of a whole logical copy, or of the restore of a snapshot.
        trailing_slots: draft.cluster.is_cloned()
            && !draft.cluster.uses_pglogical()
            && !draft.cluster.new_replicas().is_empty(),
    }))
}

pub(in crate::plan) fn recover_to(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::RecoverTo(RecoverTo {
        node: Some(draft.cluster.seed(node)),
        upstream: Some(draft.upstream_of(node)),
        slot: draft.physical_slot(node),
        target_lsn: 0,
    }))
}

pub(in crate::plan) fn clean_promoted(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::CleanPromoted(CleanPromoted {
        node: Some(draft.cluster.seed(node)),
        publication: draft.tag.to_owned(),
    }))
}

pub(in crate::plan) fn drop_seed_slot(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::DropPhysicalSlot(DropPhysicalSlot {
        node: Some(draft.upstream_node()),
        slot: draft.physical_slot(node),
    }))
}
