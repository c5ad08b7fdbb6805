//! A pause is all or nothing, and it ends whichever process crashes.

use std::time::{Duration, Instant};

use pgleap_proto::traffic::Side;

use crate::in_world;
use crate::leaders::ReportedState;
use crate::load::{Load, connect};
use crate::support::eventually;
use crate::support::free_port;
use crate::world::{Bouncer, World};

async fn bouncer(world: &World) -> Bouncer {
    let old = World::reach(&world.old);
    world.bouncer("b1", free_port(), &format!("app = {old}\nshop = {old}"), "").await
}

pub async fn paused(bouncer: &Bouncer) -> Vec<String> {
    bouncer.databases().await.into_iter().filter(|(.., paused)| *paused).map(|(name, ..)| name).collect()
}

fn records(world: &World) -> usize {
    let entries = std::fs::read_dir(world.servers.path("state/poolers"));
    entries.map_or(0, |entries| {
        entries.filter(|e| e.as_ref().unwrap().path().extension().unwrap() == "owed").count()
    })
}

#[test]
fn long_transaction_prevents_pause_and_is_named() {
    in_world("holds::long_transaction_prevents_pause_and_is_named", async |world| {
        let bouncer = bouncer(world).await;
        let pooler = bouncer.pooler("b1");
        let (long, connection) = connect(bouncer.port, "shop").await.unwrap();
        tokio::spawn(connection);
        long.simple_query("BEGIN; INSERT INTO t DEFAULT VALUES").await.unwrap();
        let pid = long.simple_query("SELECT pg_backend_pid()").await.unwrap();
        let pid = pid.iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).unwrap().parse::<i32>().ok(),
            _ => None,
        });
        let load = Load::start(bouncer.port, &["app", "shop"], 2);
        load.more(50).await;
        world.arm(&pooler, Side::New).await.unwrap();
        // Known beforehand, and clients notice nothing of it.
        let seen = world.in_use(&pooler, false).await.unwrap();
        assert!(seen.contains(&pid.unwrap()), "{seen:?} lacks {pid:?}");
        assert!(paused(&bouncer).await.is_empty());
        let reply = world.pause(&pooler, 300, 60_000).await.unwrap();
        assert!(!reply.paused && reply.reason.contains("b1"), "{reply:?}");
        assert!(reply.blocking_pids.contains(&pid.unwrap()), "{reply:?} lacks {pid:?}");
        assert!(paused(&bouncer).await.is_empty());
        assert_eq!(records(world), 0);
        // A retry within the same attempt succeeds once it has ended.
        load.more(50).await;
        long.simple_query("COMMIT").await.unwrap();
        eventually("it blocks no client", async || {
            !world.in_use(&pooler, false).await.unwrap().contains(&pid.unwrap())
        })
        .await;
        assert!(world.in_use(&pooler, true).await.unwrap().contains(&pid.unwrap()));
        assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
        assert_eq!(paused(&bouncer).await, ["app", "shop"]);
        assert_eq!(records(world), 1);
        world.resume(&pooler, Side::Old).await.unwrap();
        assert!(bouncer.serves(&["app", "shop"], &world.old).await);
        eventually("the record is gone", async || records(world) == 0).await;
        load.more(50).await;
        load.end().await;
    });
}

#[test]
fn expired_pause_resumes_only_toward_the_write_owner() {
    in_world("holds::expired_pause_resumes_only_toward_the_write_owner", async |world| {
        let bouncer = bouncer(world).await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app", "shop"], 2);
        load.more(50).await;
        for (first, then, node) in [
            (
                (ReportedState::Fenced, ReportedState::Fenced),
                (ReportedState::Fenced, ReportedState::Open),
                world.new.clone(),
            ),
            (
                (ReportedState::Open, ReportedState::Open),
                (ReportedState::Open, ReportedState::Standby),
                world.old.clone(),
            ),
            (
                (ReportedState::Stopped, ReportedState::Standby),
                (ReportedState::Stopped, ReportedState::Open),
                world.new.clone(),
            ),
        ] {
            let to = if bouncer.serves(&["app"], &world.old).await { Side::New } else { Side::Old };
            world.leaders.set_state("old", first.0);
            world.leaders.set_state("new", first.1);
            world.arm(&pooler, to).await.unwrap();
            assert!(world.pause(&pooler, 10_000, 1).await.unwrap().paused);
            let asked = world.leaders.request_count("old");
            eventually("both primaries are polled repeatedly", async || {
                world.leaders.request_count("old") > asked + 3
            })
            .await;
            assert_eq!(paused(&bouncer).await, ["app", "shop"]);
            world.leaders.set_state("old", then.0);
            world.leaders.set_state("new", then.1);
            eventually("resumed alone", async || bouncer.serves(&["app", "shop"], &node).await).await;
            load.more(20).await;
            eventually("the record is gone", async || records(world) == 0).await;
            // A coordinator that comes later hears how long clients waited.
            let waited = world.resume(&pooler, to).await.unwrap().waited.unwrap();
            assert!(
                waited.since_pause_us > waited.since_resume_us && waited.since_resume_us > 0,
                "{waited:?}"
            );
        }
        load.end().await;
    });
}

#[test]
fn restarted_agent_ends_pause_of_its_predecessor() {
    in_world("holds::restarted_agent_ends_pause_of_its_predecessor", async |world| {
        let bouncer = bouncer(world).await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app", "shop"], 2);
        load.more(50).await;
        world.leaders.set_state("old", ReportedState::Open);
        world.leaders.set_state("new", ReportedState::Fenced);
        world.arm(&pooler, Side::New).await.unwrap();
        // Killed after the effect, before the answer.
        world.failpoint("pooler.paused", "abort");
        world.pause(&pooler, 10_000, 1_000).await.unwrap_err();
        world.kill_agent();
        assert_eq!(paused(&bouncer).await, ["app", "shop"]);
        world.start_agent().await;
        eventually("resumed alone", async || bouncer.serves(&["app", "shop"], &world.old).await).await;
        load.more(50).await;

        // Killed again, and now a coordinator comes before the deadline.
        eventually("the record is gone", async || records(world) == 0).await;
        world.arm(&pooler, Side::New).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 600_000).await.unwrap().paused);
        world.kill_agent();
        world.start_agent().await;
        assert_eq!(paused(&bouncer).await, ["app", "shop"]);
        world.pause(&pooler, 10_000, 600_000).await.unwrap_err();
        world.resume(&pooler, Side::New).await.unwrap();
        assert!(bouncer.serves(&["app", "shop"], &world.new).await);
        eventually("the record is gone", async || records(world) == 0).await;
        load.more(50).await;
        load.end().await;
    });
}

#[test]
fn pgbouncer_killed_during_pause_returns_on_the_right_side() {
    in_world("holds::pgbouncer_killed_during_pause_returns_on_the_right_side", async |world| {
        let mut bouncer = bouncer(world).await;
        let pooler = bouncer.pooler("b1");
        world.arm(&pooler, Side::New).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 600_000).await.unwrap().paused);
        bouncer.kill();
        // It restarts unnoticed: not paused, and still pointing to the old cluster.
        bouncer.start().await;
        world.resume(&pooler, Side::New).await.unwrap();
        assert!(bouncer.serves(&["app", "shop"], &world.new).await);

        // Now it does not come back until everything is over.
        world.leaders.set_state("old", ReportedState::Open);
        world.leaders.set_state("new", ReportedState::Fenced);
        world.arm(&pooler, Side::Old).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 600_000).await.unwrap().paused);
        bouncer.kill();
        let resumed = world.resume(&pooler, Side::Old).await.unwrap();
        assert!(resumed.notes.iter().any(|note| note.contains("not running")), "{:?}", resumed.notes);
        let expected = format!("app = {}", World::reach(&world.old));
        assert!(bouncer.text().contains(&expected), "{}", bouncer.text());
        assert_eq!(records(world), 1);
        bouncer.start().await;
        assert!(bouncer.serves(&["app", "shop"], &world.old).await);
        eventually("the pause record is removed", async || records(world) == 0).await;
        world.arm(&pooler, Side::New).await.unwrap();
    });
}

#[test]
fn frozen_pgbouncer_blocks_no_one_and_is_resumed_later() {
    in_world("holds::frozen_pgbouncer_blocks_no_one_and_is_resumed_later", async |world| {
        // Far above the few seconds that a console is waited for, far below the minutes that it may be
        // frozen.
        const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
        let bouncer = bouncer(world).await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app", "shop"], 2);
        load.more(50).await;
        world.leaders.set_state("old", ReportedState::Fenced);
        world.leaders.set_state("new", ReportedState::Open);

        // Paused, and then frozen.
        world.arm(&pooler, Side::New).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 600_000).await.unwrap().paused);
        bouncer.freeze();
        let begun = Instant::now();
        let resumed = world.resume(&pooler, Side::New).await.unwrap();
        assert!(resumed.notes.iter().any(|note| note.contains("not responding")), "{:?}", resumed.notes);
        assert_eq!(records(world), 1);
        // Preparing it fails just as quickly.
        world.arm(&pooler, Side::Old).await.unwrap_err();
        assert!(begun.elapsed() < RESPONSE_TIMEOUT, "{:?}", begun.elapsed());
        bouncer.go_on();
        eventually("resumed alone", async || bouncer.serves(&["app", "shop"], &world.new).await).await;
        eventually("the record is gone", async || records(world) == 0).await;
        load.more(50).await;

        // Frozen before the pause, which is then undone.
        world.leaders.set_state("old", ReportedState::Fenced);
        world.arm(&pooler, Side::Old).await.unwrap();
        bouncer.freeze();
        // Frozen for so long that its listen backlog is full.
        let crowd = bouncer.crowd().await;
        let begun = Instant::now();
        world.pause(&pooler, 1_000, 600_000).await.unwrap_err();
        world.resume(&pooler, Side::New).await.unwrap();
        assert!(begun.elapsed() < RESPONSE_TIMEOUT, "{:?}", begun.elapsed());
        drop(crowd);
        bouncer.go_on();
        eventually("the record is gone", async || records(world) == 0).await;
        assert!(bouncer.serves(&["app", "shop"], &world.new).await);
        load.more(50).await;
        load.end().await;
    });
}
