//! `check` of a cluster that has an operation. The operation has changed the cluster, so most preconditions for a
//! start do not apply. This module checks instead that the objects created by completed steps still exist, that
//! the publisher accepts clients, and that the subscriber is fenced.
//!
//! It does not check whether a PgBouncer or HAProxy itself works, only whether the agents of their hosts respond.

use std::collections::BTreeMap;

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::agent::{DatabaseFacts, ServerFacts};
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;

use super::next;
use crate::driver::TrafficNow;
use pgleap_core::check::owners::Owners;
use pgleap_core::check::{Facts, View, run_some};
use pgleap_core::fleet::ClusterSpec;
use pgleap_core::plan::{Phase, PlannedStep};
use pgleap_core::state::{Operation, Side, Status, StepState};

/// Preconditions that matter throughout an operation.
const ALWAYS: [&str; 3] = ["agents", "patroni", "wal-retention"];
/// Preconditions that matter as long as the old cluster accepts writes: a switchover needs the additional ones.
const BEFORE_SWITCHOVER: [&str; 7] = [
    "agents",
    "patroni",
    "wal-retention",
    "pooler-logins",
    "replica-identity",
    "prepared-transactions",
    "long-transactions",
];

/// The checks of an operation: the name, and why the check matters.
const OPERATION: (&str, &str) =
    ("operation", "During an operation, its objects are checked instead of the preconditions for a start.");
const NODES: (&str, &str) = ("operation-nodes", "A node that is down neither replicates nor serves clients.");
const SLOTS: (&str, &str) =
    ("operation-slots", "The subscriber and the new standbys replicate from these slots.");
const PUBLICATIONS: (&str, &str) =
    ("operation-publications", "Changes that are not published do not reach the subscriber.");
const SUBSCRIPTIONS: (&str, &str) =
    ("operation-subscriptions", "The subscriptions replicate one cluster to the other.");
const FENCE: (&str, &str) = ("operation-fence", "Only one cluster may accept writes.");

/// The facts from the agents, and what the coordinator knows.
pub(super) struct Inputs<'s> {
    pub cluster: &'s ClusterSpec,
    pub facts: &'s Facts,
    /// What the driver's monitor has observed.
    pub traffic: &'s TrafficNow,
    pub owners: &'s Owners,
}

/// Returns the operation's status first, then the findings about each kind of object that it has created, then
/// the preconditions that still matter.
pub(super) fn evaluate(operation: &Operation, inputs: &Inputs<'_>) -> Vec<Finding> {
    let names = if operation.traffic.writer == Side::Old { &BEFORE_SWITCHOVER[..] } else { &ALWAYS };
    // Members that have left have no Patroni any more.
    let names =
        &Vec::from_iter(names.iter().copied().filter(|name| *name != "patroni" || !operation.plan.borrows()));
    let health = Health { operation, servers: servers(inputs), facts: inputs.facts, traffic: inputs.traffic };
    let mut findings = vec![operation_finding(operation, !inputs.facts.mismatches.is_empty())];
    for (check, issues) in [
        (NODES, health.nodes()),
        (SLOTS, health.slots()),
        (PUBLICATIONS, health.publications()),
        (SUBSCRIPTIONS, health.subscriptions()),
        (FENCE, health.fence()),
    ] {
        if issues.is_empty() {
            let cluster = operation.plan.cluster.clone();
            findings.push(finding(check, (Severity::Ok, cluster, String::new()), String::new()));
        }
        let default_hint = || "Run \"pgleap status\" for details.".to_owned();
        findings.extend(issues.into_iter().map(|Issue { severity, subject, message, hint }| {
            finding(check, (severity, subject, message), hint.unwrap_or_else(default_hint))
        }));
    }
    findings.extend(run_some(inputs.cluster, inputs.facts, inputs.owners, names));
    findings
}

fn finding(
    (check, why): (&str, &str),
    (severity, subject, message): (Severity, String, String),
    hint: String,
) -> Finding {
    let (check, why) = (check.to_owned(), why.to_owned());
    Finding { check, severity: severity.into(), subject, message, why, cure: hint, ..Finding::default() }
}

fn operation_finding(operation: &Operation, is_mixed: bool) -> Finding {
    let (plan, writer) = (&operation.plan, operation.traffic.writer);
    let (severity, state) = match &operation.status {
        Status::Stopped(stop) => (Severity::Error, format!("has stopped: {}", stop.reason)),
        _ if is_mixed => (Severity::Note, "is waiting for an update of pgleap".to_owned()),
        Status::Ready if writer == Side::Old => (Severity::Note, "is ready for switchover".to_owned()),
        Status::Ready => (Severity::Note, "is ready for finish or rollback".to_owned()),
        _ => {
            let phase = operation.phase().map(|phase| format!(" (phase {phase})")).unwrap_or_default();
            (Severity::Note, format!("is {}{phase}", operation.status_name()))
        }
    };
    let message = format!(
        "the {writer} cluster accepts writes; operation {} ({} → {}) {state}",
        operation.id,
        PgVersion(plan.old_major),
        plan.new_major
    );
    let hint = if is_mixed {
        "Run the playbook \"upgrade\"; see docs/install.md.".to_owned()
    } else {
        next::of(operation).to_string()
    };
    finding(OPERATION, (severity, format!("cluster {}", plan.cluster), message), hint)
}

/// Each running node's server, by the node's name.
fn servers<'s>(inputs: &Inputs<'s>) -> BTreeMap<&'s str, &'s ServerFacts> {
    let view = View::new(inputs.cluster, inputs.facts);
    let old = view.old.iter().filter_map(|node| Some((node.spec.name.as_str(), node.server()?)));
    let new = view.new.iter().chain(&view.later).filter_map(|node| {
        // Before the upgrade the seed listens at this address, afterwards the new node.
        let facts = node.node.or(node.seed).filter(|facts| facts.running)?;
        Some((node.spec.name.as_str(), facts.server.as_ref()?))
    });
    old.chain(new).collect()
}

struct Issue {
    severity: Severity,
    subject: String,
    message: String,
    hint: Option<String>,
}

impl Issue {
    fn error(node: &Node, message: String, hint: Option<String>) -> Issue {
        let subject = format!("node {} on {}", node.name, node.host);
        Issue { severity: Severity::Error, subject, message, hint }
    }
}

struct Health<'h> {
    operation: &'h Operation,
    servers: BTreeMap<&'h str, &'h ServerFacts>,
    facts: &'h Facts,
    traffic: &'h TrafficNow,
}

impl Health<'_> {
    /// Steps that are done and not undone.
    fn done(&self) -> impl Iterator<Item = (&PlannedStep, &Kind)> {
        let is_done = move |step: &&PlannedStep| {
            self.operation.steps.get(&step.id).is_some_and(|record| record.state == StepState::Done)
        };
        let steps = self.operation.plan.steps.iter().filter(is_done);
        steps.filter_map(|step| Some((step, step.action.kind.as_ref()?)))
    }

    /// The hint for a missing object that cannot be recreated during an operation.
    fn lost(&self) -> Option<String> {
        let cluster = &self.operation.plan.cluster;
        Some(match self.operation.traffic.writer {
            Side::Old => format!("Run \"pgleap cancel {cluster}\", and then start again."),
            Side::New => format!("Rollback is not possible without it. Run \"pgleap finish {cluster}\"."),
        })
    }

    fn nodes(&self) -> Vec<Issue> {
        let mut issues = Vec::new();
        for (_, kind) in self.done() {
            let node = match kind {
                Kind::StartLeader(start) => &start.node,
                Kind::InitCopy(copy) if copy.node.as_ref().is_some_and(Node::is_remote) => &copy.node,
                Kind::ResumeCopy(copy) => &copy.node,
                Kind::StartReplica(start) => &start.node,
                Kind::CreateSlots(create) => &create.node,
                _ => continue,
            };
            let Some(node) = node.as_ref().filter(|node| !self.servers.contains_key(node.name.as_str()))
            else {
                continue;
            };
            // Its server may be running. The check `agents` reports the host.
            if self.facts.mismatches.contains_key(&node.host) {
                continue;
            }
            let hint = "Start the server. If its agent is down, start the agent first.";
            let issue = Issue::error(node, "the server is unreachable".to_owned(), Some(hint.to_owned()));
            if issues.iter().all(|known: &Issue| known.subject != issue.subject) {
                issues.push(issue);
            }
        }
        issues
    }

    fn slots(&self) -> Vec<Issue> {
        let dropped: Vec<&str> = self
            .done()
            .filter_map(|(_, kind)| match kind {
                Kind::DropPhysicalSlot(drop) => Some(drop.slot.as_str()),
                _ => None,
            })
            .collect();
        let writer = self.operation.traffic.writer;
        let mut issues = Vec::new();
        for (step, kind) in self.done() {
            // `read`: whether the slots should be active.
            let (node, names, read) = match kind {
                Kind::CreateSlots(create) => {
                    let side = if step.phase == Phase::Route { Side::New } else { Side::Old };
                    let names = create.slots.iter().map(|slot| slot.slot.as_str()).collect();
                    (&create.node, names, side == writer && self.operation.status == Status::Ready)
                }
                // Other physical slots belong to the seed and disappear with it.
                Kind::CreatePhysicalSlot(create) if step.phase == Phase::Upgrade => {
                    let names: Vec<&str> = Some(create.slot.as_str())
                        .into_iter()
                        .filter(|name| !dropped.contains(name))
                        .collect();
                    (&create.node, names, self.operation.status == Status::Ready)
                }
                _ => continue,
            };
            let Some((node, server)) = self.server(node) else { continue };
            for name in names {
                match server.slots.iter().find(|slot| slot.name == name) {
                    None => {
                        issues.push(Issue::error(
                            node,
                            format!("replication slot \"{name}\" is missing"),
                            self.lost(),
                        ));
                    }
                    Some(slot) if read && !slot.active => {
                        let message = format!("replication slot \"{name}\" is inactive and retains WAL");
                        let hint = "See the log of the server that should be using it.".to_owned();
                        let error = Issue::error(node, message, Some(hint));
                        issues.push(Issue { severity: Severity::Warning, ..error });
                    }
                    Some(_) => {}
                }
            }
        }
        issues
    }

    fn publications(&self) -> Vec<Issue> {
        let mut issues = Vec::new();
        for (_, kind) in self.done() {
            let Kind::Publish(publish) = kind else { continue };
            let databases = publish.databases.iter().map(String::as_str);
            let of = |database: &DatabaseFacts| database.publications.contains(&publish.publication);
            issues.extend(self.missing(&publish.node, databases, ("publication", &publish.publication), of));
        }
        issues
    }

    fn subscriptions(&self) -> Vec<Issue> {
        let mut issues = Vec::new();
        for (_, kind) in self.done() {
            let Kind::Subscribe(subscribe) = kind else { continue };
            let databases = subscribe.slots.iter().map(|slot| slot.database.as_str());
            let of = |database: &DatabaseFacts| database.subscriptions.contains(&subscribe.subscription);
            issues.extend(self.missing(
                &subscribe.node,
                databases,
                ("subscription", &subscribe.subscription),
                of,
            ));
        }
        issues
    }

    fn missing<'d>(
        &self,
        node: &Option<Node>,
        databases: impl Iterator<Item = &'d str>,
        (what, name): (&str, &str),
        is_there: impl Fn(&DatabaseFacts) -> bool,
    ) -> Vec<Issue> {
        // Agents do not inspect the databases of a standby.
        let Some((node, server)) = self.server(node).filter(|(_, server)| !server.in_recovery) else {
            return Vec::new();
        };
        let found = |database: &str| server.databases.iter().find(|found| found.name == database);
        let missing = databases.filter(|database| !found(database).is_some_and(&is_there));
        missing
            .map(|database| {
                let message = format!("{what} \"{name}\" is missing in database \"{database}\"");
                Issue::error(node, message, self.lost())
            })
            .collect()
    }

    /// Reports a fenced publisher or an unfenced subscriber, as the driver's monitor observed it. A primary without
    /// an observation is not reported.
    fn fence(&self) -> Vec<Issue> {
        let Some(topology) =
            self.operation.plan.traffic_topology().filter(|_| self.operation.status == Status::Ready)
        else {
            return Vec::new();
        };
        let writer = self.operation.traffic.writer;
        let mut issues = Vec::new();
        for side in [Side::Old, Side::New] {
            let node = &topology.leader(side).what;
            let Some(Ok(observation)) = self.traffic.nodes.get(&node.name) else { continue };
            let message = match (observation.fenced, observation.open) {
                (true, _) if side == writer => "the node should accept writes, but is fenced",
                (false, true) if side != writer => {
                    "the node is not fenced, although the other cluster accepts writes"
                }
                _ => continue,
            };
            issues.push(Issue::error(node, message.to_owned(), None));
        }
        issues
    }

    fn server<'n>(&self, node: &'n Option<Node>) -> Option<(&'n Node, &ServerFacts)> {
        let node = node.as_ref()?;
        Some((node, *self.servers.get(node.name.as_str())?))
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::SlotFacts;
    use pgleap_proto::traffic::ObserveReply;

    use super::*;
    use pgleap_core::check::testing::{Case, movable};
    use pgleap_core::plan::build;
    use pgleap_core::state::samples::envelope;
    use pgleap_core::state::{Command, Position, State};

    /// An operation that is ready for switchover, and facts with all objects that its steps have created.
    fn ready_for_switchover() -> (Operation, Case) {
        let mut case = movable();
        let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
        for index in 0..case.cluster.new.nodes.len() {
            let server = case.server(0).clone();
            let node = case.node(index);
            (node.running, node.server) = (true, Some(server));
        }
        let slot = |name: &str, active| SlotFacts { name: name.into(), active, ..SlotFacts::default() };
        for step in &plan.steps {
            match step.action.kind.as_ref().unwrap() {
                Kind::CreateSlots(create) => {
                    let slots =
                        create.slots.iter().map(|made| slot(&made.slot, step.phase == Phase::Convert));
                    server(&mut case, &create.node).slots.extend(slots);
                }
                Kind::CreatePhysicalSlot(create) if step.phase == Phase::Upgrade => {
                    server(&mut case, &create.node).slots.push(slot(&create.slot, true));
                }
                Kind::Publish(publish) => {
                    let databases = &mut server(&mut case, &publish.node).databases;
                    databases.iter_mut().for_each(|db| db.publications.push(publish.publication.clone()));
                }
                Kind::Subscribe(subscribe) => {
                    let databases = &mut server(&mut case, &subscribe.node).databases;
                    databases.iter_mut().for_each(|db| db.subscriptions.push(subscribe.subscription.clone()));
                }
                _ => {}
            }
        }
        let begin = Command::StartOperation { id: "ledger-1".into(), plan: plan.into(), generation: 0 };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["ledger-1"]).clone();
        operation.status = Status::Ready;
        operation.steps.values_mut().for_each(|record| record.state = StepState::Done);
        (operation, case)
    }

    fn server<'c>(case: &'c mut Case, node: &Option<Node>) -> &'c mut ServerFacts {
        let name = &node.as_ref().unwrap().name;
        match case.cluster.new.nodes.iter().position(|new| new.name == *name) {
            Some(index) => case.node(index).server.as_mut().unwrap(),
            None => case.server(0),
        }
    }

    fn bad(operation: &Operation, case: &Case, traffic: &TrafficNow) -> Vec<Finding> {
        let inputs = Inputs { cluster: &case.cluster, facts: &case.facts, traffic, owners: &case.owners };
        let findings = evaluate(operation, &inputs);
        assert!(findings[0].message.contains("ledger-1 (15 → 18)"), "{:?}", findings[0]);
        let harm =
            |hint: &str| ["drop", "stop ", "move "].iter().any(|verb| hint.to_lowercase().contains(verb));
        assert!(!findings.iter().any(|finding| harm(&finding.cure)), "{findings:#?}");
        findings.into_iter().filter(|f| matches!(f.severity(), Severity::Error | Severity::Warning)).collect()
    }

    #[test]
    fn healthy_operation_has_no_findings() {
        let (operation, case) = ready_for_switchover();
        assert_eq!(bad(&operation, &case, &TrafficNow::default()), Vec::new());
    }

    #[test]
    fn every_check_has_a_code() {
        use pgleap_core::codes::{Occasion, shown};
        let checks = [OPERATION, NODES, SLOTS, PUBLICATIONS, SUBSCRIPTIONS, FENCE].map(|(name, _)| name);
        for name in checks.into_iter().chain([super::super::check::REHEARSAL]) {
            assert_ne!(
                shown(Occasion::Check(name), &pgleap_proto::Diagnostic::unspecified("x")),
                "",
                "{name}"
            );
        }
    }

    #[test]
    fn missing_objects_are_reported_without_destructive_hints() {
        let (operation, healthy) = ready_for_switchover();
        let none = TrafficNow::default();
        let damaged = |damage: &dyn Fn(&mut Case)| {
            let mut case = Case {
                cluster: healthy.cluster.clone(),
                facts: healthy.facts.clone(),
                owners: healthy.owners.clone(),
            };
            damage(&mut case);
            let found = bad(&operation, &case, &none);
            let [finding] = found.as_slice() else { panic!("{found:#?}") };
            format!("{}: {}; {}", finding.check, finding.message, finding.cure)
        };
        let text = damaged(&|case| drop(case.server(0).slots.pop()));
        assert!(text.starts_with("operation-slots") && text.contains("pgleap cancel ledger"), "{text}");
        let text = damaged(&|case| case.server(0).slots.last_mut().unwrap().active = false);
        assert!(text.contains("\"pgleap_aaaaaa_") && text.contains("inactive"), "{text}");
        let text = damaged(&|case| case.database("app").publications.clear());
        assert!(text.starts_with("operation-publications") && text.contains("\"pgleap_aaaaaa\""), "{text}");
        let text = damaged(&|case| case.node(1).running = false);
        assert!(text.starts_with("operation-nodes"), "{text}");
        let open = ObserveReply { running: true, open: true, ..ObserveReply::default() };
        let leader = healthy.cluster.new.nodes[0].name.clone();
        let traffic = TrafficNow { nodes: [(leader, Ok(open))].into(), ..TrafficNow::default() };
        let found = bad(&operation, &healthy, &traffic);
        assert!(found.len() == 1 && found[0].check == "operation-fence", "{found:#?}");
    }
}
