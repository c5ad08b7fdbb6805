//! PgCat and PgDog, whose clients move without an error. `PGLEAP_PGCAT` and `PGLEAP_PGDOG` name real
//! programs; without them their doubles are moved.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use pgleap_proto::Code;
use pgleap_proto::agent::{InspectRequest, Login, LoginsQuery};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{PgCat, PgDog, Pooler, Side, pooler};

use crate::double::{Double, Kind};
use crate::in_world;
use crate::leaders::ReportedState;
use crate::load::{Load, connect};
use crate::support::eventually;
use crate::support::free_port;
use crate::world::{World, has_code};

/// One process, until it is dropped.
struct Process {
    kind: Kind,
    config: PathBuf,
    port: u16,
    _double: Option<Double>,
    real: Option<Child>,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut real) = self.real.take() {
            let _ = real.kill();
            let _ = real.wait();
        }
    }
}

impl Process {
    /// With the databases `app` and `shop`, both on the old primary; `more` is added to each pool of PgCat,
    /// or in `[general]` of PgDog.
    async fn start(world: &World, kind: Kind, more: &str) -> Process {
        let (port, dir) = (free_port(), world.servers.path(&format!("{kind:?}")));
        std::fs::create_dir_all(&dir).unwrap();
        let config = dir.join("config.toml");
        let Node { address, port: at, .. } = &world.old;
        let text = match kind {
            Kind::PgCat => {
                let pool = |name: &str| {
                    format!(
                        "# The pool of {name}.\n[pools.{name}]\npool_mode = \"transaction\"\n{more}\n[pools.{name}.users.0]\n\
                         username = 'postgres'\nauth_type = \"trust\"\npassword = \"x\"\npool_size = 3\nmin_pool_size = 1\n\n\
                         [pools.{name}.shards.0]\nservers = [[ \"{address}\", {at}, \"primary\" ]] # the leader\ndatabase = \"{name}\"\n"
                    )
                };
                format!(
                    "[general]\nhost = \"127.0.0.1\"\nport = {port}\nadmin_username = \"adm\"\nadmin_password = \"secret\"\n\
                     connect_timeout = 1000\n\n{}\n{}",
                    pool("app"),
                    pool("shop")
                )
            }
            Kind::PgDog => {
                let database = |name: &str| {
                    format!(
                        "[[databases]]\nname = \"{name}\"\nhost = '{address}' # the leader\nport = {at}\n"
                    )
                };
                format!(
                    "[general]\nhost = \"127.0.0.1\"\nport = {port}\n{more}\n[admin]\nuser = \"adm\"\npassword = \"secret\"\n\n{}{}",
                    database("app"),
                    database("shop")
                )
            }
        };
        std::fs::write(&config, text).unwrap();
        let program = std::env::var(if kind == Kind::PgCat { "PGLEAP_PGCAT" } else { "PGLEAP_PGDOG" }).ok();
        let real = program.map(|program| {
            let mut command = Command::new(program);
            match kind {
                Kind::PgCat => command.arg(&config),
                Kind::PgDog => {
                    let user = |name| {
                        format!("[[users]]\nname = \"postgres\"\ndatabase = \"{name}\"\npassword = \"\"\n")
                    };
                    std::fs::write(dir.join("users.toml"), user("app") + &user("shop")).unwrap();
                    command.arg("--config").arg(&config).arg("--users").arg(dir.join("users.toml"))
                }
            };
            let log = std::fs::File::create(dir.join("log")).unwrap();
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
        });
        let double = if real.is_some() { None } else { Some(Double::start(kind, &config).await) };
        let process = Process { kind, config, port, _double: double, real };
        eventually("the pooler serves clients", async || {
            let Ok((client, connection)) = connect(port, "app").await else { return false };
            tokio::spawn(connection);
            client.simple_query("SELECT 1").await.is_ok()
        })
        .await;
        process
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.config).unwrap()
    }

    fn pooler(&self) -> Pooler {
        let config = self.config.display().to_string();
        let kind = match self.kind {
            Kind::PgCat => pooler::Kind::Pgcat(PgCat { config, ..PgCat::default() }),
            Kind::PgDog => pooler::Kind::Pgdog(PgDog { config, ..PgDog::default() }),
        };
        Pooler { name: "other".into(), kind: Some(kind) }
    }
}

/// Every client of a server loses its connection, as by a fence.
async fn cut(world: &World, node: &Node) {
    let clients = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    world.servers.ask(node, "postgres", clients).await;
}

async fn all_rows(world: &World) -> u64 {
    world.rows(&world.old).await + world.rows(&world.new).await
}

async fn moves_without_an_error(world: &mut World, kind: Kind) {
    let process = Process::start(world, kind, "").await;
    let (old_leader, new_leader) = (Some(world.old.clone()), Some(world.new.clone()));
    let logins = Some(LoginsQuery { old_leader, new_leader, to: Side::New.into(), ..LoginsQuery::default() });
    let asked = InspectRequest { poolers: vec![process.pooler()], logins, ..InspectRequest::default() };
    let logins = world.inspect(asked).await.logins.remove(0).logins;
    let describe = |login: &Login| {
        format!("{} {} {}", login.user, login.database, login.after.as_ref().unwrap().address)
    };
    assert_eq!(
        logins.iter().map(describe).collect::<Vec<_>>(),
        ["postgres app 127.0.0.1", "postgres shop 127.0.0.1"]
    );
    let (before, pooler) = (process.text(), process.pooler());
    let reach = |node: &Node| node.port.to_string();
    let load = Load::start(process.port, &["app", "shop"], 8);
    load.more(200).await;
    for round in 0..4 {
        let to = if round % 2 == 0 { Side::New } else { Side::Old };
        let (source, target) =
            if to == Side::New { (&world.old, &world.new) } else { (&world.new, &world.old) };
        let (source, target) = (source.clone(), target.clone());
        assert_eq!(world.arm(&pooler, to).await.unwrap().aliases, ["app", "shop"]);
        let paused = world.pause(&pooler, 10_000, 60_000).await.unwrap();
        assert!(paused.paused, "{}", paused.reason);
        let rows = all_rows(world).await;
        cut(world, &source).await;
        let held = all_rows(world).await;
        assert_eq!(rows, held, "a client wrote during the pause");
        let there = world.rows(&target).await;
        world.resume(&pooler, to).await.unwrap();
        load.more(200).await;
        assert!(world.rows(&target).await >= there + 100);
        let text = process.text();
        match to {
            Side::Old => assert_eq!(text, before),
            _ => assert_eq!(text, before.replace(&reach(&world.old), &reach(&world.new))),
        }
    }

    // Aborted after the fence: all clients continue on the same cluster.
    world.arm(&pooler, Side::New).await.unwrap();
    assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
    cut(world, &world.old.clone()).await;
    world.resume(&pooler, Side::Old).await.unwrap();
    load.more(200).await;

    // A transaction that does not end: no client is held for longer than the limit. In PgDog it has no server yet.
    let (client, connection) = connect(process.port, "app").await.unwrap();
    tokio::spawn(connection);
    client.simple_query("BEGIN").await.unwrap();
    world.arm(&pooler, Side::New).await.unwrap();
    let paused = world.pause(&pooler, 300, 60_000).await.unwrap();
    assert!(!paused.paused && paused.reason.contains("after 300 ms"), "{paused:?}");
    load.more(200).await;
    client.simple_query("COMMIT").await.unwrap();
    assert_eq!(process.text(), before);

    // The agent dies in the middle, and the next one ends the hold in time.
    world.leaders.set_state(&world.old.name, ReportedState::Open);
    world.leaders.set_state(&world.new.name, ReportedState::Fenced);
    world.arm(&pooler, Side::New).await.unwrap();
    assert!(world.pause(&pooler, 10_000, 3_000).await.unwrap().paused);
    world.kill_agent();
    cut(world, &world.old.clone()).await;
    world.start_agent().await;
    load.more(200).await;
    assert_eq!(process.text(), before);
    assert_eq!(load.end().await, all_rows(world).await);
}

#[test]
fn clients_of_pgcat_move_without_an_error() {
    in_world("others::clients_of_pgcat_move_without_an_error", async |world| {
        moves_without_an_error(world, Kind::PgCat).await;
    });
}

#[test]
fn clients_of_pgdog_move_without_an_error() {
    in_world("others::clients_of_pgdog_move_without_an_error", async |world| {
        moves_without_an_error(world, Kind::PgDog).await;
    });
}

#[test]
fn pgcats_sessions_are_known_by_their_sockets() {
    in_world("others::pgcats_sessions_are_known_by_their_sockets", async |world| {
        let process = Process::start(world, Kind::PgCat, "").await;
        let (client, connection) = connect(process.port, "app").await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("BEGIN").await.unwrap();
        let rows = client
            .simple_query("SELECT host(inet_client_addr()) || ':' || inet_client_port()")
            .await
            .unwrap();
        let session = rows.iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        let session = session.unwrap();
        let request = InspectRequest { poolers: vec![process.pooler()], ..InspectRequest::default() };
        let facts = world.inspect(request).await.poolers.remove(0);
        assert!(facts.unknown.is_empty() && facts.connections.contains(&session), "{session}: {facts:?}");
    });
}

#[test]
fn a_new_client_is_tried_through_each() {
    in_world("others::a_new_client_is_tried_through_each", async |world| {
        let processes =
            [Process::start(world, Kind::PgCat, "").await, Process::start(world, Kind::PgDog, "").await];
        let poolers = processes.each_ref().map(Process::pooler);
        for pooler in &poolers {
            world.check_client_path(pooler, Side::New).await.unwrap();
            let misdirected = world.check_client_path(pooler, Side::Old).await.unwrap_err();
            assert!(misdirected.message().contains("accepts no writes for app, shop"), "{misdirected}");
        }
        for database in ["app", "shop"] {
            world
                .servers
                .sql(&world.old, "postgres", &format!("ALTER DATABASE {database} ALLOW_CONNECTIONS off"))
                .await;
        }
        cut(world, &world.old).await;
        for pooler in &poolers {
            let refused = world.check_client_path(pooler, Side::New).await.unwrap_err();
            assert!(
                has_code(&refused, Code::ClientPathBroken) && refused.message().contains("cannot log in"),
                "{refused}"
            );
        }
    });
}

#[test]
fn pgcat_that_cannot_be_moved_is_refused_beforehand() {
    in_world("others::pgcat_that_cannot_be_moved_is_refused_beforehand", async |world| {
        let process = Process::start(world, Kind::PgCat, "").await;
        let (good, pooler) = (process.text(), process.pooler());
        let mut refused = async |from: &str, to: &str, code: Code, why: &str| {
            std::fs::write(&process.config, good.replace(from, to)).unwrap();
            let refused = world.arm(&pooler, Side::New).await.unwrap_err();
            assert!(has_code(&refused, code) && refused.message().contains(why), "{}", refused.message());
        };
        refused("\"transaction\"", "\"session\"", Code::SessionPooling, "pool_mode").await;
        refused("\"127.0.0.1\", ", "\"10.9.9.9\", ", Code::PoolerNotStaged, "no server").await;
        refused("secret", "wrong", Code::PoolerNotStaged, "admin_password").await;
        refused("port = ", "port = x", Code::PoolerNotStaged, "line 3").await;
        let (old, new) = (world.old.port.to_string(), world.new.port.to_string());
        std::fs::write(&process.config, good.replace(&old, &new)).unwrap();
        let unread = world.arm(&pooler, Side::Old).await.unwrap_err();
        assert!(unread.message().contains("not in the running process"), "{}", unread.message());
    });
}
