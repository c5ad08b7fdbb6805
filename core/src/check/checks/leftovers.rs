//! The old cluster has no leftovers of an earlier operation.

use std::collections::BTreeMap;

use super::{Check, Method, Need, Problem, Verdict, View, few, setting};
use crate::check::OldView;
use crate::check::owners::{PREFIX, Thing, tag};
use crate::names::slot_of_node;

pub(super) const CHECK: Check = Check {
    name: "leftovers",
    methods: Method::ALL,
    needs: &[Need::AgentsToPass],
    verifies: "The old cluster has no slots, publications, subscriptions or event triggers of an earlier operation.",
    why: "An abandoned slot retains WAL until the disk is full, and a name conflict stops the upgrade midway.",
    hint: "Run the statements that the finding shows. If the objects belong to an operation in progress, wait until it has ended.",
    run,
};

/// The hint while the operation that created the object is in progress.
const WAIT: &str = "Wait until that operation has ended.";

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    for node in &view.old {
        let slots = node.server().into_iter().flat_map(|server| &server.slots).map(|slot| &slot.name);
        for (tag, mut slots) in by_operation(slots) {
            // An old standby may still stream through a slot that a finished operation left there.
            slots.retain(|slot| match user(view, node, slot) {
                Some(replica) => {
                    problems.push(in_use(node, replica, slot));
                    false
                }
                None => true,
            });
            if !slots.is_empty() {
                let names: Vec<String> = slots.iter().map(|name| format!("'{name}'")).collect();
                let drop = format!(
                    "Run on {}: SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name IN ({});",
                    node.spec.name,
                    names.join(", ")
                );
                problems.push(left(view, subject(node), "replication slots", tag, &slots, drop));
            }
        }
    }
    for db in &server.databases {
        let publications = |name: &&String| format!("DROP PUBLICATION \"{name}\"");
        // Detach the slot first. DROP SUBSCRIPTION would otherwise drop the slot on the publisher too, which may
        // be gone or belong to something else.
        let subscriptions = |name: &&String| {
            format!(
                "ALTER SUBSCRIPTION \"{name}\" DISABLE; ALTER SUBSCRIPTION \"{name}\" SET (slot_name = NONE); DROP SUBSCRIPTION \"{name}\""
            )
        };
        for (tag, names) in by_operation(db.publications.iter()) {
            let drop: Vec<String> = names.iter().map(publications).collect();
            let subject = format!("database \"{}\"", db.name);
            problems.push(left(view, subject, "publications", tag, &names, run_hint(&drop)));
        }
        for (tag, names) in by_operation(db.subscriptions.iter()) {
            let drop: Vec<String> = names.iter().map(subscriptions).collect();
            let subject = format!("database \"{}\"", db.name);
            problems.push(left(view, subject, "subscriptions", tag, &names, run_hint(&drop)));
        }
        for (tag, names) in by_operation(db.event_triggers.iter()) {
            let drop: Vec<String> =
                names.iter().map(|name| format!("DROP EVENT TRIGGER \"{name}\"")).collect();
            let subject = format!("database \"{}\"", db.name);
            problems.push(left(view, subject, "event triggers", tag, &names, run_hint(&drop)));
        }
    }
    Some(problems)
}
fn run_hint(statements: &[String]) -> String {
    format!("Run: {};", statements.join("; "))
}

fn subject(node: &OldView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

/// Groups pgleap's names by the prefix of their operation. Names without one are grouped under [`PREFIX`].
fn by_operation<'n>(names: impl Iterator<Item = &'n String>) -> BTreeMap<&'n str, Vec<&'n String>> {
    let mut found: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for name in names.filter(|name| name.starts_with(PREFIX)) {
        found.entry(tag(name).unwrap_or(PREFIX)).or_default().push(name);
    }
    found
}

fn left(view: &View<'_>, subject: String, what: &str, tag: &str, names: &[&String], drop: String) -> Problem {
    let whose = match view.owners.ended(tag) {
        Some(maker) => format!("an earlier operation ({}, {})", maker.operation, maker.status),
        None => "an earlier operation".to_owned(),
    };
    let takes = names.iter().map(|name| Thing::Named((*name).clone()));
    Problem::error(subject, format!("{what} of {whose}: {}", few(names)), drop).removing(takes, WAIT)
}

/// The old node that streams from `node` through this slot.
fn user<'v, 'a>(view: &'v View<'a>, node: &OldView<'a>, slot: &str) -> Option<&'v OldView<'a>> {
    let streams = |other: &&OldView<'_>| {
        other.spec != node.spec
            && other
                .server()
                .is_some_and(|server| server.in_recovery && setting(server, "primary_slot_name") == slot)
    };
    view.old.iter().find(streams)
}

/// Reports a leftover slot that a standby uses. The hint copies the slot, and the copy retains the same WAL.
/// The standby changes to the new slot with a reload, so it loses nothing and keeps serving reads.
fn in_use(node: &OldView<'_>, replica: &OldView<'_>, slot: &str) -> Problem {
    let taken =
        |name: &str| node.server().is_some_and(|server| server.slots.iter().any(|slot| slot.name == name));
    let plain = slot_of_node(&replica.spec.name);
    let mut free = (2..).map(|n| format!("{plain}_{n}"));
    let plain = if taken(&plain) { free.find(|name| !taken(name)).unwrap_or_default() } else { plain };
    let (leader, name) = (&node.spec.name, &replica.spec.name);
    let hint = format!(
        "Give the standby its own slot. Run these in order; the last succeeds once {name} uses the new slot:\n\
         on {leader}: SELECT pg_copy_physical_replication_slot('{slot}', '{plain}')\n\
         on {name}: ALTER SYSTEM SET primary_slot_name = '{plain}'; SELECT pg_reload_conf()\n\
         on {leader}: SELECT pg_drop_replication_slot('{slot}')"
    );
    let message = format!("{name} streams through a replication slot of an earlier operation: {slot}");
    Problem::error(subject(node), message, hint).removing([Thing::Named(slot.to_owned())], WAIT)
}

#[cfg(test)]
mod tests {
    use crate::check::owners::Maker;
    use crate::check::testing::{Case, healthy};
    use pgleap_proto::agent::SlotFacts;
    use pgleap_proto::fleet::finding::Severity::Error;

    fn slot(name: &str) -> SlotFacts {
        SlotFacts { name: name.into(), kind: "physical".into(), ..SlotFacts::default() }
    }

    #[test]
    fn slots_publications_subscriptions() {
        let mut case = healthy();
        case.server(1).slots.push(slot("pgleap_aaaaaa_n1"));
        case.expect(
            "leftovers",
            Error,
            "node ledger-old-2 on db2: replication slots of an earlier operation: pgleap_aaaaaa_n1. Run on ledger-old-2: SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name IN ('pgleap_aaaaaa_n1')",
        );

        let mut case = healthy();
        case.database("app").publications.push("pgleap_aaaaaa".into());
        case.expect("leftovers", Error, "DROP PUBLICATION");

        let mut case = healthy();
        case.database("app").subscriptions.push("pgleap_aaaaaa".into());
        case.expect("leftovers", Error, "SET (slot_name = NONE); DROP SUBSCRIPTION");

        let mut case = healthy();
        case.database("app").event_triggers.push("pgleap_aaaaaa".into());
        case.expect("leftovers", Error, "DROP EVENT TRIGGER");
    }

    /// The operation may be another cluster's, stopped or half undone: until it has ended, it needs its objects.
    #[test]
    fn never_advises_dropping_objects_of_an_active_operation() {
        let left = |over: bool| -> Case {
            let mut case = healthy();
            case.server(0).slots.extend([slot("pgleap_aaaaaa_16384"), slot("pgleap_aaaaaa_n1")]);
            case.set(1, "primary_slot_name", "pgleap_aaaaaa_n1");
            case.database("app").publications.push("pgleap_aaaaaa".into());
            case.database("app").subscriptions.push("pgleap_aaaaaa_r".into());
            let status = if over { "finished" } else { "cancelling" }.into();
            let (operation, tag) = ("shop-1".into(), "pgleap_aaaaaa".into());
            case.owners.operations =
                vec![Maker { operation, cluster: "shop".into(), status, over, tag, nodes: Vec::new() }];
            case
        };
        let harmful = |hint: &str| hint.to_lowercase().contains("drop");
        let findings = left(false).findings("leftovers");
        assert_eq!(findings.len(), 4, "{findings:#?}");
        for finding in findings {
            assert!(!harmful(&finding.cure) && finding.cure.contains("shop-1"), "{finding:?}");
        }
        let findings = left(true).findings("leftovers");
        assert!(
            findings.len() == 4 && findings.iter().all(|finding| harmful(&finding.cure)),
            "{findings:#?}"
        );
    }

    #[test]
    fn standby_that_uses_a_leftover_slot_gets_another_first() {
        let mut case = healthy();
        case.server(0).slots.extend([slot("pgleap_aaaaaa_n2"), slot("ledger_old_2")]);
        case.set(1, "primary_slot_name", "pgleap_aaaaaa_n2");
        case.expect(
            "leftovers",
            Error,
            "on ledger-old-1: SELECT pg_copy_physical_replication_slot('pgleap_aaaaaa_n2', 'ledger_old_2_2')\non ledger-old-2: ALTER SYSTEM \
             SET primary_slot_name = 'ledger_old_2_2'; SELECT pg_reload_conf()\non ledger-old-1: SELECT pg_drop_replication_slot(\
             'pgleap_aaaaaa_n2')",
        );
    }
}
