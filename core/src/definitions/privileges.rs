//! Whether a difference lets a role do more on the subscriber than on the publisher.

use super::{Key, Parts};

/// Role attributes that allow something.
const POWERS: [&str; 6] = ["LOGIN", "SUPERUSER", "CREATEDB", "CREATEROLE", "REPLICATION", "BYPASSRLS"];

/// Whether the subscriber is more permissive in one property that differs.
pub(super) fn is_more_permissive(kind: &str, key: Key, subscriber: &Parts, publisher: &Parts) -> bool {
    let (subject, aspect) = key;
    let (here, there) = (subscriber.text(key), publisher.text(key));
    let only_here = |word: &str| mentions(here, word) && !mentions(there, word);
    let only_there = |word: &str| mentions(there, word) && !mentions(here, word);
    let is_routine = matches!(kind, "function" | "procedure" | "aggregate");
    match aspect {
        _ if subscriber.is_empty() => false,
        // PUBLIC has these by default.
        "grants" if publisher.is_empty() && (is_routine || kind == "database") => false,
        "grants" => {
            let held = privileges(there);
            let is_held = |one: &str| {
                held.iter().any(|held| *held == one || held.strip_suffix(" WITH GRANT OPTION") == Some(one))
            };
            privileges(here).into_iter().any(|one| !one.starts_with("MAINTAIN") && !is_held(one))
        }
        "attributes" => POWERS.into_iter().any(only_here) || only_there("NOINHERIT"),
        "membership" | "inherit" | "set" => {
            match (membership(subscriber, subject), membership(publisher, subject)) {
                (Some(here), Some(there)) => here.into_iter().zip(there).any(|(here, there)| here && !there),
                (here, _) => here.is_some(),
            }
        }
        "definition" if is_routine => here.is_some_and(|text| text.contains("SECURITY DEFINER")),
        "definition" if kind == "user mapping" => true,
        _ if publisher.is_empty() => false,
        "owner" => true,
        // Timestamps are printed in ISO format and UTC.
        "valid until" => there.is_some() && (here.is_none() || here > there),
        "row security" => only_there("ENABLE") || only_there("FORCE"),
        "options" => only_there("security_barrier") || only_there("security_invoker"),
        "definition" if subject.starts_with("policy ") => {
            mentions(here, "PERMISSIVE") || mentions(there, "RESTRICTIVE")
        }
        _ => false,
    }
}

/// Whether both clusters have this membership, so that only its options can differ.
pub(super) fn is_membership_on_both(subject: &str, one: &Parts, other: &Parts) -> bool {
    membership(one, subject).is_some() && membership(other, subject).is_some()
}

/// Whether only the new cluster has this membership, and it gives no more than CREATEROLE does before
/// PostgreSQL 16. From 16 on, such a membership is granted to the creator of each role.
pub(super) fn is_implied_by_createrole(subject: &str, old: &Parts, new: &Parts) -> bool {
    matches!((membership(old, subject), membership(new, subject)), (None, Some([_, false, false])))
        && mentions(old.text(("", "attributes")), "CREATEROLE")
}

/// The effect of a membership: ADMIN, INHERIT and SET. None: the role is no member.
fn membership(role: &Parts, subject: &str) -> Option<[bool; 3]> {
    let admin = !role.text((subject, "membership"))?.is_empty();
    let inherit = match role.text((subject, "inherit")) {
        Some(option) => option == "INHERIT TRUE",
        None => !mentions(role.text(("", "attributes")), "NOINHERIT"),
    };
    Some([admin, inherit, role.get((subject, "set")).is_none()])
}

fn privileges(text: Option<&str>) -> Vec<&str> {
    text.iter().flat_map(|text| text.trim_start_matches("GRANT ").split(", ")).collect()
}

fn mentions(text: Option<&str>, word: &str) -> bool {
    text.is_some_and(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_').any(|one| one == word))
}
