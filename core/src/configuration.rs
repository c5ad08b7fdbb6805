//! Compares the configuration of the two primaries. Each function takes that of the old one first, and returns one line
//! for each difference.

use std::collections::BTreeSet;

use pgleap_proto::agent::ConfigurationItem as Item;

/// Limits that may be higher on the new cluster.
const LIMITS: [&str; 3] = ["max_connections", "max_locks_per_transaction", "max_prepared_transactions"];

/// Patroni's defaults, except those that are `false`.
const PATRONI_DEFAULTS: [(&str, &str); 8] = [
    ("ttl", "30"),
    ("loop_wait", "10"),
    ("retry_timeout", "10"),
    ("maximum_lag_on_failover", "1048576"),
    ("primary_start_timeout", "300"),
    ("master_start_timeout", "300"),
    ("synchronous_node_count", "1"),
    ("postgresql.use_slots", "true"),
];

/// The rules of `pg_hba.conf` and `pg_ident.conf`.
pub fn authentication(old: &[Item], new: &[Item]) -> Vec<String> {
    let mut lines = Vec::new();
    for (side, own, other) in [("old", old, new), ("new", new, old)] {
        let other = BTreeSet::from_iter(other.iter().map(|rule| &rule.digests));
        let only = own.iter().filter(|rule| !other.contains(&rule.digests));
        lines.extend(only.map(|rule| format!("{} of the {side} primary only: {}", rule.name, rule.shown)));
    }
    // The first matching rule counts.
    if lines.is_empty() && old != new {
        lines.push("the rules are in another order, or repeated".to_owned());
    }
    lines
}

/// The settings that a file has on either primary. A default that a major version has changed is no difference.
pub fn settings(old: &[Item], new: &[Item]) -> Vec<String> {
    // The second digest is that of the text in a file. A value from one primary's command line does not excuse a
    // difference from the other's file.
    let is_compared = |both: [Option<&Item>; 2]| {
        let in_files = Vec::from_iter(both.into_iter().flatten().filter(|item| item.digests.len() > 1));
        !in_files.is_empty() && in_files.iter().all(|item| !item.may_differ)
    };
    differences(old, new, |name, both| match both {
        _ if !is_compared(both) => false,
        [Some(old), Some(new)] => {
            !LIMITS.contains(&name) || new.shown.parse::<u64>().ok() < old.shown.parse().ok()
        }
        // Only one of the major versions knows an unqualified name.
        _ => name.contains('.'),
    })
}

/// Like [`settings`], but with the differences that are expected.
pub fn changed_settings(old: &[Item], new: &[Item]) -> Vec<String> {
    differences(old, new, |_, _| true)
}

/// Patroni's dynamic configuration. The fleet file may make the new cluster synchronous.
pub fn patroni(old: &[Item], new: &[Item]) -> Vec<String> {
    let is_synchronous = old.iter().any(|item| item.name == "synchronous_mode" && item.shown != "false");
    differences(old, new, |name, both| {
        let default =
            PATRONI_DEFAULTS.iter().find(|(key, _)| *key == name).map_or("false", |(_, value)| value);
        both.iter().flatten().any(|item| item.shown != default)
            && (is_synchronous || !name.starts_with("synchronous_"))
    })
}

fn differences(
    old: &[Item],
    new: &[Item],
    matters: impl Fn(&str, [Option<&Item>; 2]) -> bool,
) -> Vec<String> {
    let difference = |name: &String| {
        let both = [old, new].map(|items| items.iter().find(|item| item.name == *name));
        let is_same = matches!(both, [Some(old), Some(new)] if old.digests.iter().zip(&new.digests).any(|(a, b)| a == b));
        let [old, new] =
            both.map(|item| item.map_or("not set".to_owned(), |item| format!("\"{}\"", item.shown)));
        (!is_same && matters(name, both))
            .then(|| format!("{name}: {old} on the old cluster, {new} on the new one"))
    };
    let set = old.iter().chain(new).filter(|item| !item.is_default);
    BTreeSet::from_iter(set.map(|item| &item.name)).into_iter().filter_map(difference).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `name=value` is set in a file, `name!value` on the command line, and `name:value` is a default.
    fn items(text: &str) -> Vec<Item> {
        let item = |word: &str| {
            let (name, value) = word.split_once(['=', '!', ':']).unwrap();
            Item {
                name: name.into(),
                shown: value.into(),
                digests: vec![value.into(); if word.contains('=') { 2 } else { 1 }],
                is_default: word.contains(':'),
                may_differ: name == "port" || word.contains('!'),
            }
        };
        text.split(' ').map(item).collect()
    }

    fn names(lines: &[String]) -> Vec<&str> {
        lines.iter().map(|line| line.split_once(':').unwrap().0).collect()
    }

    #[test]
    fn settings_differ_only_by_what_the_files_say() {
        let old = items(
            "work_mem=16MB jit:on changed:1 same=1 removed=1 app.key=1 port=1 max_connections=100 max_locks_per_transaction=128",
        );
        let new = items(
            "work_mem:4MB jit=off changed:2 same:1 added=1 port=2 max_connections=200 max_locks_per_transaction=64",
        );
        assert_eq!(names(&settings(&old, &new)), ["app.key", "jit", "max_locks_per_transaction", "work_mem"]);
        assert_eq!(
            names(&changed_settings(&old, &new)).join(" "),
            "added app.key jit max_connections max_locks_per_transaction port removed work_mem"
        );
    }

    #[test]
    fn command_line_is_reported_and_blocks_only_against_a_file() {
        let old = items("jit!off log_directory=/logs logging_collector:off");
        let new = items("jit:on log_directory!log logging_collector!on");
        assert_eq!(names(&settings(&old, &new)), ["log_directory"]);
        assert_eq!(names(&changed_settings(&old, &new)), ["jit", "log_directory", "logging_collector"]);
    }

    #[test]
    fn lost_synchronous_mode_differs_and_a_written_default_does_not() {
        let (safe, plain) =
            (items("synchronous_mode=true ttl=30 slots.a.type=physical"), items("pause=false"));
        assert_eq!(names(&patroni(&safe, &plain)), ["slots.a.type", "synchronous_mode"]);
        assert_eq!(names(&patroni(&plain, &safe)), ["slots.a.type"]);
    }

    #[test]
    fn order_of_rules_matters() {
        let rules = items("f=reject f=trust");
        assert!(authentication(&rules, &rules).is_empty());
        assert_eq!(authentication(&rules, &items("f=trust f=reject")).len(), 1);
        assert_eq!(authentication(&rules, &items("f=trust")), ["f of the old primary only: reject"]);
    }
}
