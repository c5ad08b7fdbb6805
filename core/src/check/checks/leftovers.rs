//! The old cluster has no leftovers of an earlier operation.

use std::collections::BTreeMap;

use super::{Check, Problem, Verdict, View, few, setting};
use crate::check::OldView;
use crate::check::owners::{PREFIX, Thing, tag};
use crate::names::slot_of_node;

pub(super) const CHECK: Check = Check {
    name: "leftovers",
    why: "A forgotten slot keeps all WAL until the disk is full, and a name that is taken stops the upgrade half way.",
    run,
};

/// The cure while the operation that made the thing is not over.
const WAIT: &str = "nothing, until that operation is over";

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    for node in &view.old {
        let slots = node.server().into_iter().flat_map(|server| &server.slots).map(|slot| &slot.name);
        for (tag, mut slots) in by_operation(slots) {
            // An old replica may still stream by a slot that an earlier release of pgleap left there.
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
                    "on {}: SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name IN ({})",
                    node.spec.name,
                    names.join(", ")
                );
                problems.push(left(view, subject(node), "replication slots", tag, &slots, drop));
            }
        }
    }
    for db in &server.databases {
        let publications = |name: &&String| format!("DROP PUBLICATION \"{name}\"");
        // Detach the slot first. Dropping the subscription would otherwise drop its slot on the other side,
        // too, which may be gone or belong to something else by now.
        let subscriptions = |name: &&String| {
            format!(
                "ALTER SUBSCRIPTION \"{name}\" DISABLE; ALTER SUBSCRIPTION \"{name}\" SET (slot_name = NONE); DROP SUBSCRIPTION \"{name}\""
            )
        };
        for (tag, names) in by_operation(db.publications.iter()) {
            let drop: Vec<String> = names.iter().map(publications).collect();
            let subject = format!("database \"{}\"", db.name);
            problems.push(left(view, subject, "publications", tag, &names, drop.join("; ")));
        }
        for (tag, names) in by_operation(db.subscriptions.iter()) {
            let drop: Vec<String> = names.iter().map(subscriptions).collect();
            let subject = format!("database \"{}\"", db.name);
            problems.push(left(view, subject, "subscriptions", tag, &names, drop.join("; ")));
        }
        for (tag, names) in by_operation(db.event_triggers.iter()) {
            let drop: Vec<String> =
                names.iter().map(|name| format!("DROP EVENT TRIGGER \"{name}\"")).collect();
            let subject = format!("database \"{}\"", db.name);
            problems.push(left(view, subject, "event triggers", tag, &names, drop.join("; ")));
        }
    }
    Some(problems)
}

fn subject(node: &OldView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

/// Groups names that pgleap gave by the prefix of their operation. Names from which no operation can be told
/// are grouped under pgleap's own prefix.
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
    Problem::error(subject, format!("{what} of {whose}: {}", few(names)), drop).taking(takes, WAIT)
}

/// The old node that streams from `node` by this slot.
fn user<'v, 'a>(view: &'v View<'a>, node: &OldView<'a>, slot: &str) -> Option<&'v OldView<'a>> {
    let streams = |other: &&OldView<'_>| {
        other.spec != node.spec
            && other
                .server()
                .is_some_and(|server| server.in_recovery && setting(server, "primary_slot_name") == slot)
    };
    view.old.iter().find(streams)
}

/// Reports a leftover slot that a replica uses. The cure copies the slot, and the copy keeps the same WAL.
/// The replica takes the new slot with a reload: it misses nothing and keeps serving.
fn in_use(node: &OldView<'_>, replica: &OldView<'_>, slot: &str) -> Problem {
    let taken =
        |name: &str| node.server().is_some_and(|server| server.slots.iter().any(|slot| slot.name == name));
    let plain = slot_of_node(&replica.spec.name);
    let mut free = (2..).map(|n| format!("{plain}_{n}"));
    let plain = if taken(&plain) { free.find(|name| !taken(name)).unwrap_or_default() } else { plain };
    let (leader, name) = (&node.spec.name, &replica.spec.name);
    let cure = format!(
        "give it a slot of its own name, in this order (the last works as soon as {name} has taken up the new one):\n\
         on {leader}: SELECT pg_copy_physical_replication_slot('{slot}', '{plain}')\n\
         on {name}: ALTER SYSTEM SET primary_slot_name = '{plain}'; SELECT pg_reload_conf()\n\
         on {leader}: SELECT pg_drop_replication_slot('{slot}')"
    );
    let message = format!("{name} streams by a replication slot of an earlier operation: {slot}");
    Problem::error(subject(node), message, cure).taking([Thing::Named(slot.to_owned())], WAIT)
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
            "node ledger-old-2 on db2: replication slots of an earlier operation: pgleap_aaaaaa_n1; on ledger-old-2: SELECT \
             pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name IN ('pgleap_aaaaaa_n1')",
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

    /// The operation may be another cluster's, stopped or half undone: as long as it is not over, it needs
    /// what it has made.
    #[test]
    fn what_a_living_operation_has_made_is_never_to_be_dropped() {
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
        let harmful = |cure: &str| cure.to_lowercase().contains("drop");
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
    fn a_replica_that_uses_one_gets_another_first() {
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
