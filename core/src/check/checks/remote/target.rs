//! A remote new cluster is empty, and can take the place of the old one.

use std::collections::BTreeSet;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::ident;
use pgleap_proto::agent::ServerFacts;
use pgleap_proto::side::Side;

use super::super::{Check, Method, Need, Problem, Verdict, View, databases, few, number, setting};
use super::{CONNECTION_HINT, Primary, TABLE_COPIES};
use crate::check::NewView;
use crate::check::evaluate::parameter_hint;
use crate::check::owners::Thing;

pub(in crate::check) const CHECK: Check = Check {
    name: "remote-target",
    methods: &[Method::Copy],
    needs: &[Need::Agents, Need::RemoteNew],
    verifies: "The remote new cluster is another, empty server with the declared version, and has the required parameters and extensions.",
    why: "pgleap creates the databases there and drops them on cancel. It can change neither parameters nor installed extensions.",
    hint: "Create an empty instance, and set its parameters at the provider.",
    run,
};

/// Settings that change the results of applications' statements, and that the agent's session leaves as they are.
const VISIBLE_SETTINGS: [&str; 7] = [
    "TimeZone",
    "DateStyle",
    "IntervalStyle",
    "bytea_output",
    "default_text_search_config",
    "lc_monetary",
    "lc_numeric",
];

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::from_iter(view.new.iter().filter_map(|node| {
        let (message, hint) = mismatch(view, node)?;
        Some(Problem::error(format!("node {}", node.spec.name), message, hint))
    }));
    if !problems.is_empty() {
        return Some(problems);
    }
    let (old, new) = (view.leader_server()?, Primary::of(view, Side::New)?);
    if !new.remote.contents.is_empty() {
        let message = format!("the server is not empty: it has {}", few(&new.remote.contents));
        let server = Thing::Server { host: new.node.address.clone(), port: view.new.first()?.spec.port };
        let hint = "Use an empty instance, or drop these objects if nothing needs them.";
        problems
            .push(Problem::error(new.subject(), message, hint).removing([server], "Use an empty instance."));
    }
    let used =
        old.databases.iter().flat_map(|database| &database.extensions).map(|extension| &extension.name);
    let missing =
        Vec::from_iter(BTreeSet::from_iter(used.filter(|name| !new.remote.extensions.contains(name))));
    if !missing.is_empty() {
        problems.push(Problem::error(
            new.subject(),
            format!("extensions of the old cluster are not available: {}", few(&missing)),
            "Allow them at the provider (on RDS: rds.allowed_extensions), choose a version that has them, or drop them.",
        ));
    }
    problems.extend(parameters(view, &new)?);
    problems.extend(reader(view));
    for name in VISIBLE_SETTINGS {
        let (before, after) = (setting(old, name), setting(new.server, name));
        problems.extend((before != after).then(|| {
            let message = format!("{name} is \"{after}\", but \"{before}\" on the old cluster");
            Problem::warning(new.subject(), message, "Give both instances the same value at the provider.")
        }));
    }
    Some(problems)
}

/// How the server differs from the node in the fleet file.
fn mismatch(view: &View<'_>, node: &NewView<'_>) -> Option<(String, &'static str)> {
    let Some(server) = node.remote_server() else {
        return Some((node.node?.connect_error.clone(), CONNECTION_HINT));
    };
    let (first, major, declared) = (view.new.first()?, server.version_num / 10_000, view.cluster.new.version);
    // Providers create instances from an image, so two of them can have the same system identifier.
    let start = node.node?.remote.as_ref().map(|remote| &remote.start_time);
    let is_old = Primary::of(view, Side::Old).is_some_and(|old| {
        old.server.system_identifier == server.system_identifier && start == Some(&old.remote.start_time)
    });
    let order = "List the primary first, and then its read replicas.";
    if is_old {
        Some((
            "the connection string leads to the old primary".to_owned(),
            "Create another instance for the new cluster.",
        ))
    } else if major != declared {
        Some((
            format!("the node runs PostgreSQL {major}, but cluster.new.version is {declared}"),
            "Correct the fleet file.",
        ))
    } else if node.spec == first.spec {
        server.in_recovery.then(|| ("the first new node is in recovery".to_owned(), order))
    } else {
        let is_replica =
            server.in_recovery && server.system_identifier == first.remote_server()?.system_identifier;
        (!is_replica).then(|| (format!("the node is not a standby of {}", first.spec.name), order))
    }
}

/// The new server reads the tables as the replication login, with that role's settings.
fn reader(view: &View<'_>) -> Option<Problem> {
    let (old, role) = (&view.cluster.old, ident(&view.cluster.old.replication.user));
    let (message, more) = if old.replication.user != old.superuser {
        (
            "the tables are copied as this role, whose privileges and settings are not checked",
            "It needs SELECT on every table, without row-level security. ",
        )
    } else if number(view.leader_server()?, "statement_timeout")? > 0 {
        ("statement_timeout would interrupt the copy of a large table", "")
    } else {
        return None;
    };
    let hint = format!("{more}Run on the old primary: ALTER ROLE {role} SET statement_timeout = 0;");
    Some(Problem::warning(format!("role {role}"), message, hint))
}

/// What a remote new primary needs for both directions of replication, in addition to what `server` uses.
pub(in crate::check) fn minimums(view: &View<'_>, server: &ServerFacts) -> Option<[(&'static str, i64); 6]> {
    let count = databases(view)?.len() as i64;
    Some([
        ("max_replication_slots", server.slots.len() as i64 + super::slots(view)?),
        ("max_active_replication_origins", i64::from(server.replication_origins) + count + TABLE_COPIES),
        ("max_wal_senders", i64::from(server.senders) + count + TABLE_COPIES),
        ("max_logical_replication_workers", count + 1),
        ("max_sync_workers_per_subscription", 1),
        ("max_worker_processes", count + 2),
    ])
}

fn parameters(view: &View<'_>, new: &Primary<'_>) -> Verdict {
    let server = new.server;
    let low = minimums(view, server)?
        .into_iter()
        .filter(|(name, least)| number(server, name).is_some_and(|value| value < *least));
    let level = setting(server, "wal_level");
    let decodes =
        level == "logical" || level == "replica" && PgVersion(new.node.major).has(Feature::DynamicWalLevel);
    let all = (!decodes).then(|| ("wal_level", "logical".to_owned())).into_iter();
    let all = all.chain(low.map(|(name, least)| (name, least.to_string())));
    Some(Vec::from_iter(all.map(|(name, value)| {
        let message = format!("{name} is {}, but replication requires {value}", setting(server, name));
        Problem::error(new.subject(), message, parameter_hint(name, &value))
    })))
}
