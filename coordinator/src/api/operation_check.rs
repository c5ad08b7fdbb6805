//! PURE: `check` of a cluster that is in an operation. The operation has changed the cluster, so most
//! preconditions for a start no longer hold, and they need not. This module checks instead that everything
//! made by finished steps is still there, that the side that takes the writes is open to clients, and that
//! the other side is closed.
//!
//! It does not check whether a PgBouncer or HAProxy itself works, only whether the agents of their hosts
//! answer.

use std::collections::BTreeMap;

use pgleap_proto::agent::{DatabaseFacts, ServerFacts};
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;

use super::status::next;
use pgleap_core::check::owners::Owners;
use pgleap_core::check::{Facts, View, run_some};
use crate::driver::TrafficNow;
use pgleap_core::fleet::ClusterSpec;
use pgleap_core::plan::{Phase, PlannedStep};
use pgleap_core::state::{Operation, Side, Status, StepState};

/// Preconditions that matter throughout an operation.
const ALWAYS: [&str; 3] = ["agents", "patroni", "wal-retention"];
/// Preconditions that matter as long as the old leader takes the writes: a switchover away from it needs the
/// additional ones.
const OF_THE_OLD_LEADER: [&str; 7] = [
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
    ("operation", "What an operation has made is judged here, not what one needs to begin.");
const NODES: (&str, &str) = ("operation-nodes", "What does not run cannot follow, and serves nobody.");
const SLOTS: (&str, &str) =
    ("operation-slots", "From these slots the other side and the new replicas follow.");
const PUBLICATIONS: (&str, &str) =
    ("operation-publications", "What is not published does not arrive on the other side.");
const SUBSCRIPTIONS: (&str, &str) =
    ("operation-subscriptions", "By its subscriptions a side follows the other one.");
const FENCE: (&str, &str) = ("operation-fence", "Clients may write to one side only.");

/// The checks that `docs/runbook.md` has to explain.
#[cfg(test)]
pub(crate) const NAMES: [&str; 6] = [OPERATION.0, NODES.0, SLOTS.0, PUBLICATIONS.0, SUBSCRIPTIONS.0, FENCE.0];

/// What the agents found, next to what the operation knows.
pub(super) struct Seen<'s> {
    pub cluster: &'s ClusterSpec,
    pub facts: &'s Facts,
    /// What the watch at the gate has seen.
    pub traffic: &'s TrafficNow,
    pub owners: &'s Owners,
}

/// Returns the operation's status first, then the findings about each kind of thing that it has made, then
/// the preconditions that still matter.
pub(super) fn judge(operation: &Operation, seen: &Seen<'_>) -> Vec<Finding> {
    let names = if operation.traffic.writer == Side::Old { &OF_THE_OLD_LEADER[..] } else { &ALWAYS };
    let health = Health { operation, servers: servers(seen), traffic: seen.traffic };
    let mut findings = vec![where_it_stands(operation)];
    for (check, wrong) in [
        (NODES, health.nodes()),
        (SLOTS, health.slots()),
        (PUBLICATIONS, health.publications()),
        (SUBSCRIPTIONS, health.subscriptions()),
        (FENCE, health.fence()),
    ] {
        if wrong.is_empty() {
            let cluster = operation.plan.cluster.clone();
            findings.push(finding(check, (Severity::Ok, cluster, String::new()), String::new()));
        }
        let cure = || "`pgleap status` tells more".to_owned();
        findings.extend(wrong.into_iter().map(|Wrong { severity, subject, message, cure: how }| {
            finding(check, (severity, subject, message), how.unwrap_or_else(cure))
        }));
    }
    findings.extend(run_some(seen.cluster, seen.facts, seen.owners, names));
    findings
}

fn finding(
    (check, why): (&str, &str),
    (severity, subject, message): (Severity, String, String),
    cure: String,
) -> Finding {
    let (check, why) = (check.to_owned(), why.to_owned());
    Finding { check, severity: severity.into(), subject, message, why, cure, ..Finding::default() }
}

fn where_it_stands(operation: &Operation) -> Finding {
    let (plan, writer) = (&operation.plan, operation.traffic.writer);
    let (severity, stands) = match &operation.status {
        Status::Stopped(stop) => (Severity::Error, format!("has stopped: {}", stop.reason)),
        Status::AtGate => (Severity::Note, "waits at the gate".to_owned()),
        _ => {
            let phase = operation.phase().map(|phase| format!(" (phase {phase})")).unwrap_or_default();
            (Severity::Note, format!("is {}{phase}", operation.status_name()))
        }
    };
    let message = format!(
        "it is in operation {} ({} → {}), which {stands}; the {writer} cluster takes the writes",
        operation.id, plan.old_major, plan.new_major
    );
    finding(OPERATION, (severity, format!("cluster {}", plan.cluster), message), next(operation))
}

/// Each running node's server, by the node's name.
fn servers<'s>(seen: &Seen<'s>) -> BTreeMap<&'s str, &'s ServerFacts> {
    let view = View::new(seen.cluster, seen.facts);
    let old = view.old.iter().filter_map(|node| Some((node.spec.name.as_str(), node.server()?)));
    let new = view.new.iter().filter_map(|node| {
        // Before the upgrade the seed answers at this address, afterwards the new node.
        let facts = node.node.or(node.seed).filter(|facts| facts.running)?;
        Some((node.spec.name.as_str(), facts.server.as_ref()?))
    });
    old.chain(new).collect()
}

struct Wrong {
    severity: Severity,
    subject: String,
    message: String,
    cure: Option<String>,
}

impl Wrong {
    fn error(node: &Node, message: String, cure: Option<String>) -> Wrong {
        let subject = format!("node {} on {}", node.name, node.host);
        Wrong { severity: Severity::Error, subject, message, cure }
    }
}

struct Health<'h> {
    operation: &'h Operation,
    servers: BTreeMap<&'h str, &'h ServerFacts>,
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

    /// The cure for a missing thing that cannot be created again during an operation.
    fn lost(&self) -> Option<String> {
        let cluster = &self.operation.plan.cluster;
        Some(match self.operation.traffic.writer {
            Side::Old => format!("`pgleap cancel {cluster}`, then start again"),
            Side::New => format!("there is no way back without it: `pgleap finish {cluster}`"),
        })
    }

    fn nodes(&self) -> Vec<Wrong> {
        let mut wrong = Vec::new();
        for (_, kind) in self.done() {
            let node = match kind {
                Kind::StartLeader(start) => &start.node,
                Kind::StartReplica(start) => &start.node,
                Kind::CreateSlots(create) => &create.node,
                _ => continue,
            };
            let Some(node) = node.as_ref().filter(|node| !self.servers.contains_key(node.name.as_str()))
            else {
                continue;
            };
            let told = wrong.iter().any(|one: &Wrong| one.subject.contains(&format!("node {} ", node.name)));
            if !told {
                let cure = "start it; if its agent is away, that one first";
                wrong.push(Wrong::error(node, "it does not answer".to_owned(), Some(cure.to_owned())));
            }
        }
        wrong
    }

    fn slots(&self) -> Vec<Wrong> {
        let dropped: Vec<&str> = self
            .done()
            .filter_map(|(_, kind)| match kind {
                Kind::DropPhysicalSlot(drop) => Some(drop.slot.as_str()),
                _ => None,
            })
            .collect();
        let writer = self.operation.traffic.writer;
        let mut wrong = Vec::new();
        for (step, kind) in self.done() {
            // `read`: whether somebody should be reading the slots now.
            let (node, names, read) = match kind {
                Kind::CreateSlots(create) => {
                    let side = if step.phase == Phase::Route { Side::New } else { Side::Old };
                    let names = create.slots.iter().map(|slot| slot.slot.as_str()).collect();
                    (&create.node, names, side == writer && self.operation.status == Status::AtGate)
                }
                // Other physical slots belong to the seed and disappear with it.
                Kind::CreatePhysicalSlot(create) if step.phase == Phase::Upgrade => {
                    let names: Vec<&str> = Some(create.slot.as_str())
                        .into_iter()
                        .filter(|name| !dropped.contains(name))
                        .collect();
                    (&create.node, names, self.operation.status == Status::AtGate)
                }
                _ => continue,
            };
            let Some((node, server)) = self.server(node) else { continue };
            for name in names {
                match server.slots.iter().find(|slot| slot.name == name) {
                    None => wrong.push(Wrong::error(node, format!("slot {name} is missing"), self.lost())),
                    Some(slot) if read && !slot.active => {
                        let message = format!("nobody reads slot {name} at the moment: it keeps WAL");
                        let cure = "the log of the server that is to follow says why".to_owned();
                        let error = Wrong::error(node, message, Some(cure));
                        wrong.push(Wrong { severity: Severity::Warning, ..error });
                    }
                    Some(_) => {}
                }
            }
        }
        wrong
    }

    fn publications(&self) -> Vec<Wrong> {
        let mut wrong = Vec::new();
        for (_, kind) in self.done() {
            let Kind::Publish(publish) = kind else { continue };
            let databases = publish.databases.iter().map(String::as_str);
            let of = |database: &DatabaseFacts| database.publications.contains(&publish.publication);
            wrong.extend(self.missing(&publish.node, databases, ("publication", &publish.publication), of));
        }
        wrong
    }

    fn subscriptions(&self) -> Vec<Wrong> {
        let mut wrong = Vec::new();
        for (_, kind) in self.done() {
            let Kind::Subscribe(subscribe) = kind else { continue };
            let databases = subscribe.slots.iter().map(|slot| slot.database.as_str());
            let of = |database: &DatabaseFacts| database.subscriptions.contains(&subscribe.subscription);
            wrong.extend(self.missing(
                &subscribe.node,
                databases,
                ("subscription", &subscribe.subscription),
                of,
            ));
        }
        wrong
    }

    fn missing<'d>(
        &self,
        node: &Option<Node>,
        databases: impl Iterator<Item = &'d str>,
        (what, name): (&str, &str),
        is_there: impl Fn(&DatabaseFacts) -> bool,
    ) -> Vec<Wrong> {
        // Agents do not look into the databases of a standby.
        let Some((node, server)) = self.server(node).filter(|(_, server)| !server.in_recovery) else {
            return Vec::new();
        };
        let found = |database: &str| server.databases.iter().find(|found| found.name == database);
        let missing = databases.filter(|database| !found(database).is_some_and(&is_there));
        missing
            .map(|database| {
                let message = format!("database \"{database}\" has no {what} {name} any more");
                Wrong::error(node, message, self.lost())
            })
            .collect()
    }

    /// Reports a leader that is open or closed to clients on the wrong side, as the watch at the gate saw it.
    /// A leader that the watch has not seen, or whose agent did not answer, is no fault.
    fn fence(&self) -> Vec<Wrong> {
        let Some(topology) =
            self.operation.plan.traffic_topology().filter(|_| self.operation.status == Status::AtGate)
        else {
            return Vec::new();
        };
        let writer = self.operation.traffic.writer;
        let mut wrong = Vec::new();
        for side in [Side::Old, Side::New] {
            let node = &topology.leader(side).what;
            let Some(Ok(seen)) = self.traffic.nodes.get(&node.name) else { continue };
            let message = match (seen.fenced, seen.open) {
                (true, _) if side == writer => "it takes the writes, and keeps clients out",
                (false, true) if side != writer => "it lets clients in, and the other side takes the writes",
                _ => continue,
            };
            wrong.push(Wrong::error(node, message.to_owned(), None));
        }
        wrong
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

    /// An operation at its gate, and facts that contain everything its steps have made.
    fn at_the_gate() -> (Operation, Case) {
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
        operation.status = Status::AtGate;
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
        let seen = Seen { cluster: &case.cluster, facts: &case.facts, traffic, owners: &case.owners };
        let findings = judge(operation, &seen);
        assert!(findings[0].message.contains("in operation ledger-1 (15 → 18)"), "{:?}", findings[0]);
        let harm =
            |cure: &str| ["drop", "stop ", "move "].iter().any(|verb| cure.to_lowercase().contains(verb));
        assert!(!findings.iter().any(|finding| harm(&finding.cure)), "{findings:#?}");
        findings.into_iter().filter(|f| matches!(f.severity(), Severity::Error | Severity::Warning)).collect()
    }

    #[test]
    fn what_an_operation_has_made_is_as_it_should_be() {
        let (operation, case) = at_the_gate();
        assert_eq!(bad(&operation, &case, &TrafficNow::default()), Vec::new());
    }

    #[test]
    fn what_is_missing_is_told_and_nothing_is_to_be_taken_away() {
        let (operation, healthy) = at_the_gate();
        let none = TrafficNow::default();
        let spoilt = |spoil: &dyn Fn(&mut Case)| {
            let mut case = Case {
                cluster: healthy.cluster.clone(),
                facts: healthy.facts.clone(),
                owners: healthy.owners.clone(),
            };
            spoil(&mut case);
            let found = bad(&operation, &case, &none);
            let [finding] = found.as_slice() else { panic!("{found:#?}") };
            format!("{}: {}; {}", finding.check, finding.message, finding.cure)
        };
        let text = spoilt(&|case| drop(case.server(0).slots.pop()));
        assert!(text.contains("is missing; `pgleap cancel ledger`, then start again"), "{text}");
        let text = spoilt(&|case| case.server(0).slots.last_mut().unwrap().active = false);
        assert!(text.contains("nobody reads slot pgleap_aaaaaa_"), "{text}");
        let text = spoilt(&|case| case.database("app").publications.clear());
        assert!(text.contains("has no publication pgleap_aaaaaa any more"), "{text}");
        let text = spoilt(&|case| case.node(1).running = false);
        assert!(text.starts_with("operation-nodes: it does not answer"), "{text}");
        let open = ObserveReply { running: true, open: true, ..ObserveReply::default() };
        let leader = healthy.cluster.new.nodes[0].name.clone();
        let traffic = TrafficNow { nodes: [(leader, Ok(open))].into(), ..TrafficNow::default() };
        let found = bad(&operation, &healthy, &traffic);
        assert!(found.len() == 1 && found[0].check == "operation-fence", "{found:#?}");
    }
}
