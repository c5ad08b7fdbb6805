//! What a step is for (a node, pooler or balancer), and how a row of the table builds its action.

use super::draft::Draft;
use crate::fleet::{BalancerSpec, NewNodeSpec, OldNodeSpec, PoolerSpec};

/// The node, pooler or balancer that a step is for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Subject<'a> {
    New(&'a NewNodeSpec),
    Old(&'a OldNodeSpec),
    Pooler(&'a PoolerSpec),
    Balancer(&'a BalancerSpec),
}

impl<'a> Subject<'a> {
    pub(super) fn name(self) -> &'a str {
        match self {
            Subject::New(node) => &node.name,
            Subject::Old(node) => &node.name,
            Subject::Pooler(pooler) => &pooler.name,
            Subject::Balancer(balancer) => &balancer.name,
        }
    }

    /// Its host and the address of that host's agent.
    pub(super) fn place(self) -> (&'a String, &'a String) {
        match self {
            Subject::New(node) => (&node.host, &node.agent),
            Subject::Old(node) => (&node.host, &node.agent),
            Subject::Pooler(pooler) => (&pooler.host, &pooler.agent),
            Subject::Balancer(balancer) => (&balancer.host, &balancer.agent),
        }
    }
}

/// Builds an action, or the equivalent commands, for one kind of subject.
pub(super) enum Builder<T> {
    New(fn(&Draft<'_>, &NewNodeSpec) -> T),
    Old(fn(&Draft<'_>, &OldNodeSpec) -> T),
    Pooler(fn(&Draft<'_>, &PoolerSpec) -> T),
    Balancer(fn(&Draft<'_>, &BalancerSpec) -> T),
}

impl<T> Builder<T> {
    /// None: the subject is of another kind.
    pub(super) fn of(&self, draft: &Draft<'_>, subject: Subject<'_>) -> Option<T> {
        match (self, subject) {
            (Builder::New(build), Subject::New(node)) => Some(build(draft, node)),
            (Builder::Old(build), Subject::Old(node)) => Some(build(draft, node)),
            (Builder::Pooler(build), Subject::Pooler(pooler)) => Some(build(draft, pooler)),
            (Builder::Balancer(build), Subject::Balancer(balancer)) => Some(build(draft, balancer)),
            _ => None,
        }
    }
}
