//! Actions that create the new cluster from a snapshot of the old one.

use pgleap_proto::node::Node;
use pgleap_proto::snapshot::Task;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, FindPosition, ProviderTask, RestoredCopy};

use super::super::draft::Draft;
use super::of;
use crate::fleet::NewNodeSpec;

pub(in crate::plan) fn create_parameters(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::CreateParameters)
}

pub(in crate::plan) fn take_snapshot(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::TakeSnapshot)
}

pub(in crate::plan) fn restore(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::Restore)
}

pub(in crate::plan) fn upgrade_instance(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::Upgrade)
}

pub(in crate::plan) fn drop_temporary(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::DropTemporary)
}

pub(in crate::plan) fn create_replicas(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::CreateReplicas)
}

pub(in crate::plan) fn remove_instance(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    provider_task(draft, Task::RemoveSource)
}

pub(in crate::plan) fn find_position(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::FindPosition(FindPosition {
        node: Some(Node { major: draft.cluster.old.version, ..draft.leader_node() }),
        source: Some(draft.old_leader_node()),
        publication: draft.tag.to_owned(),
        slots: draft.slots.clone(),
        login: draft.cluster.new.replication.user.clone(),
    }))
}

pub(in crate::plan) fn clean_copy(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::CleanCopy(restored(draft)))
}

pub(in crate::plan) fn resume_copy(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::ResumeCopy(restored(draft)))
}

fn provider_task(draft: &Draft<'_>, task: Task) -> Action {
    of(Kind::ProviderTask(ProviderTask {
        node: Some(draft.leader_node()),
        instances: Some(draft.instances.clone()),
        task: task.into(),
        tag: draft.tag.to_owned(),
    }))
}

fn restored(draft: &Draft<'_>) -> RestoredCopy {
    RestoredCopy {
        node: Some(draft.leader_node()),
        tag: draft.tag.to_owned(),
        old_major: draft.cluster.old.version,
        databases: draft.slots.iter().map(|slot| slot.database.clone()).collect(),
    }
}
