//! What the subscriber's nodes need for a failover within their cluster.

use pgleap_agent::step::{self, Probe};
use pgleap_host::fence::{self, early_guard, rewind};
use pgleap_host::pg::{control, standby};
use pgleap_host::upgrade::node_settings;
use pgleap_postgres::sql;
use pgleap_postgres::subscriptions::Launcher;
use pgleap_proto::node::{Conninfo, Node, Patroni};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, Moved, StartReplica, StopReplica};

use crate::client::{connect, connect_as, is_kept_out};
use crate::pair::{OPERATION, Scratch, fence_node, server};
use crate::postgres::Cluster;
use crate::scenario;
use crate::support::{eventually, until};

#[test]
fn only_node_settings_that_patroni_provides_are_reset() {
    scenario("failover::only_node_settings_that_patroni_provides_are_reset", async || {
        let server = server("one", 15);
        let node = &server.node;
        standby::write_identity(node).unwrap();
        let log = format!("{}/server.log", node.data_dir);
        let resets_with = async |options: &str| {
            server.run("pg_ctl", &["-D", &node.data_dir, "-l", &log, "-o", options, "-w", "-s", "restart"]);
            node_settings::resets(&sql::connect_any(node).await.unwrap(), node).await.unwrap()
        };
        let all = ["cluster_name", "port", "unix_socket_directories"]
            .map(|name| format!("ALTER SYSTEM RESET {name}"));
        assert_eq!(resets_with("-F").await, all[1..]);
        assert_eq!(resets_with("--cluster_name=scope").await, all);
        for statement in &all {
            server.sql("postgres", statement);
        }
        assert!(resets_with("--cluster_name=scope").await.is_empty());
    });
}

const IS_STREAMING: &str = "SELECT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')";

fn start_replica(primary: &Cluster, standby: &Cluster) -> Action {
    let upstream = Conninfo {
        host: "127.0.0.1".into(),
        port: primary.node.port,
        user: "follower".into(),
        ..Conninfo::default()
    };
    let start = StartReplica {
        node: Some(standby.node.clone()),
        upstream: Some(upstream),
        moved: Some(Moved { databases: 1 }),
        ..StartReplica::default()
    };
    Action { kind: Some(Kind::StartReplica(start)) }
}

#[test]
fn fence_follows_a_failover_before_the_nodes_are_monitored() {
    scenario("failover::fence_follows_a_failover_before_the_nodes_are_monitored", async || {
        let place = Scratch::new();
        let is_fenced = async |server: &Cluster| {
            early_guard::check(&place.config, OPERATION, &server.node.name).await.unwrap();
            is_kept_out(&server.node).await
        };
        let one = server("one", 15);
        place.step(fence_node(&one.node, "follower")).await.unwrap();
        let two = one.replica("two");
        step::of(start_replica(&one, &two)).unwrap().act(&place.context()).await.unwrap();
        assert!(!is_fenced(&two).await, "the copy of the fence is lifted");
        let client = connect(&two.node, "app").await.unwrap();

        one.become_standby();
        assert!(is_fenced(&one).await, "it may be promoted again");
        two.sql("postgres", "SELECT pg_promote()");
        assert!(is_fenced(&two).await);
        assert!(client.batch_execute("SELECT 1").await.is_err());
        place.step(fence_node(&two.node, "follower")).await.unwrap();

        let upstream = format!("host=127.0.0.1 port={} user=follower", two.node.port);
        one.sql("postgres", &format!("ALTER SYSTEM SET primary_conninfo = '{upstream}'"));
        one.become_standby();
        one.until("postgres", IS_STREAMING);
        assert!(!is_fenced(&one).await && fence::is_fenced(&two.node).await.unwrap());

        place.undo(fence_node(&two.node, "follower")).await;
        assert!(!is_fenced(&two).await);
    });
}

#[test]
fn started_standby_stays_done_while_it_lags() {
    scenario("failover::started_standby_stays_done_while_it_lags", async || {
        let place = Scratch::new();
        let one = server("one", 15);
        let two = one.replica("two");
        two.until("postgres", IS_STREAMING);
        let lag = || {
            two.sql("postgres", "SELECT pg_wal_replay_pause()");
            one.sql("app", "CREATE TABLE t (); DROP TABLE t");
        };
        let (step, cx) = (step::of(start_replica(&one, &two)).unwrap(), place.context());
        lag();
        assert!(matches!(step.probe(&cx).await.unwrap(), Probe::Ready), "it has never caught up");
        two.sql("postgres", "SELECT pg_wal_replay_resume()");
        step.act(&cx).await.unwrap();
        lag();
        assert!(matches!(step.probe(&cx).await.unwrap(), Probe::Done(_)));
    });
}

/// Whether a role gets the kind of session that Patroni asks for.
pub fn is_read_write(server: &Cluster, user: &str, database: &str) -> bool {
    let target = format!("host=127.0.0.1 user={user} dbname={database} target_session_attrs=read-write");
    server.command("psql").args(["-X", "-d", &target, "-c", "SELECT"]).output().unwrap().status.success()
}

#[test]
fn fence_admits_a_rewind_only_where_no_table_is_writable() {
    scenario("failover::fence_admits_a_rewind_only_where_no_table_is_writable", async || {
        let place = Scratch::new();
        let server = server("one", 15);
        let node = Node { patroni: Some(Patroni::default()), ..server.node.clone() };
        let member = || vec![std::net::IpAddr::from([127, 0, 0, 1])];
        let admit = |addresses| rewind::admit(&place.config, OPERATION, &node, addresses);
        let session = sql::connect_any(&node).await.unwrap();
        place.step(fence_node(&node, "")).await.unwrap();
        assert!(!is_read_write(&server, "postgres", "postgres"));

        session.batch_execute("CREATE VIEW public.monitoring AS SELECT 1").await.unwrap();
        admit(member()).await.unwrap();
        assert!(is_read_write(&server, "postgres", "postgres") && !is_read_write(&server, "postgres", "app"));
        assert!(is_kept_out(&node).await && fence::is_fenced(&node).await.unwrap());
        // The coordinator adopts the failover during the rewind.
        let rewinding = connect_as(&node, "postgres", "postgres").await.unwrap();
        place.step(fence_node(&node, "follower")).await.unwrap();
        rewinding.batch_execute("SELECT").await.unwrap();
        admit(Vec::new()).await.unwrap();
        assert!(rewinding.batch_execute("SELECT").await.is_err());

        session.batch_execute("CREATE TABLE public.t (v int)").await.unwrap();
        assert!(admit(member()).await.is_err() && !is_read_write(&server, "postgres", "postgres"));
        let grant = "GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), \
                     pg_read_binary_file(text, bigint, bigint, boolean) TO other";
        session.batch_execute(grant).await.unwrap();
        admit(member()).await.unwrap();
        assert!(
            is_read_write(&server, "other", "postgres") && !is_read_write(&server, "postgres", "postgres")
        );
        assert!(connect_as(&node, "other", "app").await.is_err());

        let indirect = "CREATE VIEW public.v AS TABLE public.t; GRANT INSERT ON public.t TO client; \
                        ALTER ROLE other NOINHERIT";
        session.batch_execute(indirect).await.unwrap();
        for privilege in ["UPDATE (v) ON public.t", "INSERT ON public.v", "client"] {
            session.batch_execute(&format!("GRANT {privilege} TO other")).await.unwrap();
            assert!(admit(member()).await.is_err(), "{privilege}");
            assert!(!is_read_write(&server, "other", "postgres"), "{privilege}");
            session.batch_execute(&format!("REVOKE {privilege} FROM other")).await.unwrap();
            admit(member()).await.unwrap();
        }

        place.undo(fence_node(&node, "follower")).await;
        assert_eq!(server.sql("postgres", "SELECT count(*) FROM pg_db_role_setting").trim(), "0");
    });
}

#[test]
fn standby_is_stopped_only_after_a_slow_record() {
    scenario("failover::standby_is_stopped_only_after_a_slow_record", async || {
        let one = server("one", 15);
        one.sql("postgres", "ALTER SYSTEM SET recovery_min_apply_delay = '40s'");
        let two = one.replica("two");
        two.until("postgres", IS_STREAMING);
        one.sql("app", "CREATE TABLE t ()");
        one.run("pg_ctl", &["-D", &one.node.data_dir, "stop"]);
        let control = async |node: &Node| control::read(node, node.data_dir.as_ref()).await.unwrap();
        let stop = StopReplica { node: Some(two.node.clone()), leader: Some(control(&one.node).await) };
        Scratch::new().step(Kind::StopReplica(stop)).await.unwrap();
        assert_eq!(control(&two.node).await.checkpoint_lsn, control(&one.node).await.checkpoint_lsn);
    });
}

#[test]
fn waking_the_launcher_does_not_disturb_a_repair() {
    scenario("failover::waking_the_launcher_does_not_disturb_a_repair", async || {
        for major in [15, 18] {
            let one = server("one", major);
            let session = async || sql::connect(&one.node, "app").await.unwrap();
            let (blocker, monitor, repair) = (session().await, session().await, session().await);
            let remind = async move || {
                let mut launcher = Launcher::woken();
                until("the delay", || launcher.is_due()).await;
                launcher.remind(&monitor, "s").await.unwrap();
            };
            let until_waiting = async |count: u64| {
                let waiting = "SELECT FROM pg_locks WHERE NOT granted";
                eventually("a wait for the lock", async || {
                    blocker.execute(waiting, &[]).await.unwrap() == count
                })
                .await;
            };
            one.sql(
                "app",
                "CREATE SUBSCRIPTION s CONNECTION 'host=/missing' PUBLICATION p WITH (connect = false)",
            );

            // ALTER SUBSCRIPTION reads the row before it waits for the lock.
            blocker.batch_execute("BEGIN; COMMENT ON SUBSCRIPTION s IS NULL").await.unwrap();
            let disable = async {
                until_waiting(1).await;
                repair.batch_execute("ALTER SUBSCRIPTION s DISABLE").await.unwrap();
            };
            let unblock = async {
                until_waiting(2).await;
                blocker.batch_execute("ROLLBACK").await.unwrap();
            };
            tokio::join!(remind(), disable, unblock);
            remind().await;
            assert_eq!(one.sql("app", "SELECT subenabled FROM pg_subscription").trim(), "f");

            // This does not wake the launcher, which would sleep for three minutes.
            one.until(
                "app",
                "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'LogicalLauncherMain'",
            );
            one.sql("app", "UPDATE pg_subscription SET subenabled = true");
            remind().await;
            until("a worker", || one.log().contains("could not connect to the publisher")).await;
        }
    });
}
