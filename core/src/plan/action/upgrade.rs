//! Actions of the upgrade phase: the new nodes are upgraded and handed over to Patroni.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::agent::DatabaseFacts;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::analyze::Stage;
use pgleap_proto::step::{
    Action, Analyze, CloneNode, CollationVersion, CreateMarker, CreatePhysicalSlot, DatabaseCollations,
    DropPhysicalSlot, EnableChecksums, FenceNode, HandOver, HandOverReplica, OfferFiles, RefreshCollations,
    Relink, StartLeader, StartReplica, StopLeader, StopReplica, UpdateExtensions, Upgrade, VerifyRelink,
};

use super::super::draft::Draft;
use super::super::traffic::Side;
use super::{of, protect};
use crate::fleet::NewNodeSpec;

pub(in crate::plan) fn stop_leader(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::StopLeader(StopLeader { node: Some(draft.cluster.seed(node)) }))
}

pub(in crate::plan) fn stop_replica(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::StopReplica(StopReplica { node: Some(draft.cluster.seed(node)), leader: None }))
}

pub(in crate::plan) fn upgrade(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::Upgrade(Upgrade {
        seed: Some(draft.cluster.seed(node)),
        node: Some(draft.cluster.new_node(node)),
        jobs: draft.jobs,
    }))
}

pub(in crate::plan) fn offer_files(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    let mut readers: Vec<String> = draft.cluster.new_replicas().iter().map(|r| r.host.clone()).collect();
    readers.sort();
    readers.dedup();
    of(Kind::OfferFiles(OfferFiles {
        seed: Some(draft.cluster.seed(node)),
        node: Some(draft.cluster.new_node(node)),
        readers,
    }))
}

pub(in crate::plan) fn relink(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::Relink(Relink {
        seed: Some(draft.cluster.seed(node)),
        node: Some(draft.cluster.new_node(node)),
        leader_seed: Some(draft.leader_seed()),
        leader: Some(draft.leader_node()),
        leader_agent: draft.new_leader.agent.clone(),
        same_checkpoint: false,
    }))
}

pub(in crate::plan) fn verify_relink(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::VerifyRelink(VerifyRelink {
        seed: Some(draft.cluster.seed(node)),
        node: Some(draft.cluster.new_node(node)),
        leader_seed: Some(draft.leader_seed()),
        leader: Some(draft.leader_node()),
        leader_agent: draft.new_leader.agent.clone(),
        sample_percent: draft.cluster.options.verify_sample_percent,
        same_checkpoint: false,
    }))
}

pub(in crate::plan) fn fence_node(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::FenceNode(FenceNode {
        operation: draft.operation.to_owned(),
        node: Some(draft.cluster.new_node(node)),
        login: draft.cluster.new.replication.user.clone(),
    }))
}

pub(in crate::plan) fn start_leader(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::StartLeader(StartLeader {
        node: Some(draft.cluster.new_node(node)),
        moved: draft.moved(),
        durability: Some(draft.durability_at_start()),
    }))
}

pub(in crate::plan) fn hand_over(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    of(Kind::HandOver(HandOver { node: Some(draft.managed_primary()), durability: Some(draft.durability()) }))
}

pub(in crate::plan) fn protect_from_new_patroni(draft: &Draft<'_>, _: &NewNodeSpec) -> Action {
    // The standbys need their slots until each has been handed over to Patroni.
    let physical = draft.cluster.new_replicas().iter().map(|replica| draft.physical_slot(replica)).collect();
    protect(draft, draft.managed_primary(), Side::New, physical, &draft.reverse_slots)
}

pub(in crate::plan) fn new_slot(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::CreatePhysicalSlot(CreatePhysicalSlot {
        node: Some(draft.managed_primary()),
        slot: draft.permanent_slot(node),
    }))
}

pub(in crate::plan) fn clone_new(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::CloneNode(CloneNode {
        node: Some(Node { tablespaces: draft.cloned_tablespaces(node), ..draft.cluster.new_node(node) }),
        upstream: Some(draft.cluster.reach_new(draft.new_leader)),
        slot: draft.permanent_slot(node),
        // initdb chooses the system identifier, so the plan does not know it. 0 means "do not compare".
        system_identifier: 0,
        only_if_unverified: draft.cluster.has_separate_seed(),
        verified: false,
        replace: draft.cluster.has_separate_seed(),
        neighbor: None,
        max_rate: draft.cluster.options.clone_rate,
        source: None,
        upstream_data_dir: draft.leader_node().data_dir,
    }))
}

pub(in crate::plan) fn start_replica(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::StartReplica(StartReplica {
        node: Some(draft.cluster.new_node(node)),
        upstream: Some(draft.cluster.reach_new(draft.new_leader)),
        slot: draft.permanent_slot(node),
        verified: false,
        moved: draft.moved(),
        durability: Some(draft.durability_at_start()),
    }))
}

pub(in crate::plan) fn hand_over_replica(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::HandOverReplica(HandOverReplica {
        node: Some(draft.cluster.served_node(node)),
        slot: draft.physical_slot(node),
    }))
}

pub(in crate::plan) fn drop_new_slot(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::DropPhysicalSlot(DropPhysicalSlot {
        node: Some(draft.managed_primary()),
        slot: draft.physical_slot(node),
    }))
}

pub(in crate::plan) fn inherited_marker(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::CreateMarker(CreateMarker {
        node: Some(draft.cluster.served_node(node)),
        tag: draft.tag.to_owned(),
        databases: draft.replicated_names(),
        inherited: true,
        ..CreateMarker::default()
    }))
}

pub(in crate::plan) fn update_extensions(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::UpdateExtensions(UpdateExtensions {
        node: Some(draft.cluster.served_node(node)),
        databases: draft.connectable_names(),
    }))
}

pub(in crate::plan) fn refresh_collations(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    // Earlier servers do not know the version of every collation of libc. An unknown one counts as different.
    let is_needed = !PgVersion(draft.cluster.old.version).has(Feature::DatabaseCollations);
    let libc = draft.old_libc.filter(|_| is_needed).map(|version| CollationVersion {
        provider: "c".to_owned(),
        actual: if version.is_empty() { "unknown" } else { version }.to_owned(),
        ..CollationVersion::default()
    });
    let old = |db: &&DatabaseFacts| DatabaseCollations {
        database: db.name.clone(),
        collations: db.collations.iter().chain(&libc).cloned().collect(),
    };
    of(Kind::RefreshCollations(RefreshCollations {
        node: Some(draft.cluster.served_node(node)),
        old: draft.connectable.iter().map(old).collect(),
        jobs: draft.jobs,
        changed_characters: Vec::from_iter(
            draft
                .connectable
                .iter()
                .filter(|db| crate::check::changes_characters(draft.cluster, db))
                .map(|db| db.name.clone()),
        ),
    }))
}

pub(in crate::plan) fn analyze(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    analysis(draft, node, Stage::Minimal)
}

pub(in crate::plan) fn analyze_fully(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    analysis(draft, node, Stage::Full)
}

fn analysis(draft: &Draft<'_>, node: &NewNodeSpec, stage: Stage) -> Action {
    of(Kind::Analyze(Analyze {
        stage: Some(stage.into()),
        node: Some(draft.cluster.served_node(node)),
        // One pass suffices, as in a move.
        old_major: if draft.cluster.copy.is_some() || stage == Stage::Full {
            draft.cluster.new.version
        } else {
            draft.cluster.old.version
        },
        jobs: draft.jobs,
    }))
}

pub(in crate::plan) fn enable_checksums(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::EnableChecksums(EnableChecksums {
        node: Some(draft.cluster.new_node(node)),
        is_replaced: false,
    }))
}
