//! Other tools' slots, and subscriptions to other servers, move with the writes.

use pgleap_agent::switchover::advance_idle;
use pgleap_agent::switchover::handover::{Background, recover};
use pgleap_postgres::sql;
use pgleap_proto::traffic::{HandoverOptions, Side};
use pgleap_system::error::Code;

use crate::ddl::{arrived, run_locally};
use crate::pair::{Pair, TAG, other, server_with};
use crate::postgres::Cluster;
use crate::resync::with_subscription_owner;
use crate::scenario;

/// Without a key, a repeated change shows as a second row.
const SCHEMA: &str = "CREATE TABLE feed (n int); CREATE PUBLICATION feed FOR TABLE feed";
const SLOTS: &str = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots WHERE slot_name !~ '^pgleap'";
const SUBSCRIPTIONS: &str = "SELECT subname, subenabled, subslotname, to_jsonb(s) @> '{\"subbinary\": true}', subsynccommit FROM pg_subscription s WHERE subname !~ '^pgleap'";

fn server(name: &str, major: u32) -> Cluster {
    server_with(name, major, "wal_retrieve_retry_interval = 100ms")
}

pub async fn pair_with(schema: &str) -> Pair {
    with_subscription_owner(Pair::over(server("old", 15), server("new", 18), &["app"], schema).await)
}

pub fn accept(pair: &mut Pair, accepted: &[&str], limit_ms: u64) {
    let accepted = accepted.iter().chain(&["new-databases"]).map(|&value| value.into()).collect();
    pair.handover_options = HandoverOptions { accepted, limit_ms };
}

fn conninfo(publisher: &Cluster) -> String {
    format!("'host=127.0.0.1 port={} user=other dbname=app password=hunter2'", publisher.node.port)
}

fn has_binary() -> bool {
    std::env::var("PGLEAP_OLD_MAJOR").map_or(true, |major| major.as_str() >= "14")
}

fn subscribe(name: &str, publisher: &Cluster) -> String {
    let binary = if has_binary() { "binary = true," } else { "" };
    let options = format!("copy_data = false, {binary} synchronous_commit = local");
    format!("CREATE SUBSCRIPTION {name} CONNECTION {} PUBLICATION feed WITH ({options})", conninfo(publisher))
}

/// A third server, whose database `app` feeds the pair, and whose database `postgres` is fed by it.
struct Chain {
    pair: Pair,
    third: Cluster,
}

impl Chain {
    async fn new() -> Chain {
        let (pair, third) = (pair_with(SCHEMA).await, server("third", 15));
        third.sql("app", SCHEMA);
        third.sql("postgres", SCHEMA);
        pair.old.sql("app", &subscribe("\"in ☃\"", &third).replace("WITH (", "WITH (slot_name = upstream, "));
        third.sql("postgres", &subscribe("downstream", &pair.old));
        Chain { pair, third }
    }

    fn write(&self) {
        self.third.sql("app", "INSERT INTO feed SELECT count(*) FROM feed");
    }

    /// Checks that every row passes through this primary exactly once, and that the other one has nothing left.
    fn check(&self, writer: Side) {
        let (primary, fenced) = (self.pair.server(writer), self.pair.server(other(writer)));
        self.write();
        let rows = "SELECT n FROM feed ORDER BY 1";
        let written = self.third.sql("app", rows);
        for (server, database) in [(primary, "app"), (fenced, "app"), (&self.third, "postgres")] {
            server.until(database, &format!("SELECT max(n) = {} FROM feed", written.lines().count() - 1));
            assert_eq!(server.sql(database, rows), written, "{}", server.node.name);
        }
        let binary = if has_binary() { 't' } else { 'f' };
        assert_eq!(primary.sql("app", SUBSCRIPTIONS), format!("in ☃|t|upstream|{binary}|local\n"));
        assert_eq!((fenced.sql("app", SUBSCRIPTIONS).trim(), fenced.sql("app", SLOTS).trim()), ("", ""));
    }

    fn repoint(&self, writer: Side) {
        let conninfo = conninfo(self.pair.server(writer));
        self.third.sql("postgres", &format!("ALTER SUBSCRIPTION downstream CONNECTION {conninfo}"));
    }
}

/// Puts a server's WAL position ahead.
fn switch_wal(server: &Cluster) {
    server.sql(
        "app",
        "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal() FROM generate_series(1, 4)",
    );
}

#[test]
fn slot_and_subscription_move_in_both_directions() {
    scenario("handover::slot_and_subscription_move_in_both_directions", async || {
        let chain = Chain::new().await;
        let Chain { pair, third } = &chain;
        for source in [Side::Old, Side::New, Side::Old] {
            third.sql("app", "SELECT pg_copy_logical_replication_slot('upstream', 'earlier')");
            chain.check(source);
            let token = pair.token();
            pair.arm(&token, source).await.unwrap();
            // The consumer remembers a position that the target has not reached.
            switch_wal(pair.server(source));
            chain.check(source);
            chain.write();
            let fenced = pair.fence(&token, 60_000).await.unwrap();
            chain.write();
            // Only the replication origin tells what was applied, as after a crash of the publisher.
            third.until("app", "SELECT NOT bool_or(active) FROM pg_replication_slots");
            let rewind = "SELECT pg_drop_replication_slot('upstream'), \
                pg_copy_logical_replication_slot('earlier', 'upstream'), pg_drop_replication_slot('earlier')";
            third.sql("app", rewind);
            let settled = pair.settle_with(&token, &fenced, true).await.unwrap();
            pair.seal(&token, fenced.lsn).await.unwrap();
            pair.lead(&token, other(source)).await.unwrap();
            pair.follow(&token, source, &settled.positions).await.unwrap();
            chain.repoint(other(source));
            chain.check(other(source));
            assert!(!format!("{fenced:?}").contains("hunter2"));
        }
    });
}

#[test]
fn interrupted_handover_is_rolled_back_or_completed() {
    scenario("handover::interrupted_handover_is_rolled_back_or_completed", async || {
        let mut chain = Chain::new().await;
        chain.check(Side::Old);
        let recover_on = async |server: &Cluster| {
            recover(&server.node, &sql::connect_any(&server.node).await.unwrap()).await.unwrap()
        };

        // The coordinator aborts just before the decision.
        chain.pair.decide(&chain.pair.token(), Side::Old).await.unwrap();
        chain.pair.restart_agent();
        for side in [Side::New, Side::Old] {
            recover_on(chain.pair.server(side)).await;
            assert_eq!(
                chain.pair.server(side).sql("app", SUBSCRIPTIONS),
                if has_binary() { "in ☃|f||t|local\n" } else { "in ☃|f||f|local\n" },
                "while fenced"
            );
            chain.pair.abort(&chain.pair.token(), side, Side::Old).await.unwrap();
        }
        chain.check(Side::Old);

        // No coordinator is left, and the fence expires.
        let token = chain.pair.token();
        chain.pair.arm(&token, Side::Old).await.unwrap();
        chain.pair.fence(&token, 1).await.unwrap();
        chain.pair.old.until("app", "SELECT current_setting('transaction_read_only') = 'off'");
        recover_on(&chain.pair.old).await;
        chain.check(Side::Old);

        // The agents and the target crash after the decision.
        let token = chain.pair.token();
        let (_, positions) = chain.pair.decide(&token, Side::Old).await.unwrap();
        chain.pair.restart_agent();
        let data = &chain.pair.new.node.data_dir;
        let log = format!("{data}/server.log");
        chain.pair.new.run("pg_ctl", &["-D", data, "-l", &log, "-m", "immediate", "-w", "-s", "restart"]);
        for _ in 0..2 {
            chain.pair.lead(&token, Side::New).await.unwrap();
            chain.pair.follow(&token, Side::Old, &positions).await.unwrap();
        }
        chain.repoint(Side::New);
        chain.check(Side::New);
    });
}

#[test]
fn what_cannot_be_handed_over_needs_consent() {
    scenario("handover::what_cannot_be_handed_over_needs_consent", async || {
        let mut chain = Chain::new().await;
        chain.check(Side::Old);
        let refused = async |pair: &Pair, name: &str, value: &str| {
            let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
            let is_named = error.message.contains(name) && error.hint.contains(&format!("--accept {value}"));
            assert!(error.is(Code::HandoverFailed) && is_named, "{error}");
        };
        let blocker = sql::connect(&chain.third.node, "postgres").await.unwrap();
        blocker.batch_execute("BEGIN; LOCK public.feed").await.unwrap();
        chain.write();
        chain.third.until("app", "SELECT NOT bool_and(granted) FROM pg_locks");
        accept(&mut chain.pair, &[], 100);
        refused(&chain.pair, "downstream", "consumers").await;
        drop(blocker);

        accept(&mut chain.pair, &[], 30_000);
        chain.third.sql("app", "ALTER ROLE other NOLOGIN");
        refused(&chain.pair, "in ☃", "subscriptions").await;
        chain.third.sql("app", "ALTER ROLE other LOGIN");
        let log = std::fs::read_to_string(format!("{}/server.log", chain.pair.new.node.data_dir)).unwrap();
        assert!(!log.contains("hunter2"), "{log}");

        chain.pair.old.sql("app", "SELECT pg_create_logical_replication_slot('unused', 'pgoutput')");
        chain.write();
        chain.pair.old.until("app", "SELECT count(*) = 3 FROM feed");
        refused(&chain.pair, "unused", "consumers").await;
        accept(&mut chain.pair, &["consumers", "subscriptions"], 30_000);
        chain.pair.switch(Side::Old).await;
        let Pair { old, new, cluster, .. } = &chain.pair;
        assert_eq!([old, new].map(|server| server.sql("app", SLOTS)), ["unused\n", "downstream\n"]);

        // The subscription that stayed writes to the fenced cluster.
        chain.write();
        old.until("app", "SELECT count(*) = 4 FROM feed");
        chain.pair.until_slots_are_idle(Side::Old);
        let found = advance_idle(cluster, &old.node, Side::Old).await.unwrap().local_rows;
        assert_eq!(
            Vec::from_iter(found.iter().map(|one| (one.table.as_str(), one.rows))),
            [("public.feed", 1)]
        );
    });
}

#[test]
fn rows_with_another_origin_are_local_writes() {
    scenario("handover::rows_with_another_origin_are_local_writes", async || {
        let pair = pair_with(SCHEMA).await;
        pair.old.sql("app", "INSERT INTO feed VALUES (1), (2)");
        arrived(&pair, Side::Old, "the rows");
        for (origin, rows) in [("repair", "(3), (4)"), ("tool", "(5)")] {
            run_locally(&pair, Side::New, &format!("SELECT pg_replication_origin_create('{origin}')"));
            let write = format!(
                "SELECT pg_replication_origin_session_setup('{origin}'); INSERT INTO feed VALUES {rows}"
            );
            run_locally(&pair, Side::New, &write);
        }
        let found = advance_idle(&pair.cluster, &pair.new.node, Side::New).await.unwrap().local_rows;
        assert_eq!(Vec::from_iter(found.iter().map(|one| one.rows)), [1]);
    });
}

#[test]
fn subscriber_follows_the_consumers_in_the_background() {
    scenario("handover::subscriber_follows_the_consumers_in_the_background", async || {
        let chain = Chain::new().await;
        let pair = &chain.pair;
        switch_wal(&pair.old);
        chain.check(Side::Old);
        let create = "SELECT pg_create_logical_replication_slot(name, 'pgoutput') FROM unnest('{downstream, own}'::name[]) AS name";
        pair.new.sql("app", create);
        chain.write();
        pair.new.until("app", "SELECT count(*) = 2 FROM feed");
        pair.new.sql("app", "CHECKPOINT");
        let [old, new] =
            [&pair.old, &pair.new].map(|server| server.sql("app", "SELECT pg_current_wal_flush_lsn()"));
        let background =
            Background::connect(&pair.place.config, &pair.cluster, Side::New, &pair.place.tls).await.unwrap();
        background.follow_consumers().await.unwrap();
        let advanced = format!(
            "{SLOTS} AND confirmed_flush_lsn >= '{}' AND pg_current_wal_lsn() > '{}'",
            new.trim(),
            old.trim()
        );
        assert_eq!(pair.new.sql("app", &advanced), "downstream\n");
        chain.write();
        pair.switch(Side::Old).await;
        chain.repoint(Side::New);
        chain.check(Side::New);
    });
}

#[test]
fn placeholder_on_version_10_is_dropped_when_it_retains_wal() {
    scenario("handover::placeholder_on_version_10_is_dropped_when_it_retains_wal", async || {
        let pair = with_subscription_owner(Pair::new(10, 18).await);
        pair.switch(Side::Old).await;
        let create = |slot: &str| format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')");
        let third = server("third", 15);
        pair.new.sql("app", "SET pgleap.local = on; CREATE PUBLICATION feed");
        third.sql("postgres", &subscribe("downstream", &pair.new));
        pair.new.until("app", "SELECT active FROM pg_replication_slots WHERE slot_name = 'downstream'");
        pair.old.sql("app", &format!("{}; {}", create("downstream"), create("own")));
        let background =
            Background::connect(&pair.place.config, &pair.cluster, Side::Old, &pair.place.tls).await.unwrap();
        background.follow_consumers().await.unwrap();
        assert_eq!(pair.old.sql("app", SLOTS), "downstream own\n");
        // More than 1 GiB.
        for _ in 0..17 {
            switch_wal(&pair.old);
        }
        background.follow_consumers().await.unwrap();
        assert_eq!(pair.old.sql("app", SLOTS), "own\n");
    });
}

#[test]
fn slot_that_was_left_behind_keeps_its_changes() {
    scenario("handover::slot_that_was_left_behind_keeps_its_changes", async || {
        let (mut pair, third) = (pair_with(SCHEMA).await, server("third", 15));
        pair.old.sql("app", "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')");
        pair.old.sql("app", "INSERT INTO feed SELECT generate_series(1, 100)");
        accept(&mut pair, &["consumers"], 30_000);
        pair.switch(Side::Old).await;
        // The consumer creates the slot that it misses.
        third.sql("postgres", SCHEMA);
        third.sql("postgres", &subscribe("feed", &pair.new));
        pair.new.until("app", "SELECT active FROM pg_replication_slots WHERE slot_name = 'feed'");
        let background =
            Background::connect(&pair.place.config, &pair.cluster, Side::Old, &pair.place.tls).await.unwrap();
        background.follow_consumers().await.unwrap();
        let unread = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('feed', NULL, NULL, 'proto_version', '1', \
            'publication_names', 'feed') WHERE get_byte(data, 0) = 73";
        assert_eq!(pair.old.sql("app", unread), "100\n");
        accept(&mut pair, &[], 30_000);
        let error = pair.arm(&pair.token(), Side::New).await.unwrap_err();
        assert!(error.is(Code::HandoverFailed) && error.message.contains("nothing has read"), "{error}");
        assert_eq!(pair.old.sql("app", &unread.replace("peek", "get")), "100\n");
        pair.switch(Side::New).await;
    });
}

#[test]
fn owner_can_dump_and_a_restored_copy_is_inert() {
    scenario("handover::owner_can_dump_and_a_restored_copy_is_inert", async || {
        let pair = pair_with(
            "ALTER DATABASE app OWNER TO client; SET ROLE client; CREATE TABLE t (id int PRIMARY KEY)",
        )
        .await;
        crate::ddl::identities(&pair);
        let old = &pair.old;
        old.sql("app", "ALTER TABLE t ADD v int; INSERT INTO t VALUES (1)");
        let [dump, list] = ["dump", "list"].map(|name| format!("{}/{name}", old.node.socket_dir));
        let third = server("third", 15);

        old.run("pg_dump", &["-U", "client", "-Fc", "-f", &dump, "app"]);
        let entries = old.run("pg_restore", &["-l", &dump]);
        std::fs::write(
            &list,
            Vec::from_iter(entries.lines().filter(|line| !line.contains("pgleap_"))).join("\n"),
        )
        .unwrap();
        third.sql("app", "ALTER DATABASE app OWNER TO client");
        third.run("pg_restore", &["-U", "client", "-e", "-L", &list, "-d", "app", &dump]);
        assert_eq!(third.sql("app", "TABLE t"), "1|\n");
        assert!(!third.run("pg_dump", &["app"]).contains("pgleap"));

        old.run("pg_dump", &["--no-subscriptions", "-Fc", "-f", &dump, "app"]);
        third.run("pg_restore", &["-e", "-d", "postgres", &dump]);
        third.sql("postgres", "CREATE TABLE later (v int); ALTER TABLE t DROP v");
        let traces = format!(
            "SELECT relreplident, (SELECT count(*) FROM {TAG}.ddl) FROM pg_class WHERE relname = 'later'"
        );
        assert_eq!(third.sql("postgres", &traces), "d|1\n");
    });
}

#[test]
fn anything_newer_than_the_preparation_aborts_the_attempt() {
    scenario("handover::anything_newer_than_the_preparation_aborts_the_attempt", async || {
        let mut pair = pair_with(SCHEMA).await;
        pair.old.sql("app", &format!("DROP DATABASE {}", sql::ident(crate::pair::DATABASES[1])));
        pair.handover_options.accepted.clear();
        for create in [
            "SELECT pg_create_logical_replication_slot('late', 'pgoutput')",
            "CREATE SUBSCRIPTION late CONNECTION '' PUBLICATION feed WITH (connect = false)",
            "CREATE DATABASE late ALLOW_CONNECTIONS false",
            "CREATE DATABASE late",
        ] {
            let token = pair.token();
            pair.arm(&token, Side::Old).await.unwrap();
            pair.old.sql("app", create);
            let error = pair.fence(&token, 60_000).await.unwrap_err();
            assert!(error.is(Code::HandoverFailed) && error.message.contains("\"late\""), "{error}");
            pair.old.sql("app", "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'late'");
            pair.old.sql("app", "DROP DATABASE IF EXISTS late");
        }
    });
}
