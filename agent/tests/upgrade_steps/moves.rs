//! The same phase of a move, which keeps its major.

use pgleap_proto::step::Durability;

use super::*;

/// In a move, the promoted seed and its standby keep their directories and get the settings of a subscriber.
#[tokio::test]
async fn move_within_major_continues_in_seed_directories() {
    if was_run_as_ordinary_user("moves::move_within_major_continues_in_seed_directories") {
        return;
    }
    let b18 = setting("PGLEAP_PG18_BIN");
    let of_the_old =
        "archive_mode = on\narchive_command = 'true'\nrestore_command = 'false'\nmax_worker_processes = 64\n";
    let mut world = World::old(&b18, of_the_old).await;
    world.old.major = 18;
    let old = world.old.clone();
    world.add_new("n1", &old, &b18).await;
    let upstream = world.new[0].seed.clone();
    world.add_new("n2", &upstream, &b18).await;
    let (n1, n2) = (world.new[0].seed.clone(), world.new[1].seed.clone());
    let moved = Some(Moved { databases: 12 });
    let leader = Kind::StartLeader(StartLeader { node: Some(n1.clone()), moved, durability: None });
    let replica = Kind::StartReplica(StartReplica {
        node: Some(n2.clone()),
        upstream: Some(world.conninfo(&n1)),
        slot: "slot_n2".into(),
        verified: false,
        moved,
        durability: None,
    });

    world.stop(&n1, StopMode::Fast).await;
    let error = world.run("start-n1", leader.clone()).await.unwrap_err();
    assert!(error.is(Code::NotPromoted) && error.message.contains("promoted"), "{error}");
    world.start(&n1).await;
    world.promote().await;
    world
        .eventually(
            "n2 follows",
            &n2,
            "SELECT coalesce((SELECT received_tli = 2 FROM pg_stat_wal_receiver), false)::text",
        )
        .await;
    // Started outside of pgleap, without the settings of a subscriber.
    let error = world.run("start-n1", leader.clone()).await.unwrap_err();
    assert!(error.is(Code::NotPromoted) && error.detail.contains("archive_mode = on"), "{error}");

    let rows = world.value(&n1, "app", rows_query()).await;
    let control = stopped(world.twice("stop-n1", stop_leader(&world.new[0])).await).control.unwrap();
    assert!(stopped(world.twice("stop-n2", stop_replica(&world.new[1], control)).await).same_checkpoint);
    world.twice("start-n1", leader.clone()).await;
    world.twice("start-n2", replica.clone()).await;
    for node in [&n1, &n2] {
        assert_eq!(world.value(node, "app", rows_query()).await, rows);
        for (name, value) in [
            ("archive_mode", "off"),
            ("restore_command", ""),
            ("max_worker_processes", "64"),
            ("max_replication_slots", "34"),
            ("cluster_name", node.name.as_str()),
            ("port", &node.port.to_string()),
        ] {
            assert_eq!(
                world.value(node, "app", &format!("SHOW {name}")).await,
                value,
                "{name} of {}",
                node.name
            );
        }
    }
    world.sql(&n1, "app", &["INSERT INTO t VALUES (-1, 'moved')"]).await;
    world
        .eventually_in("it arrives", &n2, "app", "SELECT (EXISTS (SELECT FROM public.t WHERE a = -1))::text")
        .await;

    world.undo("start-n2", replica.clone()).await;
    world.undo("start-n1", leader.clone()).await;
    start_with_durability(&world, leader.clone(), replica.clone()).await;

    world.undo("start-n2", replica).await;
    world.undo("start-n1", leader).await;
    for node in [&n1, &n2] {
        assert!(
            !Path::new(&node.data_dir).join("postmaster.pid").exists(),
            "{} is stopped, although it has no ownership file",
            node.name
        );
        assert!(Path::new(&node.data_dir).join("PG_VERSION").exists(), "and stays");
    }
}

/// Starts the stopped nodes with a synchronous standby, an archive and slot synchronization.
async fn start_with_durability(world: &World, leader: Kind, replica: Kind) {
    let (Kind::StartLeader(mut leader), Kind::StartReplica(mut replica)) = (leader, replica) else {
        unreachable!()
    };
    let (n1, n2) = (&world.new[0].seed, &world.new[1].seed);
    leader.durability = Some(Durability {
        synchronous_standbys: 1,
        nodes: vec!["n1".into(), "n2".into()],
        archive: "own".into(),
        slot_sync_database: "postgres".into(),
    });
    replica.durability.clone_from(&leader.durability);
    world.twice("start-n1", Kind::StartLeader(leader)).await;
    // Steps write before the standby runs.
    world.sql(n1, "app", &["INSERT INTO t VALUES (-2, 'alone')"]).await;
    let slot = "SELECT pg_create_logical_replication_slot('back', 'pgoutput', failover => true)";
    world.sql(n1, "app", &[slot]).await;
    world.twice("start-n2", Kind::StartReplica(replica)).await;
    for node in [n1, n2] {
        assert_eq!(world.value(node, "app", "SHOW archive_command").await, "test -f %p");
    }
    let quorum = "SELECT (count(*) = 1)::text FROM pg_stat_replication WHERE sync_state = 'quorum'";
    world.eventually("n2 is synchronous", n1, quorum).await;
    let synced = "SELECT (count(*) = 1)::text FROM pg_replication_slots WHERE synced";
    world.eventually("n2 has a copy of the slot", n2, synced).await;
}
