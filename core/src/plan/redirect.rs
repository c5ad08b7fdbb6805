//! Replaces the primary of a cluster in a plan after a failover. Only references to the primary
//! change. Databases, slots, collations and jobs stay as they were at the start. So does everything that
//! belongs to a server rather than its role: physical slots, and the node that a seed was cloned from.

use pgleap_common::quote::{conninfo_value, sh};
use pgleap_proto::node::{Conninfo, Node, PinnedServer};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{CatchUp, HaltStandby, StopLeader, Validate};
use pgleap_proto::traffic::{Cluster, Leader};

use super::quote::psql;
use super::table::rows;
use super::traffic::{OnHost, Side};
use super::types::{Plan, PlannedStep};

/// Returns the plan with the old node `to` as its old primary.
pub fn redirect(plan: &Plan, to: &str) -> Result<Plan, String> {
    replace_primary(plan, Side::Old, to)
}

pub(super) fn replace_primary(plan: &Plan, side: Side, to: &str) -> Result<Plan, String> {
    let topology = plan.traffic_topology().ok_or("the plan has no route phase")?;
    let mut nodes = topology.nodes.iter().filter(|(of, _)| *of == side).map(|(_, at)| at);
    let to =
        nodes.find(|at| at.what.name == to).ok_or_else(|| format!("the plan has no {side} node \"{to}\""))?;
    let mut plan = plan.clone();
    if to.what.name != topology.leader(side).what.name {
        let swap = Swap { side, from: topology.leader(side), to, other: &topology.leader(side.other()).what };
        plan.steps.iter_mut().for_each(|step| swap.step(step));
    }
    Ok(plan)
}

struct Swap<'a> {
    from: &'a OnHost<Node>,
    to: &'a OnHost<Node>,
    side: Side,
    /// The other cluster's primary.
    other: &'a Node,
}

impl Swap<'_> {
    fn step(&self, step: &mut PlannedStep) {
        let mut runs_on_primary = false;
        match &mut step.action.kind {
            Some(Kind::Publish(publish)) => runs_on_primary = self.node(&mut publish.node),
            Some(Kind::CreateMarker(create)) => runs_on_primary = self.node(&mut create.node),
            Some(Kind::CreateSlots(create)) => runs_on_primary = self.node(&mut create.node),
            Some(Kind::ProtectFromPatroni(protect)) => runs_on_primary = self.node(&mut protect.node),
            Some(Kind::Subscribe(subscribe)) => {
                runs_on_primary = self.node(&mut subscribe.node);
                if !runs_on_primary {
                    self.publisher(&mut subscribe.publisher);
                }
            }
            Some(Kind::FenceNode(fence)) => runs_on_primary = self.node(&mut fence.node),
            Some(Kind::UpdateExtensions(update)) if self.side == Side::New => {
                runs_on_primary = self.node(&mut update.node)
            }
            Some(Kind::RefreshCollations(refresh)) if self.side == Side::New => {
                runs_on_primary = self.node(&mut refresh.node)
            }
            Some(Kind::Analyze(analyze)) if self.side == Side::New => {
                runs_on_primary = self.node(&mut analyze.node)
            }
            Some(Kind::EnableSubscriptions(enable)) => runs_on_primary = self.node(&mut enable.node),
            Some(Kind::CatchUp(CatchUp { node, .. }) | Kind::Validate(Validate { node, .. }))
                if self.side == Side::New =>
            {
                runs_on_primary = self.node(node);
            }
            Some(Kind::CatchUp(catch_up)) => {
                self.publisher(&mut catch_up.publisher);
                self.node(&mut catch_up.publisher_node);
                catch_up.publisher_agent.clone_from(&self.to.agent);
            }
            Some(Kind::Validate(validate)) => {
                self.node(&mut validate.publisher_node);
                validate.publisher_agent.clone_from(&self.to.agent);
            }
            Some(Kind::KeepTraffic(keep)) => {
                self.cluster(&mut keep.cluster);
                if keep.side == self.side.message() {
                    keep.leader = keep.node.as_ref().is_some_and(|node| node.name == self.to.what.name);
                }
                return;
            }
            Some(Kind::StagePooler(stage)) => {
                self.leader([&mut stage.old_leader, &mut stage.new_leader]);
                return;
            }
            _ if step.finish.ends() == Some(self.side) => return self.retire(step),
            _ => return,
        }
        if runs_on_primary {
            step.host.clone_from(&self.to.host);
            step.agent.clone_from(&self.to.agent);
        }
        self.texts(step);
        self.commands(step);
    }

    /// Replaces `node` if it is the former primary, and returns whether it was.
    fn node(&self, node: &mut Option<Node>) -> bool {
        let was = node.as_ref().is_some_and(|node| node.name == self.from.what.name);
        if was {
            *node = Some(self.to.what.clone());
        }
        was
    }

    fn publisher(&self, publisher: &mut Option<Conninfo>) {
        let (from, to) = (&self.from.what, &self.to.what);
        if let Some(reached) = publisher.as_mut().filter(|at| at.host == from.address && at.port == from.port)
        {
            reached.host.clone_from(&to.address);
            reached.port = to.port;
            if let Some(server) = &mut reached.pinned {
                **server = PinnedServer { node: Some(to.clone()), agent: self.to.agent.clone() };
            }
        }
    }

    fn leader(&self, [old, new]: [&mut Option<Leader>; 2]) {
        let leader = if self.side == Side::Old { old } else { new };
        *leader = Some(Leader { node: Some(self.to.what.clone()), agent: self.to.agent.clone() });
    }

    fn cluster(&self, cluster: &mut Option<Cluster>) {
        if let Some(cluster) = cluster {
            self.leader([&mut cluster.old_leader, &mut cluster.new_leader]);
        }
    }

    /// Adapts a stop step to the node's role: the primary is stopped while its standbys still stream.
    fn retire(&self, step: &mut PlannedStep) {
        let node = match &step.action.kind {
            Some(Kind::StopLeader(stop)) => stop.node.clone(),
            Some(Kind::HaltStandby(halt)) => halt.node.clone(),
            _ => return,
        };
        let is_primary = node.as_ref().is_some_and(|node| node.name == self.to.what.name);
        step.action.kind = Some(if is_primary {
            Kind::StopLeader(StopLeader { node })
        } else {
            Kind::HaltStandby(HaltStandby { node })
        });
    }

    /// Updates the displayed texts. They contain the primary's name only where the table has its placeholder.
    fn texts(&self, step: &mut PlannedStep) {
        let name = step.id.split('/').next().unwrap_or_default();
        let placeholder = if self.side == Side::Old { "{old}" } else { "{node}" };
        let is_row = |row: &&super::table::Row| format!("{}.{}", row.phase, row.name) == name;
        let (from, to) = (&self.from.what.name, &self.to.what.name);
        if rows().filter(is_row).any(|row| row.title.contains(placeholder)) {
            step.title = renamed(&step.title, from, to);
        }
        let waits = |row: &super::table::Row| row.waits_for.is_some_and(|text| text.contains(placeholder));
        if rows().filter(is_row).any(waits) {
            step.waits_for = step.waits_for.as_ref().map(|text| renamed(text, from, to));
        }
    }

    /// Updates the displayed commands. If all nodes have the same paths, commands for both primaries' sockets
    /// look the same. In that case none of them needs a change.
    fn commands(&self, step: &mut PlannedStep) {
        let (from, to) = (&self.from.what, &self.to.what);
        let socket = |node: &Node| psql(node, "", &[]).trim_end_matches("''").to_owned();
        let (here, there) = (socket(from), socket(to));
        let ambiguous = [&here, &there].contains(&&socket(self.other));
        let reach = |node: &Node| format!("host={} port={} ", conninfo_value(&node.address), node.port);
        let rest = |node: &Node| node.patroni.as_ref().map(|patroni| sh(&format!("{}/config", patroni.rest)));
        for command in &mut step.commands {
            if !ambiguous && let Some(rest) = command.strip_prefix(&here) {
                *command = format!("{there}{rest}");
            }
            *command = command.replace(&reach(from), &reach(to));
            if let (Some(here), Some(there)) = (rest(from), rest(to)) {
                *command = command.replace(&here, &there);
            }
        }
    }
}

/// Replaces a name wherever it is a whole word.
fn renamed(text: &str, from: &str, to: &str) -> String {
    let within = |c: char| c.is_alphanumeric() || "-_.".contains(c);
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(from) {
        let (before, after) =
            (rest.get(..at).unwrap_or_default(), rest.get(at + from.len()..).unwrap_or_default());
        let open = |c: Option<char>| c.is_none_or(|c| !within(c));
        // "node-1's" ends at the apostrophe. A full stop counts as part of the name, because no text has one
        // right after a name.
        let word = open(before.chars().next_back().or(out.chars().next_back())) && open(after.chars().next());
        out.push_str(before);
        out.push_str(if word { to } else { from });
        rest = after;
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_replaced_only_as_a_whole_word() {
        assert_eq!(renamed("on o1, o10 and xo1; of o1's", "o1", "o2"), "on o2, o10 and xo1; of o2's");
    }
}
