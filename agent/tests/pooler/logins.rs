//! PgBouncer as it is packaged, with a minimum pool: its server logins during a pause delay no client
//! afterwards, and its settings are those that were found.

use std::time::{Duration, Instant};

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Member, Side, pooler};
use tokio::task::JoinHandle;

use crate::in_world;
use crate::leaders::ReportedState;
use crate::load::{Load, connect, connect_as};
use crate::support::eventually;
use crate::support::free_port;
use crate::world::{Bouncer, World};

/// Less than PgBouncer's default `server_login_retry`, and much even on a busy machine.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Several of PgBouncer's rounds of maintenance (three a second), in each of which it looks after the minimum
/// pool.
const PAUSE_DURATION: Duration = Duration::from_millis(1200);
const SETTINGS: &str = "min_pool_size = 3\nquery_wait_timeout = 1\n";

async fn bouncer(world: &World) -> Bouncer {
    for node in [&world.old, &world.new] {
        for user in ["eye", "adm"] {
            let sql = format!("CREATE ROLE {user} LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}");
            world.servers.sql(node, "app", &sql).await;
        }
    }
    let old = World::reach(&world.old);
    world.bouncer("b1", free_port(), &format!("app = {old}\nshop = {old}"), SETTINGS).await
}

/// Logs in and asks something.
fn comes(port: u16, user: &'static str) -> JoinHandle<Result<(), tokio_postgres::Error>> {
    tokio::spawn(async move {
        let (client, connection) = connect_as(port, "app", user).await?;
        tokio::spawn(connection);
        client.simple_query("SELECT count(*) FROM t").await.map(drop)
    })
}

async fn settings(bouncer: &Bouncer) -> [String; 3] {
    let shown = bouncer.settings().await;
    ["min_pool_size", "query_wait_timeout", "server_login_retry"].map(|name| shown[name].clone())
}

#[test]
fn login_during_pause_does_not_delay_clients_after_resume() {
    in_world("logins::login_during_pause_does_not_delay_clients_after_resume", there_and_back);
}

#[test]
fn login_during_pause_does_not_delay_clients_of_newest_pgbouncer() {
    in_world("logins::login_during_pause_does_not_delay_clients_of_newest_pgbouncer", async |world| {
        world.take_newest_pgbouncer();
        there_and_back(world).await;
    });
}

async fn there_and_back(world: &mut World) {
    let bouncer = bouncer(world).await;
    let pooler = bouncer.pooler("b1");
    let (idle, connection) = connect(bouncer.port, "app").await.unwrap();
    tokio::spawn(connection);
    idle.simple_query("SELECT 1").await.unwrap();
    let load = Load::start(bouncer.port, &["app", "shop"], 4);
    load.more(100).await;
    // Switchover, abort and rollback; a pair of user and database that is new to PgBouncer comes in the first
    // two pauses.
    for (armed, resumed, user) in
        [(Side::New, Side::New, "eye"), (Side::Old, Side::New, "adm"), (Side::Old, Side::Old, "eye")]
    {
        world.arm(&pooler, armed).await.unwrap();
        assert_eq!(settings(&bouncer).await, ["3", "1", "15"]);
        assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
        let coming = [comes(bouncer.port, user), comes(bouncer.port, user)];
        tokio::time::sleep(PAUSE_DURATION).await;
        let begun = Instant::now();
        world.resume(&pooler, resumed).await.unwrap();
        // It has not waited in the pause, so PgBouncer would rather turn it away than have it wait.
        idle.simple_query("SELECT 1").await.unwrap();
        for came in coming {
            came.await.unwrap().unwrap();
        }
        load.more(200).await;
        assert!(begun.elapsed() < LOGIN_TIMEOUT, "clients waited for {:?} after a pause", begun.elapsed());
    }
    load.end().await;
    eventually("the settings are given back", async || settings(&bouncer).await == ["3", "1", "15"]).await;
    eventually("the record is gone", async || lent(world) == 0).await;
}

#[test]
fn pause_lets_a_slow_server_login_finish() {
    in_world("logins::pause_lets_a_slow_server_login_finish", async |world| {
        let entry = format!("app = {} connect_query='SELECT pg_sleep(1)'", World::reach(&world.old));
        let bouncer = world.bouncer("b1", free_port(), &entry, "").await;
        let pooler = bouncer.pooler("b1");
        world.arm(&pooler, Side::New).await.unwrap();
        let (first, connection) = connect(bouncer.port, "app").await.unwrap();
        tokio::spawn(connection);
        let (second, connection) = connect(bouncer.port, "app").await.unwrap();
        tokio::spawn(connection);
        // The second client starts a login, but gets the server connection of the first.
        first.batch_execute("BEGIN").await.unwrap();
        let commit = async {
            eventually("a client waits", async || bouncer.has_waiting_client().await).await;
            first.batch_execute("COMMIT").await
        };
        tokio::try_join!(second.batch_execute("SELECT 1"), commit).unwrap();
        assert!(world.pause(&pooler, 20_000, 60_000).await.unwrap().paused);
        world.resume(&pooler, Side::New).await.unwrap();
        first.batch_execute("SELECT 1").await.unwrap();
    });
}

#[test]
fn logins_during_reload_do_not_make_pgbouncer_reject_queries() {
    in_world("logins::logins_during_reload_do_not_make_pgbouncer_reject_queries", async |world| {
        let entry = format!("app = {} connect_query='SELECT pg_sleep(0.2)'", World::reach(&world.old));
        let bouncer = world.bouncer("b1", free_port(), &entry, "").await;
        let (pooler, port) = (bouncer.pooler("b1"), bouncer.port);
        let (idle, connection) = connect(port, "app").await.unwrap();
        tokio::spawn(connection);
        for side in [Side::New, Side::Old].repeat(4) {
            world.arm(&pooler, side).await.unwrap();
            assert!(world.pause(&pooler, 20_000, 60_000).await.unwrap().paused);
            let logins = (0..8).map(async |_| while connect(port, "app").await.is_ok() {});
            tokio::select! {
                resumed = world.resume(&pooler, side) => drop(resumed.unwrap()),
                _ = futures::future::join_all(logins) => panic!("PgBouncer refuses logins"),
            }
            idle.batch_execute("SELECT 1").await.unwrap();
        }
    });
}

#[test]
fn failed_reload_leaves_clients_queued() {
    in_world("logins::failed_reload_leaves_clients_queued", failed_reload);
}

#[test]
fn failed_reload_leaves_clients_of_newest_pgbouncer_queued() {
    in_world("logins::failed_reload_leaves_clients_of_newest_pgbouncer_queued", async |world| {
        world.take_newest_pgbouncer();
        failed_reload(world).await;
    });
}

async fn failed_reload(world: &mut World) {
    let bouncer = bouncer(world).await;
    let pooler = bouncer.pooler("b1");
    let Some(pooler::Kind::Pgbouncer(definition)) = &pooler.kind else { unreachable!() };
    let edit = |change: &dyn Fn(String) -> String| {
        let text = std::fs::read_to_string(&definition.config).unwrap();
        std::fs::write(&definition.config, change(text)).unwrap();
    };
    let mistake = "[no_such_section]\n";
    world.arm(&pooler, Side::New).await.unwrap();
    assert!(world.pause(&pooler, 20_000, 60_000).await.unwrap().paused);
    edit(&|text| format!("{mistake}{text}"));
    world.resume(&pooler, Side::New).await.unwrap_err();
    assert_eq!(crate::holds::paused(&bouncer).await, ["app", "shop"]);
    edit(&|text| text.replace(mistake, ""));
    world.resume(&pooler, Side::New).await.unwrap();
    assert!(bouncer.serves(&["app", "shop"], &world.new).await);
}

#[test]
fn restarted_agent_restores_pgbouncer_settings_after_pause() {
    in_world("logins::restarted_agent_restores_pgbouncer_settings_after_pause", async |world| {
        let bouncer = bouncer(world).await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app", "shop"], 2);
        load.more(50).await;
        // Changed manually, not in a file.
        bouncer.ask("SET server_login_retry = 7").await;
        bouncer.ask("SET min_pool_size = 2").await;
        world.leaders.set_state("old", ReportedState::Open);
        world.leaders.set_state("new", ReportedState::Fenced);
        world.arm(&pooler, Side::New).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 1_000).await.unwrap().paused);
        assert_eq!(settings(&bouncer).await[0], "0");
        world.kill_agent();
        world.start_agent().await;
        eventually("resumed alone", async || bouncer.serves(&["app", "shop"], &world.old).await).await;
        load.more(50).await;
        // And once more, before it has given them back.
        world.kill_agent();
        assert_eq!(lent(world), 1);
        world.start_agent().await;
        eventually("the settings are given back", async || settings(&bouncer).await == ["2", "1", "7"]).await;
        eventually("the record is gone", async || lent(world) == 0).await;
        load.more(50).await;
        load.end().await;
    });
}

/// Records of settings that are to be given back.
fn lent(world: &World) -> usize {
    let entries = std::fs::read_dir(world.servers.path("state/poolers")).unwrap();
    entries.filter(|entry| entry.as_ref().unwrap().path().extension().unwrap() == "settings").count()
}

#[test]
fn idle_servers_close_beforehand_and_settings_return_without_a_pause() {
    in_world("logins::idle_servers_close_beforehand_and_settings_return_without_a_pause", async |world| {
        let bouncer = bouncer(world).await;
        let (pooler, found) = (bouncer.pooler("b1"), bouncer.settings().await);
        let mut clients = Vec::new();
        for database in ["app", "shop"].repeat(9) {
            let (client, connection) = connect(bouncer.port, database).await.unwrap();
            tokio::spawn(connection);
            client.batch_execute("BEGIN; INSERT INTO t DEFAULT VALUES").await.unwrap();
            clients.push(client);
        }
        let busy = clients.pop().unwrap();
        for client in &clients {
            client.batch_execute("COMMIT /* spare */").await.unwrap();
        }
        let spare = async || {
            let sql = "SELECT pg_stat_clear_snapshot(); SELECT pid FROM pg_stat_activity WHERE query = 'COMMIT /* spare */'";
            let answer = busy.simple_query(sql).await.unwrap();
            answer
                .iter()
                .filter(|message| matches!(message, tokio_postgres::SimpleQueryMessage::Row(_)))
                .count()
                - 1
        };
        assert_eq!(spare().await, 17);
        world.arm(&pooler, Side::New).await.unwrap();
        eventually("the idle server connections are closed", async || {
            world.close_idle(&pooler).await;
            spare().await == 0
        })
        .await;
        assert_eq!(bouncer.settings().await["server_idle_timeout"], found["server_idle_timeout"]);
        busy.batch_execute("COMMIT").await.unwrap();
        eventually("the record is gone", async || lent(world) == 0).await;
        assert_eq!(bouncer.settings().await, found);
        clients[0].batch_execute("SELECT 1").await.unwrap();
    });
}

#[test]
fn login_that_a_move_strands_gets_an_error() {
    in_world("logins::login_that_a_move_strands_gets_an_error", async |world| {
        world.servers.sql(&world.new, "app", "CREATE ROLE late LOGIN SUPERUSER PASSWORD 'x'").await;
        world.old = Node { port: free_port().into(), ..world.old.clone() };
        let entry = format!("app = {}", World::reach(&world.old));
        let rules = std::path::Path::new(&world.new.data_dir).join("pg_hba.conf");
        let text = std::fs::read_to_string(&rules).unwrap();
        std::fs::write(rules, format!("host all eye all scram-sha-256\n{text}")).unwrap();
        world.servers.sql(&world.new, "app", "SELECT pg_reload_conf()").await;
        let bouncer = world.bouncer("b1", free_port(), &entry, "auth_user = eye").await;
        let found = bouncer.settings().await;
        let mut pooler = bouncer.pooler("b1");
        if let Some(pooler::Kind::Pgbouncer(definition)) = &mut pooler.kind {
            definition.member = Some(Box::new(Member {
                old: Some(world.old.clone()),
                new: vec![world.new.clone()],
                remote_auth_user: "postgres".into(),
                ..Member::default()
            }));
        }
        let stranded = comes(bouncer.port, "late");
        eventually("the login waits", async || bouncer.has_waiting_client().await).await;
        world.resume(&pooler, Side::New).await.unwrap();
        let error = tokio::time::timeout(LOGIN_TIMEOUT * 3, stranded).await.unwrap().unwrap().unwrap_err();
        assert_eq!(error.as_db_error().unwrap().message(), "query_wait_timeout");
        comes(bouncer.port, "late").await.unwrap().unwrap();
        eventually("the settings are restored", async || bouncer.settings().await == found).await;
    });
}
