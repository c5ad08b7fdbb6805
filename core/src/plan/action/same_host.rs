//! Actions for new nodes on the hosts of old nodes.

use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, BorrowMember, ConvertMember, RemoveOld, TakePort};

use super::super::draft::Draft;
use super::of;
use crate::fleet::NewNodeSpec;

fn old_members(draft: &Draft<'_>) -> Vec<Patroni> {
    draft.cluster.old.nodes.iter().filter_map(|node| draft.cluster.old_node(node).patroni).collect()
}

pub(in crate::plan) fn borrow_member(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::BorrowMember(BorrowMember {
        member: draft.neighbor(node),
        node: Some(draft.cluster.seed(node)),
        upstream: Some(draft.upstream_of(node)),
        old_members: old_members(draft),
    }))
}

pub(in crate::plan) fn convert_member(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    let (cluster, new) = (draft.cluster, &draft.cluster.new);
    of(Kind::ConvertMember(ConvertMember {
        member: draft.neighbor(node),
        node: Some(cluster.served_node(node)),
        old_members: old_members(draft),
        pauses_old: false,
        new_members: new
            .nodes
            .iter()
            .chain(&new.later)
            .filter_map(|node| cluster.served_node(node).patroni)
            .collect(),
    }))
}

pub(in crate::plan) fn old_directories(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<Node> {
    let seed = (node.seed_dir != node.data_dir).then(|| draft.cluster.seed(node));
    draft.neighbor(node).into_iter().chain(seed).collect()
}

pub(in crate::plan) fn remove_old(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    of(Kind::RemoveOld(RemoveOld {
        node: Some(draft.cluster.served_node(node)),
        old: old_directories(draft, node),
        system_identifier: draft.server.system_identifier,
    }))
}

fn take(draft: &Draft<'_>, node: &NewNodeSpec, what: TakePort) -> Action {
    of(Kind::TakePort(TakePort {
        node: Some(draft.cluster.served_node(node)),
        old: draft.neighbor(node),
        ..what
    }))
}

pub(in crate::plan) fn take_port(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    take(draft, node, TakePort::default())
}

pub(in crate::plan) fn take_rest_port(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    take(draft, node, TakePort { rest_port: true, ..TakePort::default() })
}

pub(in crate::plan) fn take_service(draft: &Draft<'_>, node: &NewNodeSpec) -> Action {
    let all = draft.cluster.new.nodes.iter().chain(&draft.cluster.new.later);
    take(
        draft,
        node,
        TakePort {
            old_members: all.filter_map(|node| draft.neighbor(node)?.patroni).collect(),
            ..TakePort::default()
        },
    )
}
