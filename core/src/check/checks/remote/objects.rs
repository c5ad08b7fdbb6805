//! Objects that only a superuser could replicate completely.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::agent::remote_obstacle::Kind;
use pgleap_proto::side::Side;

use super::super::{Check, Method, Need, Problem, Verdict, View, few};
use super::Primary;

pub(in crate::check) const CHECK: Check = Check {
    name: "remote-objects",
    methods: Method::REMOTE,
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "The databases have no object whose replication needs a superuser.",
    why: "On a remote node, rows are read and applied with the privileges of pgleap's login and of the tables' owners.",
    hint: "Change the objects as each finding says.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let old = Primary::of(view, Side::Old)?;
    let copies_as_owner = PgVersion(view.cluster.new.version).has(Feature::ApplyAsOwner);
    // With other targets, table synchronization workers only resynchronize.
    let workers_copy_all =
        view.cluster.method() != Method::Snapshot && Primary::of(view, Side::New).is_some();
    let mut problems = Vec::new();
    for found in &old.remote.obstacles {
        let database = old.server.databases.iter().find(|database| database.name == found.database)?;
        let (what, hint) = describe(found.kind(), view.cluster.method());
        let problem = match found.kind() {
            Kind::ExtensionTables
            | Kind::PartitionedReferences
            | Kind::VolatileViews
            | Kind::UserMappings => Problem::warning,
            Kind::OwnersWithoutUsage if !copies_as_owner => continue,
            Kind::OwnersWithoutUsage if !workers_copy_all => Problem::warning,
            _ => Problem::error,
        };
        let message = format!("{what}: {}", few(&found.names));
        problems.push(
            problem(format!("database \"{}\"", database.name), message, hint).listing(database, &found.names),
        );
    }
    Some(problems)
}

fn describe(kind: Kind, method: Method) -> (&'static str, &'static str) {
    match kind {
        Kind::ExtensionTables if method == Method::Snapshot => (
            "tables of extensions belong to the provider; the snapshot has their rows, but changes are not replicated",
            "Do not change them during the operation, or change them on both clusters.",
        ),
        Kind::UserMappings if method == Method::Snapshot => (
            "foreign servers have user mappings; the snapshot has them, but their options cannot be compared",
            "Do not change them during the operation, or change them on both clusters.",
        ),
        Kind::ProviderRelations => (
            "relations belong to a superuser or to the provider",
            "Give them an ordinary owner, or drop them.",
        ),
        Kind::ExtensionTables => (
            "tables of extensions belong to the provider, and are not replicated",
            "Copy the rows that you have added to them yourself.",
        ),
        Kind::RevokedPrivileges => (
            "privileges are missing for these tables",
            "Grant SELECT and INSERT on each to its owner, and USAGE on its schema to pgleap's login.",
        ),
        Kind::OwnersWithoutUsage => (
            "a subscription cannot copy tables whose owner lacks USAGE on their schema",
            "Grant USAGE on each table's schema to the table's owner.",
        ),
        Kind::ForcedRowSecurity => (
            "tables force row-level security on their owner",
            "Use ALTER TABLE ... NO FORCE ROW LEVEL SECURITY until the operation ends.",
        ),
        Kind::ReplicaTriggers => (
            "tables have ALWAYS or REPLICA triggers, which pgleap cannot mute on a remote node",
            "Use ALTER TABLE ... ENABLE TRIGGER until the operation ends.",
        ),
        Kind::PartitionedReferences => (
            "TRUNCATE cannot be replicated for tables that a partitioned table references",
            "Do not truncate them until the operation ends.",
        ),
        Kind::VolatileViews => (
            "REFRESH will be refused for materialized views with volatile functions",
            "Do not refresh them until the operation ends, or declare the functions STABLE if they are.",
        ),
        Kind::UserMappings => (
            "foreign servers have user mappings, whose passwords cannot be read",
            "Create the mappings on the new cluster yourself.",
        ),
        Kind::Unspecified => ("objects of an unknown kind cannot be replicated", "Report this as a bug."),
    }
}
