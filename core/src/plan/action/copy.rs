//! Actions that create the new primary by logical copy.

use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CheckConversion, DdlPolicy, LogicalCopy};
use pgleap_proto::traffic::Leader;

use super::super::draft::Draft;
use super::of;
use crate::fleet::NewNodeSpec;

pub(in crate::plan) fn check_conversion(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    let locale = draft.cluster.copy.clone().and_then(|options| options.locale);
    of(Kind::CheckConversion(CheckConversion {
        node: Some(draft.old_leader_node()),
        databases: draft.replicated_names(),
        locale,
    }))
}

pub(in crate::plan) fn init_copy(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::InitCopy(request(draft)))
}

pub(in crate::plan) fn copy_schema(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::CopySchema(request(draft)))
}

pub(in crate::plan) fn copy_rows(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::CopyRows(request(draft)))
}

fn request(draft: &Draft<'_>) -> LogicalCopy {
    let replicated = draft.replicated_names();
    LogicalCopy {
        node: Some(draft.leader_node()),
        cluster: Some(draft.traffic_cluster()),
        publisher: Some(draft.publisher()),
        schema_source: (!draft.cluster.old.is_remote()).then(|| draft.rehearse_old(draft.old_leader)),
        schema_standby: (draft.upstream != draft.old_leader).then(|| draft.rehearse_old(draft.upstream)),
        standby: (draft.upstream != draft.old_leader)
            .then(|| Leader { node: Some(draft.upstream_node()), agent: draft.upstream.agent.clone() }),
        templates: draft
            .connectable_names()
            .into_iter()
            .filter(|name| name != "template0" && !replicated.contains(name))
            .collect(),
        options: draft.cluster.copy.clone(),
        enable_checksums: draft.cluster.new.enable_checksums,
        jobs: draft.jobs,
        ddl: DdlPolicy::from(draft.cluster.options.ddl).into(),
    }
}
