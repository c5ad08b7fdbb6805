//! The steps of the upgrade phase on real PostgreSQL 15 and 18: run, repeated, interrupted, undone and
//! refused.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests")]

mod actions;
#[path = "../fake/certificates.rs"]
mod certificates;
mod kill;
mod moves;
mod refuse;
#[path = "../support/mod.rs"]
mod support;
mod world;

use std::path::Path;

use pgleap_agent::step;
use pgleap_host::pg::ctl::StopMode;
use pgleap_host::pg::marker::{self, Marker};
use pgleap_host::pg::{auto_conf, control};
use pgleap_postgres::{collations, sql};
use pgleap_proto::agent::step_event;
use pgleap_proto::node::{Node, TablespaceMap};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{
    Action, Analyze, CloneNode, CollationVersion, DatabaseCollations, Moved, Output, RefreshCollations,
    StartLeader, StartReplica, UpdateExtensions,
};
use pgleap_system::error::Code;

use actions::{
    check, init, rehearse, rehearsed_once, start_leader, stop_leader, stop_replica, stopped, upgrade,
};
use kill::{Victims, kill_some};
use support::was_run_as_ordinary_user;
use world::{New, OPERATION, World, setting};

/// Old settings of every kind: copied, gone, renamed, an extension's, a file in the data directory.
const SETTINGS: &str = "\
work_mem = 7MB
vacuum_defer_cleanup_age = 0
force_parallel_mode = off
shared_preload_libraries = 'pg_stat_statements'
pg_stat_statements.max = 500
archive_mode = on
archive_command = 'true'
synchronous_standby_names = ''
ignore_checksum_failure = off
log_line_prefix = 'it''s %m '
";

fn rows_query() -> &'static str {
    "SELECT count(*)::text || ' ' || sum(hashtext(a || b))::text FROM public.t"
}

#[tokio::test]
async fn upgrade_phase_steps_are_idempotent_and_can_be_undone() {
    if was_run_as_ordinary_user("upgrade_phase_steps_are_idempotent_and_can_be_undone") {
        return;
    }
    let (b15, b18) = (setting("PGLEAP_PG15_BIN"), setting("PGLEAP_PG18_BIN"));
    let mut world = World::old(&b15, SETTINGS).await;
    world
        .sql(
            &world.old,
            "app",
            &[
                "CREATE EXTENSION pg_stat_statements VERSION '1.9'",
                "ALTER ROLE bob SET work_mem = '9MB'",
                r#"CREATE TABLE named (n text COLLATE "en-x-icu" PRIMARY KEY)"#,
            ],
        )
        .await;
    // One without an update to the version of PostgreSQL 18's package, and one with tables that replicate.
    let has = |library: &str| Path::new(&b18).join("../lib").join(library).exists();
    let has_jobs = has("pg_repack.so") && has("pg_partman_bgw.so");
    if has_jobs {
        let create =
            ["CREATE EXTENSION pg_repack", "CREATE SCHEMA parts", "CREATE EXTENSION pg_partman SCHEMA parts"];
        world.sql(&world.old, "app", &create).await;
    } else {
        assert!(b18.starts_with("/usr/lib"), "no pg_repack and pg_partman: run `make setup`");
        support::skip::skip("this machine's own PostgreSQL 18 has no pg_repack and pg_partman");
    }
    let old = world.old.clone();
    world.add_new("n1", &old, &b18).await;
    let upstream = world.new[0].seed.clone();
    world.add_new("n2", &upstream, &b18).await;
    let (n1, n2) = (&world.new[0], &world.new[1]);
    let state = world.config().state_dir.clone();

    world.twice("rehearse", rehearse(&world, &n1.node, &world.old)).await;
    rehearsed_once(&world, n1).await;
    assert_eq!(world.list(state.join("rehearsal")), Vec::<String>::new(), "nothing stays behind");

    world.twice("init", init(n1)).await;
    let conf = std::fs::read_to_string(Path::new(&n1.node.data_dir).join("postgresql.conf")).unwrap();
    for line in [
        "work_mem = '7MB'",
        "pg_stat_statements.max = '500'",
        "log_line_prefix = 'it''s %m '",
        "archive_mode = 'off'",
        "ignore_checksum_failure = 'off'",
        "# left out: vacuum_defer_cleanup_age",
        "max_connections = '60'",
    ] {
        assert!(conf.contains(line), "{line} in\n{conf}");
    }
    assert!(!conf.contains(&format!("\nport = '{}'", world.old.port)));

    world.twice("check", check(n1)).await;
    assert_eq!(world.list(state.join("work")), Vec::<String>::new());
    assert_eq!(world.list(state.join("s")), Vec::<String>::new());
    assert!(!world.list(&n1.node.data_dir).contains(&"pg_upgrade_output.d".to_owned()));

    world.promote().await;
    world
        .eventually(
            "n2 follows the new timeline",
            &n2.seed,
            "SELECT (received_tli = 2)::text FROM pg_stat_wal_receiver",
        )
        .await;
    let rows = world.value(&n1.seed, "app", rows_query()).await;

    let leader = stopped(world.twice("stop-n1", stop_leader(n1)).await).control.unwrap();
    let replica = stopped(world.twice("stop-n2", stop_replica(n2, leader.clone())).await);
    assert!(replica.same_checkpoint, "{replica:?}");
    assert_eq!(replica.control.unwrap().checkpoint_lsn, leader.checkpoint_lsn);

    let error = world.run("start-n1", start_leader(n1)).await.unwrap_err();
    assert!(error.is(Code::NotUpgraded), "{error}");

    world.twice("upgrade", upgrade(n1)).await;
    let spaces = world.list(world.dir.path().join("d/n1/ts"));
    assert_eq!(spaces.iter().filter(|n| n.starts_with("PG_18_")).count(), 1, "{spaces:?}");
    world.twice("start-n1", start_leader(n1)).await;
    assert_eq!(world.value(&n1.node, "app", rows_query()).await, rows);

    // A standby that was neither verified nor cloned is refused; a clone (its own ownership file) is started.
    world.sql(&n1.node, "postgres", &["SELECT pg_create_physical_replication_slot('again')"]).await;
    // What the plan has to say: from where the primary has its tablespaces.
    let map =
        TablespaceMap { from: n1.node.tablespaces[0].to.clone(), to: n2.node.tablespaces[0].to.clone() };
    let clone = Kind::CloneNode(CloneNode {
        source: None,
        neighbor: None,
        max_rate: Some(1 << 30),
        node: Some(Node { tablespaces: vec![map], ..n2.node.clone() }),
        upstream: Some(world.conninfo(&n1.node)),
        slot: "again".into(),
        system_identifier: 0,
        only_if_unverified: true,
        verified: false,
        replace: true,
        upstream_data_dir: n1.node.data_dir.clone(),
    });
    let replica = |verified| {
        let upstream = Some(world.conninfo(&n1.node));
        Kind::StartReplica(StartReplica {
            node: Some(n2.node.clone()),
            upstream,
            slot: "again".into(),
            verified,
            moved: None,
            durability: None,
        })
    };
    std::fs::create_dir(&n2.node.data_dir).unwrap();
    let relinked = Marker { operation: OPERATION.into(), step: "relink".into() };
    marker::write(Path::new(&n2.node.data_dir), &relinked).unwrap();
    let error = world.run("start-n2", replica(false)).await.unwrap_err();
    assert!(error.is(Code::DirectoryNotVerified) && error.detail.contains("relinked"), "{error}");
    world.twice("clone-n2", clone).await;
    world.twice("start-n2", replica(false)).await;
    assert_eq!(world.value(&n2.node, "app", rows_query()).await, rows);

    let extensions = Kind::UpdateExtensions(UpdateExtensions {
        node: Some(n1.node.clone()),
        databases: vec!["app".into()],
    });
    world.twice("extensions", extensions).await;
    let version = "SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'pg_stat_statements'";
    assert_ne!(world.value(&n1.node, "app", version).await, "1.9");
    if has_jobs {
        let version =
            |name| format!("SELECT extversion FROM pg_catalog.pg_extension WHERE extname = '{name}'");
        let (repack, partman) = (version("pg_repack"), version("pg_partman"));
        assert_ne!(
            world.value(&n1.node, "app", &repack).await,
            world.value(&world.old, "app", &repack).await
        );
        assert_eq!(
            world.value(&n1.node, "app", &partman).await,
            world.value(&world.old, "app", &partman).await
        );
    }

    // The two majors come with different releases of ICU.
    let collations = |old| {
        let old = vec![DatabaseCollations { database: "app".into(), collations: old }];
        Kind::RefreshCollations(RefreshCollations {
            node: Some(n1.node.clone()),
            old,
            jobs: 2,
            ..Default::default()
        })
    };
    let session = sql::connect(&world.old, "app").await.unwrap();
    let versions =
        collations::read(&session).await.unwrap().into_iter().filter(|c| c.used).map(|c| CollationVersion {
            schema: c.schema,
            name: c.name,
            provider: c.provider,
            recorded: c.recorded,
            actual: c.actual,
        });
    let versions: Vec<_> = versions.collect();
    assert_eq!(
        versions.iter().map(|c| c.name.as_str()).collect::<Vec<_>>(),
        ["en-x-icu"],
        "C.UTF-8 has no version"
    );
    let file = "SELECT pg_relation_filenode('public.named_pkey')::text";
    let before = world.value(&n1.node, "app", file).await;
    world.twice("collations", collations(versions)).await;
    assert_ne!(world.value(&n1.node, "app", file).await, before, "it was sorted by the old ICU");

    let analyze = Analyze { node: Some(n1.node.clone()), old_major: 15, jobs: 2, stage: None };
    world.twice("analyze", Kind::Analyze(analyze)).await;
    let analysed =
        "SELECT (last_analyze IS NOT NULL)::text FROM pg_catalog.pg_stat_user_tables WHERE relname = 't'";
    assert_eq!(world.value(&n1.node, "app", analysed).await, "true");

    world.undo("start-n2", replica(false)).await;
    world.undo("start-n1", start_leader(n1)).await;
    world.undo("upgrade", upgrade(n1)).await;
    world.undo("check", check(n1)).await;
    world.undo("init", init(n1)).await;
    assert!(!Path::new(&n1.node.data_dir).exists());
    assert!(world.list(world.dir.path().join("d/n1/ts")).iter().all(|name| !name.starts_with("PG_18_")));
    assert!(
        Path::new(&n1.seed.data_dir).join("global/pg_control.old").exists(),
        "the old server must not start again"
    );
}

/// Kills `pg_upgrade` as soon as it prints a line, for several lines, and runs the step again.
#[tokio::test]
async fn killed_pg_upgrade_is_undone_and_repeated() {
    if was_run_as_ordinary_user("killed_pg_upgrade_is_undone_and_repeated") {
        return;
    }
    let (b15, b18) = (setting("PGLEAP_PG15_BIN"), setting("PGLEAP_PG18_BIN"));
    let mut world = World::old(&b15, "").await;
    let old = world.old.clone();
    world.add_new("n1", &old, &b18).await;
    let n1 = &world.new[0];
    world.twice("init", init(n1)).await;
    let conf = Path::new(&n1.node.data_dir).join("postgresql.conf");
    let written = std::fs::read_to_string(&conf).unwrap() + "# a hand's work\n";
    std::fs::write(&conf, &written).unwrap();
    world.promote().await;
    let rows = world.value(&n1.seed, "app", rows_query()).await;
    world.twice("stop", stop_leader(n1)).await;
    for (round, (at, victims)) in [
        ("Checking cluster versions", Victims::Program),
        ("Creating dump of database schemas", Victims::Supervisor),
        ("Checking database connection settings", Victims::Host),
        ("Restoring database schemas", Victims::Supervisor),
        ("Linking user relation files", Victims::Program),
        ("Sync data directory", Victims::Supervisor),
        ("Checking for extension updates", Victims::Host),
    ]
    .into_iter()
    .enumerate()
    {
        if let Err(error) = act_and_kill(&world, n1, at, victims, round == 0).await {
            panic!("{at}: {error}\n{:#?}", error.evidence);
        }
        if at == "Checking database connection settings" {
            let control = control::read(&n1.seed, Path::new(&n1.seed.data_dir)).await.unwrap();
            assert_eq!(control.state, "in production", "the old server crashed while it ran");
        }
    }
    let (_, again) =
        (world.run("upgrade", upgrade(n1)).await).map_err(|e| panic!("{e}\n{:#?}", e.evidence)).unwrap();
    assert_eq!(again, Output::default());
    assert_eq!(std::fs::read_to_string(&conf).unwrap(), written, "the configuration survives");
    world.twice("start", start_leader(n1)).await;
    assert_eq!(world.value(&n1.node, "app", rows_query()).await, rows);
}

/// Begins the step, and drops it (as when the agent is killed) after killing `pg_upgrade` at that line.
async fn act_and_kill(
    world: &World,
    new: &New,
    at: &str,
    victims: Victims,
    first: bool,
) -> pgleap_system::error::Result<()> {
    let cx = world.context("upgrade");
    let step = step::of(Action { kind: Some(upgrade(new)) }).unwrap();
    let (_, mut events) = cx.report.watch();
    let killing = async {
        // A joined run repeats its lines. Only those of a new run count.
        let mut new_run = first;
        loop {
            let Some(step_event::Kind::Log(line)) = events.recv().await.unwrap().kind else { continue };
            new_run |= line.source == "pgleap" && line.line.contains("starting over");
            if new_run && line.source == "pg_upgrade" && line.line.starts_with(at) {
                break;
            }
        }
        kill_some(new, victims);
    };
    tokio::select! {
        outcome = step.act(&cx) => outcome.map(|()| panic!("done before {at}")),
        () = killing => Ok(()),
    }
}

#[tokio::test]
async fn undo_of_upgrade_restores_the_seed() {
    if was_run_as_ordinary_user("undo_of_upgrade_restores_the_seed") {
        return;
    }
    let (b15, b18) = (setting("PGLEAP_PG15_BIN"), setting("PGLEAP_PG18_BIN"));
    let mut world = World::old(&b15, "").await;
    let old = world.old.clone();
    world.add_new("n1", &old, &b18).await;
    let n1 = &world.new[0];
    world.twice("init", init(n1)).await;
    world.promote().await;
    let rows = world.value(&n1.seed, "app", rows_query()).await;
    world.twice("stop", stop_leader(n1)).await;
    world.twice("upgrade", upgrade(n1)).await;
    world.undo("upgrade", upgrade(n1)).await;
    // Done again after the undo: begins with initdb.
    assert!(!world.run("upgrade", upgrade(n1)).await.unwrap().0);
    world.undo("upgrade", upgrade(n1)).await;
    world.undo("init", init(n1)).await;
    assert_eq!(world.list(world.dir.path().join("d/n1")), ["15", "ts"]);
    world.start(&n1.seed).await;
    assert_eq!(world.value(&n1.seed, "app", rows_query()).await, rows);
}

#[tokio::test]
async fn stop_step_reports_replica_with_different_checkpoint() {
    if was_run_as_ordinary_user("stop_step_reports_replica_with_different_checkpoint") {
        return;
    }
    let (b15, b18) = (setting("PGLEAP_PG15_BIN"), setting("PGLEAP_PG18_BIN"));
    let mut world = World::old(&b15, "").await;
    let old = world.old.clone();
    world.add_new("n1", &old, &b18).await;
    let upstream = world.new[0].seed.clone();
    world.add_new("n2", &upstream, &b18).await;
    let (n1, n2) = (&world.new[0], &world.new[1]);
    world.promote().await;
    // The wrong order.
    world.stop(&n2.seed, StopMode::Fast).await;
    world.sql(&n1.seed, "app", &["INSERT INTO t VALUES (-1, 'late')"]).await;
    let leader = stopped(world.twice("stop-n1", stop_leader(n1)).await).control.unwrap();
    let replica = stopped(world.twice("stop-n2", stop_replica(n2, leader)).await);
    assert!(!replica.same_checkpoint && replica.difference.contains("latest checkpoint"), "{replica:?}");
}
