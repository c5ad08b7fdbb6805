//! The idle slots of a subscriber that writes enough WAL to get a reader.

use futures::FutureExt;
use pgleap_agent::switchover::advance_idle;
use pgleap_host::fence::hold_idle_slot;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;

use crate::pair::{Pair, SCHEMA, other, server_with};
use crate::scenario;

const READER: &str = "FROM pg_stat_replication WHERE application_name = 'pgleap_local_writes'";
const FILL: &str = "SELECT pg_logical_emit_message(true, '', repeat('x', 5 << 20))";

async fn pair() -> Pair {
    let server = |name: &str, major: u32| {
        let server = server_with(name, major, "wal_retrieve_retry_interval = 100ms");
        if server.node.major >= 14 {
            server.sql("app", "ALTER DATABASE app SET logical_decoding_work_mem = '1MB'");
        }
        server
    };
    Pair::over(server("old", 15), server("new", 18), &["app"], SCHEMA).await
}

/// Returns the number of local writes.
async fn advance(pair: &Pair, side: Side) -> u64 {
    pair.until_slots_are_idle(side);
    let idle = advance_idle(&pair.cluster, &pair.server(side).node, side).await.unwrap();
    idle.local_rows.iter().map(|table| table.rows).sum()
}

/// About 6 MB in one transaction.
fn replicate(pair: &Pair, side: Side) {
    let insert =
        "INSERT INTO t (v) SELECT repeat('x', 1500) FROM generate_series(1, 4000); SELECT max(id) FROM t";
    let id = pair.server(other(side)).sql("app", insert);
    pair.server(side).until("app", &format!("SELECT true FROM t WHERE id = {id}"));
}

#[test]
fn wal_is_read_once_and_the_switchover_frees_the_slot() {
    scenario("idle_slots::wal_is_read_once_and_the_switchover_frees_the_slot", async || {
        let pair = pair().await;
        for side in [Side::New, Side::Old] {
            let value = |sql: &str| pair.server(side).sql("app", sql).trim().to_owned();
            let lsn =
                |of: &str| value(&format!("SELECT {of} FROM pg_replication_slots")).parse::<Lsn>().unwrap();
            let start = lsn("restart_lsn");
            let mut readers = Vec::new();
            for _ in 0..3 {
                replicate(&pair, side);
                assert_eq!(advance(&pair, side).await, 0);
                readers.push(value(&format!("SELECT pid {READER}")));
            }
            // Nothing else can have read the slot.
            assert!(readers.iter().all(|pid| !pid.is_empty() && *pid == readers[0]), "{readers:?}");
            let io = std::fs::read_to_string(format!("/proc/{}/io", readers[0])).unwrap();
            let read: u64 = io.split_whitespace().nth(1).unwrap().parse().unwrap();
            let written = lsn("confirmed_flush_lsn").since(start);
            assert!(read < 2 * written, "read {read} of {written} bytes");

            replicate(&pair, side);
            let end = lsn("pg_current_wal_lsn()");
            pair.arm(&pair.token(), other(side)).await.unwrap();
            assert!(lsn("restart_lsn") >= end);
            replicate(&pair, side);
            assert_eq!(advance(&pair, side).await, 0);
            pair.switch(other(side)).await;
            assert_eq!(value(&format!("SELECT count(*) {READER}")), "0");
        }
    });
}

async fn finds_every_local_write(pair: &Pair, side: Side) {
    let server = pair.server(side);
    let session = pgleap_postgres::sql::connect(&server.node, "app").await.unwrap();
    let run = async |sql: &str| session.batch_execute(sql).await.unwrap();
    let many = "INSERT INTO public.t SELECT -n, repeat('x', 1500) FROM generate_series";
    for (sql, rows) in [
        ("INSERT INTO public.t VALUES (-1, repeat('x', 3 << 20))", 1),
        ("UPDATE public.t SET v = ''", 1),
        ("DELETE FROM public.t", 1),
        (&format!("{many}(1, 2000) n; ROLLBACK; BEGIN"), 0),
        (&format!("{many}(1, 2000) n; SAVEPOINT s; {many}(2001, 4000) n; ROLLBACK TO s"), 2000),
        ("TRUNCATE public.t", 1),
        (
            "SELECT pg_replication_origin_create('tool'); SELECT pg_replication_origin_session_setup('tool'); \
             INSERT INTO public.t VALUES (-1, '')",
            1,
        ),
    ] {
        // The slot passes the changes before they are committed.
        run(&format!("BEGIN; {sql}")).await;
        server.sql("app", FILL);
        assert_eq!(advance(pair, side).await, 0, "{sql}");
        assert_eq!(server.sql("app", &format!("SELECT count(*) {READER}")), "1\n", "{sql}");
        run("COMMIT").await;
        server.sql("app", FILL);
        if sql.starts_with("TRUNCATE") {
            let error = pair.arm(&pair.token(), other(side)).await.unwrap_err();
            assert!(error.is(Code::AttemptLocalWrites), "{error}");
        }
        assert_eq!(advance(pair, side).await, rows, "{sql}");
        if rows > 0 {
            run("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots").await;
        }
    }
}

#[test]
fn reader_stops_at_local_writes_on_the_new_version() {
    scenario("idle_slots::reader_stops_at_local_writes_on_the_new_version", async || {
        finds_every_local_write(&pair().await, Side::New).await;
    });
}

#[test]
fn reader_stops_at_local_writes_on_the_old_version() {
    scenario("idle_slots::reader_stops_at_local_writes_on_the_old_version", async || {
        let pair = pair().await;
        pair.switch(Side::Old).await;
        finds_every_local_write(&pair, Side::Old).await;
    });
}

#[test]
fn reader_is_no_synchronous_standby_and_allows_a_shutdown() {
    scenario("idle_slots::reader_is_no_synchronous_standby_and_allows_a_shutdown", async || {
        let pair = pair().await;
        pair.new.sql("app", "ALTER SYSTEM SET synchronous_standby_names = '*'");
        pair.new.sql("app", "SELECT pg_reload_conf()");
        replicate(&pair, Side::New);
        assert_eq!(advance(&pair, Side::New).await, 0);
        pair.new.until("app", &format!("SELECT sync_state = 'async' {READER}"));
        // The reader may not confirm this yet. After the restart, it has to leave the WAL senders to others.
        replicate(&pair, Side::New);
        pair.new.sql("app", "ALTER SYSTEM SET max_wal_senders = 3");
        pair.new.restart("fast");
        assert_eq!(advance(&pair, Side::New).await, 0);
        assert_eq!(pair.new.sql("app", &format!("SELECT count(*) {READER}")), "0\n");
    });
}

#[test]
fn slow_reader_is_bypassed_without_missing_a_local_write() {
    scenario("idle_slots::slow_reader_is_bypassed_without_missing_a_local_write", async || {
        let pair = pair().await;
        pair.switch(Side::Old).await;
        let local = pgleap_postgres::sql::connect(&pair.old.node, "app").await.unwrap();
        for rows in [0, 1] {
            // A new reader waits for this lock at its first change, and test_decoding does not.
            let blocker = pgleap_postgres::sql::connect(&pair.old.node, "app").await.unwrap();
            replicate(&pair, Side::Old);
            let write = format!("INSERT INTO public.t SELECT -1, '' FROM generate_series(1, {rows})");
            local.batch_execute(&write).await.unwrap();
            pair.old.sql("app", &format!("{FILL} FROM generate_series(1, 7)"));
            if rows == 0 {
                blocker.batch_execute("BEGIN; LOCK pg_publication_rel").await.unwrap();
            }
            assert_eq!(advance(&pair, Side::Old).await, rows);
            assert_eq!(pair.old.sql("app", &format!("SELECT count(*) {READER}")), "0\n");
        }
    });
}

#[test]
fn count_excludes_other_statements_on_its_slot() {
    scenario("idle_slots::count_excludes_other_statements_on_its_slot", async || {
        let pair = pair().await;
        let (node, slot) = (&pair.new.node, &pair.cluster.databases[0].reverse_slot);
        pair.new.sql("app", "SET transaction_read_only = off; INSERT INTO t VALUES (-1, 'local')");
        // The output plugin needs this catalog for the first row.
        let blocker = pgleap_postgres::sql::connect(node, "app").await.unwrap();
        blocker.batch_execute("BEGIN READ WRITE; LOCK pg_publication").await.unwrap();
        let observe = async {
            let is_read = "SELECT FROM pg_replication_slots WHERE slot_name::text = $1 AND active";
            while blocker.execute(is_read, &[slot]).await.unwrap() == 0 {}
            let is_free = hold_idle_slot(node, slot).now_or_never().is_some();
            blocker.batch_execute("ROLLBACK").await.unwrap();
            is_free
        };
        assert_eq!(tokio::join!(advance(&pair, Side::New), observe), (1, false));
    });
}
