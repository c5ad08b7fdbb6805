//! One check per file.

use pgleap_common::units::bytes;
use pgleap_proto::agent::{Complaint, DatabaseFacts, DirectoryFacts, NodeFacts, ServerFacts};

use super::evaluate::{Check, Need, Problem, Verdict, few};
use super::facts::{NewView, View, replicated};
use crate::fleet::Method;

mod adoption;
mod agents;
mod application_names;
mod apply_privileges;
mod archiving;
mod attribute_options;
mod authentication;
mod binaries;
mod borrowing;
pub(crate) mod certificates;
mod checksums;
mod cluster_managers;
mod collations;
mod column_types;
mod connections;
mod constraints;
mod conversion;
mod copy_forecast;
mod databases;
mod dependents;
mod direct_clients;
mod directories;
mod disk_space;
mod event_triggers;
mod extensions;
mod failover_slots;
mod fence;
mod file_systems;
mod files;
mod forecast;
mod generated_columns;
mod install_user;
mod key_ranges;
mod large_objects;
mod latest_minor;
mod leftovers;
mod locale;
mod long_transactions;
mod materialized_views;
mod minor_faults;
mod old_major;
mod other_replication;
mod patroni;
mod patroni_members;
mod patroni_mode;
mod patroni_new;
mod patroni_rules;
mod patroni_seed;
mod patroni_sessions;
mod pending_restart;
mod pg_upgrade;
mod pglogical;
mod pooler_logins;
mod poolers;
mod ports;
mod preload_libraries;
mod prepared_transactions;
mod reach;
mod reindex;
mod release_sets;
mod remote;
mod replica_identity;
mod replica_lag;
mod replica_triggers;
mod restrictions;
mod role_administration;
mod roles;
mod row_security;
mod schedulers;
mod search_path;
mod senders;
mod sequences;
mod shared_hosts;
mod slots;
mod snapshot;
mod standby_minor;
mod statements;
mod subscriptions;
mod synchronous;
mod tablespaces;
mod throughput;
mod unlogged_references;
mod unlogged_tables;
mod untested_major;
mod versions;
mod wal_level;
mod wal_retention;
mod way_back;

pub use archiving::archives_nothing;
pub use files::needed as files_needed;
pub use minor_faults::can_lose_changes;
pub use reindex::changes_characters;

/// Every check, in the order in which users want to read them. A problem that makes other checks meaningless
/// comes first.
pub static TABLE: &[Check] = &[
    agents::CHECK,
    roles::CHECK,
    snapshot::CHECK,
    remote::access::CHECK,
    remote::privileges::CHECK,
    remote::roles::CHECK,
    remote::objects::CHECK,
    remote::target::CHECK,
    remote::provider_objects::CHECK,
    remote::limits::CHECK,
    cluster_managers::CHECK,
    patroni::CHECK,
    patroni_members::CHECK,
    patroni_rules::CHECK,
    patroni_sessions::CHECK,
    patroni_mode::CHECK,
    patroni_seed::CHECK,
    patroni_new::CHECK,
    borrowing::CHECK,
    shared_hosts::CHECK,
    versions::CHECK,
    untested_major::CHECK,
    old_major::CHECK,
    pglogical::CHECK,
    binaries::CHECK,
    release_sets::CHECK,
    standby_minor::CHECK,
    minor_faults::CHECK,
    reindex::CHECK,
    attribute_options::CHECK,
    latest_minor::CHECK,
    install_user::CHECK,
    directories::CHECK,
    adoption::CHECK,
    file_systems::CHECK,
    tablespaces::CHECK,
    disk_space::CHECK,
    ports::CHECK,
    reach::CHECK,
    certificates::CHECK,
    files::CHECK,
    fence::CHECK,
    authentication::CHECK,
    wal_level::CHECK,
    slots::CHECK,
    failover_slots::CHECK,
    senders::CHECK,
    connections::CHECK,
    throughput::CHECK,
    way_back::CHECK,
    wal_retention::CHECK,
    synchronous::CHECK,
    application_names::CHECK,
    replica_lag::CHECK,
    pending_restart::CHECK,
    poolers::CHECK,
    pooler_logins::CHECK,
    direct_clients::CHECK,
    archiving::CHECK,
    databases::CHECK,
    leftovers::CHECK,
    replica_identity::CHECK,
    generated_columns::CHECK,
    row_security::CHECK,
    search_path::CHECK,
    constraints::CHECK,
    statements::CHECK,
    role_administration::CHECK,
    prepared_transactions::CHECK,
    long_transactions::CHECK,
    subscriptions::CHECK,
    other_replication::CHECK,
    dependents::CHECK,
    restrictions::CHECK,
    column_types::CHECK,
    pg_upgrade::CHECK,
    unlogged_tables::CHECK,
    unlogged_references::CHECK,
    large_objects::CHECK,
    materialized_views::CHECK,
    sequences::CHECK,
    key_ranges::CHECK,
    replica_triggers::CHECK,
    apply_privileges::CHECK,
    event_triggers::CHECK,
    extensions::CHECK,
    preload_libraries::CHECK,
    schedulers::CHECK,
    checksums::CHECK,
    locale::CHECK,
    collations::CHECK,
    conversion::CHECK,
    copy_forecast::CHECK,
    forecast::CHECK,
];

/// The value of a server's setting. Empty if the server does not have it.
fn setting<'s>(server: &'s ServerFacts, name: &str) -> &'s str {
    server.settings.get(name).map(String::as_str).unwrap_or_default()
}

/// A numeric setting of a server.
fn number(server: &ServerFacts, name: &str) -> Option<i64> {
    setting(server, name).parse().ok()
}

/// The databases of the old primary that will be replicated. None: there is no primary.
fn databases<'a>(view: &View<'a>) -> Option<Vec<&'a DatabaseFacts>> {
    Some(replicated(view.leader_server()?).collect())
}

/// What the agent's query with this name has found in a database.
fn answer<'d>(database: &'d DatabaseFacts, question: &str) -> &'d [String] {
    database.refusals.iter().find(|found| found.question == question).map_or(&[], |found| &found.items)
}

/// The same for a query about the whole server, which runs in one of its databases.
fn server_answer<'s>(server: &'s ServerFacts, question: &str) -> Vec<&'s String> {
    server.databases.iter().flat_map(|database| answer(database, question)).collect()
}

/// One problem for each database in which `names` finds something.
fn in_databases(
    view: &View<'_>,
    names: impl Fn(&DatabaseFacts) -> &[String],
    problem: impl Fn(String, &[String]) -> Problem,
) -> Verdict {
    let databases = databases(view)?;
    let found = databases.into_iter().map(|db| (db, names(db))).filter(|(_, names)| !names.is_empty());
    let problem = |(db, names): (&DatabaseFacts, &[String])| {
        problem(format!("database \"{}\"", db.name), names).listing(db, names)
    };
    Some(found.map(problem).collect())
}

/// One problem for each database that has more than `most` of something.
fn counted_in_databases(
    view: &View<'_>,
    most: u64,
    count: impl Fn(&DatabaseFacts) -> u64,
    problem: impl Fn(String, u64) -> Problem,
) -> Verdict {
    let databases = databases(view)?;
    let found = databases.into_iter().map(|db| (db, count(db))).filter(|(_, count)| *count > most);
    Some(found.map(|(db, count)| problem(format!("database \"{}\"", db.name), count)).collect())
}

/// The verdict of a check about Patroni for a cluster without Patroni: no problems, as soon as any agent has
/// answered.
fn without_patroni(view: &View<'_>) -> Verdict {
    view.old.iter().any(|node| node.facts.is_some()).then(Vec::new)
}

/// An error that an agent found in Patroni's configuration.
fn patroni_problem(subject: String, complaint: &Complaint) -> Problem {
    let problem = Problem::error(subject, &complaint.what, &complaint.cure);
    let code = complaint.diagnostic.as_ref().and_then(pgleap_proto::Diagnostic::code);
    match code {
        Some(code) => problem.with_code(code),
        None => problem,
    }
}

/// What pgleap fills a directory with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fills {
    Seed,
    New,
    Tablespace,
}

/// The fleet file's name for the directory of a seed.
fn seed_key(view: &View<'_>) -> &'static str {
    if !view.cluster.has_separate_seed() { "data_dir" } else { "seed_dir" }
}

/// The seed and the new node itself, each with the fleet file's name for its directory of programs. A move
/// has only one of them.
fn installations<'a>(view: &View<'a>, node: &NewView<'a>) -> Vec<(&'a NodeFacts, &'static str)> {
    let seed = node.seed.filter(|_| view.cluster.has_separate_seed()).map(|facts| (facts, "old_bin_dir"));
    seed.into_iter().chain(node.node.map(|facts| (facts, "bin_dir"))).collect()
}

/// The directories that pgleap will fill on new hosts, each with the node's name and its purpose. The
/// directory of a seed may already hold a standby, which pgleap adopts.
fn new_directories<'a>(view: &View<'a>) -> Vec<(&'a str, Fills, &'a DirectoryFacts)> {
    let mut found = Vec::new();
    for node in view.new.iter().chain(&view.later) {
        let name = node.spec.name.as_str();
        let directory = |facts: Option<&'a NodeFacts>| facts.and_then(|facts| facts.data_dir.as_ref());
        let first = if view.cluster.method() == Method::Copy { Fills::New } else { Fills::Seed };
        found.extend(directory(node.seed).map(|d| (name, first, d)));
        let itself = directory(node.node).filter(|_| view.cluster.has_separate_seed());
        found.extend(itself.map(|d| (name, Fills::New, d)));
        let tablespaces = node.seed.into_iter().flat_map(|facts| &facts.tablespace_dirs);
        found.extend(tablespaces.map(|d| (name, Fills::Tablespace, d)));
    }
    found
}
