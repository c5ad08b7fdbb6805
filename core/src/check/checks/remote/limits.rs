//! The guarantees that are weaker with a remote node.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::super::{Check, Method, Need, Problem, Verdict, View, bytes};

pub(in crate::check) const CHECK: Check = Check {
    name: "remote-limits",
    methods: Method::REMOTE,
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "The operator knows which guarantees are weaker without a host and a superuser.",
    why: "On a remote node, pgleap can use neither files nor system catalogs to protect an operation.",
    hint: "Read each finding. To accept them, start with --accept-warnings or add a waiver.",
    run,
};

/// The clusters that a limit concerns.
#[derive(Clone, Copy)]
enum When {
    Always,
    ReadReplicas,
    Before16,
    NewHosts,
    Copy,
    RemoteCopy,
    Snapshot,
}

/// The subject, what is weaker, and what to do about it.
const LIMITS: &[(&str, When, &str, &str)] = &[
    (
        "fence",
        When::Always,
        "the fence revokes CONNECT, also from the master user and monitoring; pgleap's logins and superusers can still write, and only the agent can lift it",
        "Keep applications out of the provider's administrator role, and keep the agent running.",
    ),
    (
        "fence",
        When::ReadReplicas,
        "a cluster with read replicas is fenced by triggers instead, which do not stop nextval(), changes of roles or replica mode; a large object that a client changes there is saved to a file and overwritten",
        "Make sure that readers do none of these, or omit the read replicas from the fleet file.",
    ),
    (
        "DDL",
        When::Always,
        "DDL that needs a superuser is refused at the statement, as is DDL by pgleap's login; some other statements copy their table again, and each cluster refreshes materialized views by itself",
        "Try your migrations in a rehearsal. docs/ddl-reference.md lists the statements.",
    ),
    (
        "pgleap's login",
        When::Before16,
        "before PostgreSQL 16, a role with CREATEROLE can join the login, and apply workers run the expressions of indexes and constraints as the login",
        "Unless you trust these roles and the owners of tables, restrict them until the operation ends.",
    ),
    (
        "replication password",
        When::Always,
        "the subscriptions of a remote node contain the replication password, and do not verify the publisher's certificate",
        "Use a private network, and change the password after the operation.",
    ),
    (
        "roles",
        When::Always,
        "a password that changes on a remote primary is not replicated, nor are attributes and settings that the login may not set",
        "Change such passwords in role_passwords too. A switchover tests them.",
    ),
    (
        "schema",
        When::Copy,
        "types and tables get new OIDs, tablespaces are not copied, and transaction IDs can go backwards",
        "A switchover needs \"--accept types\" for types of your own. Restart the clients that cache their OIDs after it.",
    ),
    (
        "configuration",
        When::Always,
        "a switchover compares neither parameters nor authentication rules, and cannot test the poolers' logins on a remote node",
        "Compare them yourself, and log in as each application after a rehearsed switchover.",
    ),
    (
        "configuration",
        When::NewHosts,
        "the new cluster starts with a self-signed certificate, and admits every role by password over TLS",
        "Replace the certificate and pg_hba.conf, under Patroni in its configuration.",
    ),
    (
        "new tables",
        When::Always,
        "a new table or partition is empty on a remote subscriber until the agent has copied it; reads and switchovers wait for that",
        "Keep the agent running.",
    ),
    (
        "copy",
        When::RemoteCopy,
        "PostgreSQL copies each table in one process, with its indexes in place and without a rate limit; an interrupted table starts again",
        "Choose the load with max_sync_workers_per_subscription on the new instance.",
    ),
    (
        "snapshot",
        When::Snapshot,
        "the calls to the provider are tested only against a simulation of its API",
        "Run \"pgleap rehearse\" first, and look at the new instance before a switchover.",
    ),
    (
        "retained WAL",
        When::Snapshot,
        "nothing reads the slots until the provider has taken, restored and upgraded the snapshot, which can take hours",
        "Make wal_budget and the free storage last that long. The check \"forecast\" shows the present write rate.",
    ),
    (
        "storage",
        When::Snapshot,
        "a restored RDS instance loads each block when it is first read, so it is slow until then",
        "Before a switchover, read the tables and indexes that matter, for example with pg_prewarm.",
    ),
    (
        "unlogged tables",
        When::Snapshot,
        "a restore is a crash recovery, so unlogged tables are empty after it",
        "The check \"unlogged-tables\" says whether a switchover copies them.",
    ),
    (
        "collations",
        When::Snapshot,
        "if the new instance reports other versions of collations, their indexes are rebuilt before replication starts",
        "Let the WAL budget allow for that. A rehearsal shows whether it happens.",
    ),
    (
        "failover",
        When::Always,
        "after a failover behind an endpoint, all tables are compared; a lost slot blocks the switchover, and a restored snapshot of the subscriber can consume the slots",
        "Avoid failovers during the operation, and restore snapshots only where they cannot reach the publisher.",
    ),
    (
        "other tools",
        When::Always,
        "logical slots, subscriptions and job schedulers do not move with the writes, and large objects are read completely in the pause",
        "Move them yourself at the switchover.",
    ),
    (
        "features",
        When::Always,
        "a remote node has no streams, prefetching, prewarming, \"ddl run\" or \"retry --carry\", and only its provider's log says why an apply worker fails",
        "Make sure that you can read that log.",
    ),
];

fn run(view: &View<'_>) -> Verdict {
    let summary = Problem::warning(
        format!("cluster {}", view.cluster.name),
        "some guarantees are weaker on remote nodes, which are tested only against a simulated provider",
        "Read the notes of this check and docs/managed.md, and run \"pgleap rehearse\" first.",
    );
    let (old, new) = (&view.cluster.old, &view.cluster.new);
    let limits = LIMITS.iter().filter(|(_, when, ..)| match when {
        When::Always => true,
        When::ReadReplicas => old.nodes.len() > 1 || new.is_remote() && new.nodes.len() > 1,
        When::Before16 => !PgVersion(old.version).has(Feature::ApplyAsOwner),
        When::Copy => view.cluster.copy.is_some(),
        When::RemoteCopy => view.cluster.copy.is_some() && new.is_remote(),
        When::Snapshot => view.cluster.snapshot.is_some(),
        When::NewHosts => !new.is_remote(),
    });
    let notes = limits.map(|&(subject, _, message, hint)| Problem::note(subject, message, hint));
    let budget = Problem::note(
        "retained WAL",
        format!(
            "the free disk space cannot be seen, so the agent drops the slots before they retain {}",
            bytes(view.cluster.guard.budget())
        ),
        "Keep that much storage free, or change wal_budget in [cluster.guard]. Set max_slot_wal_keep_size above it, in case the agent is down.",
    );
    Some([summary, budget].into_iter().chain(notes).collect())
}
