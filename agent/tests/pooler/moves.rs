//! The order of a switchover: arm, pause, resume on the other cluster. Clients notice a pause and nothing
//! else.

use std::path::Path;
use std::process::{Child, Command};

use pgleap_proto::Code;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Side, pooler};

use crate::in_world;
use crate::leaders::ReportedState;
use crate::load::{Load, connect};
use crate::support::eventually;
use crate::support::free_port;
use crate::world::{World, has_code};

#[test]
fn pgbouncer_moves_to_new_side_and_back_under_load() {
    in_world("moves::pgbouncer_moves_to_new_side_and_back_under_load", async |world| {
        let included = world.servers.path("more.ini");
        let (old, new) = (World::reach(&world.old), World::reach(&world.new));
        // Several aliases of one database, another database, any order and quoting; one for an unrelated
        // server.
        let more =
            format!("shop = {old}\n; comment host=127.0.0.1\nelsewhere = host=127.0.0.1 port=1 dbname=app\n");
        std::fs::write(&included, &more).unwrap();
        let entries = format!(
            "app = {old}\n\napp_rw=port = '{}'   dbname=app host='127.0.0.1'\n%include {}\n* = {old}",
            world.old.port,
            included.display()
        );
        let bouncer = world.bouncer("b1", free_port(), &entries, "").await;
        let pooler = bouncer.pooler("b1");
        let before = (bouncer.text(), more);
        let load = Load::start(bouncer.port, &["app", "app_rw", "shop"], 4);
        load.more(200).await;

        for (to, node) in
            [(Side::New, world.new.clone()), (Side::Old, world.old.clone()), (Side::New, world.new.clone())]
        {
            let armed = world.arm(&pooler, to).await.unwrap();
            assert_eq!(armed.aliases, ["app", "app_rw", "shop"]);
            assert!(armed.notes.iter().any(|note| note.contains("\"elsewhere\"")), "{:?}", armed.notes);
            let paused = world.pause(&pooler, 10_000, 60_000).await.unwrap();
            assert!(paused.paused, "{paused:?}");
            // Nothing of theirs is on a server, so the rows stand still.
            let rows = (world.rows(&world.old).await, world.rows(&world.new).await);
            assert_eq!(rows, (world.rows(&world.old).await, world.rows(&world.new).await));
            let begun = std::time::Instant::now();
            let resumed = world.resume(&pooler, to).await.unwrap();
            println!(
                "pause {} us, resume {} us: {:?}",
                paused.took_us,
                begun.elapsed().as_micros(),
                resumed.notes
            );
            assert!(bouncer.serves(&["app", "app_rw", "shop"], &node).await);
            let rows = world.rows(&node).await;
            load.more(100).await;
            assert!(world.rows(&node).await >= rows + 50);
            let text = std::fs::read_to_string(&included).unwrap();
            match to {
                Side::Old => assert_eq!((bouncer.text(), text), before),
                _ => assert_eq!(text, before.1.replace(&old, &new)),
            }
            assert!(bouncer.left_over().is_empty(), "{:?}", bouncer.left_over());
        }
        let acknowledged = load.end().await;
        assert_eq!(acknowledged, world.rows(&world.old).await + world.rows(&world.new).await);
        let elsewhere = bouncer.databases().await.into_iter().find(|(name, ..)| name == "elsewhere");
        assert_eq!(elsewhere, Some(("elsewhere".into(), 1, false)));
    });
}

#[test]
fn pgbouncer_of_two_clusters_is_moved_for_one_at_a_time() {
    in_world("moves::pgbouncer_of_two_clusters_is_moved_for_one_at_a_time", async |world| {
        let (ledger, other) = (world.old.clone(), world.servers.old_leader("other"));
        world.servers.sql(&other, "postgres", "CREATE DATABASE shop").await;
        world.servers.sql(&other, "shop", "CREATE TABLE public.t (id bigserial)").await;
        let entries = format!("app = {}\nshop = {}", World::reach(&ledger), World::reach(&other));
        let bouncer = world.bouncer("b1", free_port(), &entries, "").await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app", "shop"], 4);
        load.more(100).await;

        assert_eq!(world.arm(&pooler, Side::New).await.unwrap().aliases, ["app"]);
        assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
        // The other cluster's clients are served meanwhile, and its switchover waits for its turn.
        load.more(100).await;
        let first = std::mem::replace(&mut world.operation, "shop-def456".into());
        world.old = other;
        let busy = world.arm(&pooler, Side::New).await.unwrap_err();
        assert_eq!(busy.code(), tonic::Code::DeadlineExceeded);
        assert!(
            has_code(&busy, Code::PoolerNotPrepared) && busy.message().contains(&first.to_string()),
            "{}",
            busy.message()
        );

        let second = std::mem::replace(&mut world.operation, first);
        let shop = std::mem::replace(&mut world.old, ledger);
        world.resume(&pooler, Side::New).await.unwrap();
        (world.operation, world.old) = (second, shop);
        let mut armed = None;
        eventually("the pooler is free", async || {
            armed = world.arm(&pooler, Side::New).await.ok();
            armed.is_some()
        })
        .await;
        assert_eq!(armed.unwrap().aliases, ["shop"]);
        assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
        world.resume(&pooler, Side::New).await.unwrap();
        assert!(bouncer.serves(&["app", "shop"], &world.new).await);
        load.more(100).await;
        load.end().await;
    });
}

/// As most Patroni clusters are reached: each has a proxy that knows its primary.
#[test]
fn pgbouncer_before_haproxy_moves_from_proxy_to_proxy() {
    in_world("moves::pgbouncer_before_haproxy_moves_from_proxy_to_proxy", async |world| {
        let (old_port, new_port, nowhere) = (free_port(), free_port(), free_port());
        let listen = |name: &str, port: u16, node: &Node| {
            format!(
                "listen {name}\n  bind 127.0.0.1:{port}\n  server {name} {}:{}\n",
                node.address, node.port
            )
        };
        let text = format!(
            "defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 1m\n  timeout server 1m\n{}{}listen nowhere\n  bind 127.0.0.1:{nowhere}\n",
            listen("old", old_port, &world.old),
            listen("new", new_port, &world.new)
        );
        let _haproxy = Haproxy::start(&world.servers.path("haproxy.cfg"), &text);
        eventually("HAProxy listens", async || {
            tokio::net::TcpStream::connect(("127.0.0.1", old_port)).await.is_ok()
        })
        .await;
        let entries = format!("app = host=127.0.0.1 port={old_port}\nshop = host=127.0.0.1 port={old_port}");
        let bouncer = world.bouncer("b1", free_port(), &entries, "").await;
        let mut pooler = bouncer.pooler("b1");
        let Some(pooler::Kind::Pgbouncer(definition)) = &mut pooler.kind else { panic!() };
        definition.old_endpoint = format!("127.0.0.1:{old_port}");
        definition.new_endpoint = format!("127.0.0.1:{new_port}");
        let before = bouncer.text();
        let load = Load::start(bouncer.port, &["app", "shop"], 4);
        load.more(100).await;

        for (to, node, port) in
            [(Side::New, world.new.clone(), new_port), (Side::Old, world.old.clone(), old_port)]
        {
            assert_eq!(world.arm(&pooler, to).await.unwrap().aliases, ["app", "shop"]);
            assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
            let rows = world.rows(&node).await;
            world.resume(&pooler, to).await.unwrap();
            let at = |name: &str| (name.to_owned(), u32::from(port), false);
            assert_eq!(bouncer.databases().await, [at("app"), at("shop")]);
            load.more(100).await;
            assert!(world.rows(&node).await >= rows + 50);
        }
        assert_eq!(bouncer.text(), before);
        // No decision arrives in time: the agent checks which primary is open, and uses its proxy.
        world.leaders.set_state(&world.old.name, ReportedState::Open);
        world.leaders.set_state(&world.new.name, ReportedState::Fenced);
        world.arm(&pooler, Side::New).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 1_000).await.unwrap().paused);
        load.more(50).await;
        assert_eq!(bouncer.text(), before);
        assert_eq!(load.end().await, world.rows(&world.old).await + world.rows(&world.new).await);

        let itself = world
            .bouncer("b2", free_port(), &format!("{entries}\nby = {}", World::reach(&world.old)), "")
            .await;
        let mut beside = itself.pooler("b2");
        let (Some(pooler::Kind::Pgbouncer(to)), Some(pooler::Kind::Pgbouncer(from))) =
            (&mut beside.kind, &pooler.kind)
        else {
            panic!()
        };
        (to.old_endpoint, to.new_endpoint) = (from.old_endpoint.clone(), from.new_endpoint.clone());
        let refused = world.arm(&beside, Side::New).await.unwrap_err();
        let mut dead = pooler.clone();
        let Some(pooler::Kind::Pgbouncer(definition)) = &mut dead.kind else { panic!() };
        definition.new_endpoint = format!("127.0.0.1:{nowhere}");
        let unled = world.arm(&dead, Side::New).await.unwrap_err();
        assert!(unled.message().contains("proxy"), "{}", unled.message());
        assert!(
            has_code(&refused, Code::PoolerNotStaged) && refused.message().contains("\"by\""),
            "{}",
            refused.message()
        );
    });
}

/// A HAProxy that is ended with the test.
struct Haproxy(Child);

impl Haproxy {
    fn start(config: &Path, text: &str) -> Haproxy {
        std::fs::write(config, text).unwrap();
        let mut haproxy = Command::new("/usr/sbin/haproxy");
        Haproxy(haproxy.arg("-db").arg("-f").arg(config).spawn().unwrap())
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn pgbouncer_processes_sharing_a_port_all_move() {
    in_world("moves::pgbouncer_processes_sharing_a_port_all_move", async |world| {
        let port = free_port();
        // The entries are in one file that both include, as one would write it.
        let shared = world.servers.path("shared.ini");
        std::fs::write(&shared, format!("app = {}\n", World::reach(&world.old))).unwrap();
        let include = format!("%include {}", shared.display());
        let first = world.bouncer("b1", port, &include, "so_reuseport = 1\n").await;
        let second = world.bouncer("b2", port, &include, "so_reuseport = 1\n").await;
        let load = Load::start(port, &["app"], 16);
        load.more(100).await;
        for (to, node) in [(Side::New, world.new.clone()), (Side::Old, world.old.clone())] {
            world.arm(&first.pooler("b1"), to).await.unwrap();
            world.arm_again(&second.pooler("b2"), to).await.unwrap();
            let (one, two) = (first.pooler("b1"), second.pooler("b2"));
            let paused = tokio::join!(world.pause(&one, 10_000, 60_000), world.pause(&two, 10_000, 60_000));
            assert!(paused.0.unwrap().paused && paused.1.unwrap().paused);
            let rows = world.rows(&world.old).await + world.rows(&world.new).await;
            assert_eq!(rows, world.rows(&world.old).await + world.rows(&world.new).await);
            let resumed = tokio::join!(world.resume(&one, to), world.resume(&two, to));
            resumed.0.unwrap();
            resumed.1.unwrap();
            assert!(first.serves(&["app"], &node).await && second.serves(&["app"], &node).await);
            load.more(100).await;
        }
        assert_eq!(load.end().await, world.rows(&world.old).await + world.rows(&world.new).await);
    });
}

#[test]
fn resume_moves_pgbouncer_that_was_never_paused() {
    in_world("moves::resume_moves_pgbouncer_that_was_never_paused", async |world| {
        let entries = format!("app = {}", World::reach(&world.old));
        let bouncer = world.bouncer("b1", free_port(), &entries, "default_pool_size = 1").await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app"], 4);
        load.more(50).await;
        // Never armed, as after a restart of the agent; twice, because it is idempotent.
        let resumed = world.resume(&pooler, Side::New).await.unwrap();
        assert!(resumed.notes.iter().any(|note| note.contains("without a pause")), "{:?}", resumed.notes);
        // PgBouncer counts a login that a RELOAD meets as one that failed, and turns clients away for it
        // (without a pause that can happen): with one server connection, which serves, there is none in
        // progress.
        load.more(50).await;
        let again = world.resume(&pooler, Side::New).await.unwrap();
        assert!(again.notes.iter().all(|note| !note.contains("without a pause")), "{:?}", again.notes);
        assert!(bouncer.serves(&["app"], &world.new).await);
        load.more(50).await;
        load.end().await;
        assert!(world.rows(&world.new).await > 0);
    });
}

#[test]
fn clients_in_session_mode_reconnect_to_the_right_cluster() {
    in_world("moves::clients_in_session_mode_reconnect_to_the_right_cluster", async |world| {
        let old = World::reach(&world.old);
        let bouncer = world
            .bouncer("b1", free_port(), &format!("app = {old}\nshop = {old} pool_mode=session"), "")
            .await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app"], 4);
        let (client, connection) = connect(bouncer.port, "shop").await.unwrap();
        tokio::spawn(connection);
        client.simple_query("SELECT 1").await.unwrap();

        world.close_session_pools = true;
        for (to, node) in [(Side::New, world.new.clone()), (Side::Old, world.old.clone())] {
            world.arm(&pooler, to).await.unwrap();
            assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
            let reconnected = tokio::spawn({
                let port = bouncer.port;
                async move {
                    let (client, connection) = connect(port, "shop").await?;
                    tokio::spawn(connection);
                    client.simple_query("INSERT INTO t DEFAULT VALUES").await.map(drop)
                }
            });
            let rows = world.rows(&node).await;
            world.resume(&pooler, to).await.unwrap();
            reconnected.await.unwrap().unwrap();
            assert!(world.rows(&node).await > rows);
            load.more(50).await;
        }
        assert!(client.simple_query("SELECT 1").await.is_err());
        load.end().await;
    });
}

#[test]
fn user_in_session_mode_is_disconnected_alone() {
    in_world("moves::user_in_session_mode_is_disconnected_alone", async |world| {
        let entries = format!("app = {}\n[users]\neye = pool_mode=session", World::reach(&world.old));
        let bouncer = world.bouncer("b1", free_port(), &entries, "").await;
        let pooler = bouncer.pooler("b1");
        let load = Load::start(bouncer.port, &["app"], 4);
        let admin = pgleap_postgres::sql::connect_any(&world.old).await.unwrap();
        admin.batch_execute("CREATE ROLE eye LOGIN").await.unwrap();
        let address = format!("host=127.0.0.1 port={} user=eye dbname=app", bouncer.port);
        let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client.simple_query("SELECT 1").await.unwrap();

        world.close_session_pools = true;
        world.arm(&pooler, Side::New).await.unwrap();
        assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
        world.resume(&pooler, Side::New).await.unwrap();
        assert!(client.simple_query("SELECT 1").await.is_err());
        load.more(50).await;
        load.end().await;
    });
}
