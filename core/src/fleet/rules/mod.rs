//! Rules that relate the keys of a fleet file to each other, one rule in each file.

mod borrowing;
mod copy;
mod directories;
mod endpoints;
mod environment;
mod guard;
mod hosts;
mod layout;
mod names;
mod paths;
mod patroni;
mod remote;
mod rollout;
mod snapshot;
mod traffic;
mod versions;

use super::reader::Reader;
use super::spec::FleetSpec;
pub(crate) use names::{MAX_LABEL_LENGTH, MAX_NODE_NAME_LENGTH};

/// All rules, with those whose faults matter most first.
const RULES: [fn(&FleetSpec, &Reader<'_>); 15] = [
    names::apply,
    hosts::apply,
    snapshot::apply,
    remote::apply,
    copy::apply,
    versions::apply,
    paths::apply,
    directories::apply,
    endpoints::apply,
    layout::apply,
    patroni::apply,
    borrowing::apply,
    traffic::apply,
    guard::apply,
    rollout::apply,
];

/// Reports every violated rule to the reader. `new`: the file is not active yet. An active file may be older
/// than some rule.
pub(super) fn apply(spec: &FleetSpec, new: bool, reader: &Reader<'_>) {
    for rule in RULES {
        rule(spec, reader);
    }
    if new {
        environment::apply(spec, reader);
    }
}

/// Path of an old node in the file.
fn old_path(cluster: usize, node: usize) -> String {
    format!("cluster[{cluster}].old.node[{node}]")
}

/// Path of a pooler in the file.
fn pooler_path(cluster: usize, pooler: usize) -> String {
    format!("cluster[{cluster}].pooler[{pooler}]")
}

/// Path of a balancer in the file.
fn balancer_path(cluster: usize, balancer: usize) -> String {
    format!("cluster[{cluster}].balancer[{balancer}]")
}

/// Path of a new node in the file.
fn new_path(cluster: usize, node: usize) -> String {
    format!("cluster[{cluster}].new.node[{node}]")
}
