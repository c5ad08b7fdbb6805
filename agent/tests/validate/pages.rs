//! Tables that are read in ranges of pages: what happens between two ranges, and what it costs.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pgleap_agent::replication::validate::side::{MaxRate, Throttle};
use pgleap_host::state::records;
use tokio::sync::Notify;
use tokio_postgres::error::SqlState;

use super::*;

const ROWS: u64 = 12_000;
const KEYS: [&str; 2] = ["PRIMARY KEY", ""];

/// Ten rows in each of 1200 pages.
fn table(key: &str) -> String {
    format!(
        "DROP TABLE IF EXISTS t; CREATE TABLE t (id uuid {key}, n int, v char(750)) WITH (autovacuum_enabled = off); \
         INSERT INTO t SELECT md5(n::text)::uuid, n, '' FROM generate_series(1, {ROWS}) n; ANALYZE t"
    )
}

/// What a [`Hooked`] publisher does with a request.
enum Then {
    Read,
    TimeOut,
    Hang,
}

struct Hooked<F>(F);

#[async_trait]
impl<F: Fn(&HashRowsRequest) -> Then + Send + Sync> Source for Hooked<F> {
    async fn tables(&self, request: TablesRequest) -> Result<TablesReply> {
        Local.tables(request).await
    }
    async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        match self.0(&request) {
            Then::Read => Local.hash_rows(request).await,
            Then::TimeOut => Ok(HashRowsReply { timed_out: true, ..Default::default() }),
            Then::Hang => std::future::pending().await,
        }
    }
    async fn written_rows(&self, request: HashRowsRequest) -> Result<Replies> {
        match self.0(&request) {
            Then::Read => Local.written_rows(request).await,
            _ => Ok(Box::pin(futures::stream::iter([self.hash_rows(request).await]))),
        }
    }
    async fn slot_positions(&self, request: SlotPositionsRequest) -> Result<SlotPositionsReply> {
        Local.slot_positions(request).await
    }
}

/// Two servers without replication.
#[derive(Clone)]
struct Servers(Arc<[Cluster; 2]>);

impl Servers {
    fn start(old_major: u32) -> Servers {
        let start = |(name, major)| Cluster::start(name, major, &binaries(major), "autovacuum = off");
        Servers(Arc::new([("o1", old_major), ("n1", 18)].map(start)))
    }

    fn both(&self, statements: &str) {
        self.0.iter().for_each(|server| drop(server.sql("postgres", statements)));
    }

    fn subscriber(&self, statements: &str) {
        self.0[1].sql("postgres", statements);
    }

    /// Reads 100 pages at a time.
    fn comparison(&self, hook: impl Fn(&HashRowsRequest) -> Then + Send + Sync + 'static) -> Comparison {
        Comparison {
            publisher: Arc::new(Side::new(self.0[0].node.clone(), Box::new(Hooked(hook)), 0)),
            databases: vec!["postgres".into()],
            parallel: 1,
            chunk_rows: 1000,
            ..comparison(&self.0[0], &self.0[1], || Box::new(Local))
        }
    }

    /// Runs the statements on both servers when half of the table has been read for the first time.
    async fn compare_with(&self, statements: &'static str) -> ValidatedOutput {
        let servers = self.clone();
        let once = Arc::new(std::sync::Once::new());
        let has_run = once.clone();
        let comparison = self.comparison(move |request| {
            if first_page(request) >= 600 {
                once.call_once(|| servers.both(statements));
            }
            Then::Read
        });
        let output = comparison.run(Reporter::default()).await.unwrap();
        assert!(has_run.is_completed(), "it was not read by pages: {output:?}");
        output
    }
}

fn first_page(request: &HashRowsRequest) -> u64 {
    request.pages.unwrap_or_default().start
}

fn differing_rows(output: &ValidatedOutput) -> Vec<u64> {
    output.differing.iter().map(|table| table.rows).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_are_found_in_any_layout_and_version() {
    for major in [11, 15] {
        let servers = Servers::start(major);
        servers.both("CREATE ROLE maker");
        for key in KEYS {
            servers.both(&table(key));
            servers.both("ALTER TABLE t OWNER TO maker, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY");
            servers.subscriber("CREATE INDEX shuffled ON t (id); ALTER TABLE t SET (fillfactor = 80); CLUSTER t USING shuffled");
            let equal = servers.compare_with("SELECT").await;
            assert_eq!((equal.rows, equal.differing, equal.notes), (ROWS, vec![], vec![]), "{major} {key}");
            servers.subscriber(
                "DELETE FROM t WHERE n IN (1, 12000); UPDATE t SET v = 'x' WHERE n = 1000; \
                 INSERT INTO t VALUES (md5('')::uuid, 0, ''); INSERT INTO t SELECT * FROM t WHERE n = 5 ON CONFLICT DO NOTHING",
            );
            let output = servers.compare_with("SELECT").await;
            assert_eq!(differing_rows(&output), [if key.is_empty() { 6 } else { 4 }], "{major} {output:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_row_is_found_although_it_moves_to_a_page_that_was_read() {
    for major in [11, 15] {
        let servers = Servers::start(major);
        servers.both(&table("PRIMARY KEY"));
        if major == 15 {
            // The order of the key does not matter.
            servers.both("ALTER TABLE t ALTER id TYPE text");
            servers.subscriber("ALTER TABLE t ALTER id TYPE text COLLATE \"en-x-icu\"");
        }
        // VACUUM ignores dead rows in less than 2% of the pages.
        servers.both("DELETE FROM t WHERE n / 400 = 1");
        servers.both("VACUUM t");
        servers.subscriber("DELETE FROM t WHERE n IN (200, 11000)");
        let output =
            servers.compare_with("UPDATE t SET v = 'moved' WHERE n IN (200, 201, 11000, 11001)").await;
        assert_eq!(servers.0[0].sql("postgres", "SELECT ctid < '(99,0)' FROM t WHERE n = 11000").trim(), "t");
        assert_eq!(differing_rows(&output), [2], "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_between_two_ranges_hides_no_difference() {
    let servers = Servers::start(15);
    servers.both("CREATE TYPE mood AS ENUM ('sad')");
    let reverse = "CREATE INDEX backward ON t (n DESC); CLUSTER t USING backward";
    for (key, missing, ddl) in [
        ("PRIMARY KEY", 11000, reverse),
        ("", 11000, reverse),
        ("", 7, "ALTER TABLE t ADD more int"),
        ("", 7, "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'"),
    ] {
        servers.both(&format!("{}; ALTER TABLE t ADD m mood DEFAULT 'sad'", table(key)));
        servers.subscriber(&format!("DELETE FROM t WHERE n = {missing}"));
        let output = servers.compare_with(ddl).await;
        assert_eq!((output.rows, differing_rows(&output)), (ROWS, vec![1]), "{ddl}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_step_resumes_within_a_table() {
    let servers = Servers::start(15);
    servers.both(&table("PRIMARY KEY"));
    servers.subscriber("DELETE FROM t WHERE n IN (7, 11000)");
    let directory = tempfile::tempdir().unwrap();
    let progress = |primaries: &str| {
        Arc::new(Progress::of_step(directory.path(), "op-1", Scope::default(), primaries.into()).unwrap())
    };
    for (primaries, expected_start) in [("o1 n1", 600), ("o2 n1", 0)] {
        let hangs = Arc::new(Notify::new());
        let hang = hangs.clone();
        // A timeout causes a checkpoint.
        let first = servers.comparison(move |request| match request.pages.unwrap_or_default() {
            pages if pages.start < 600 => Then::Read,
            pages if pages.end == 700 => Then::TimeOut,
            _ => {
                hang.notify_one();
                Then::Hang
            }
        });
        let first = Comparison { progress: progress("o1 n1"), ..first };
        tokio::select! {
            output = first.run(Reporter::default()) => panic!("it has ended: {output:?}"),
            () = hangs.notified() => {}
        }
        Progress::begin(directory.path(), "op-1", Scope::default()).discard().unwrap();

        let start = Arc::new(AtomicU64::new(u64::MAX));
        let lowest = start.clone();
        let second = servers.comparison(move |request| {
            if request.pages.is_some_and(|pages| pages.end > 0) {
                lowest.fetch_min(first_page(request), Relaxed);
            }
            Then::Read
        });
        let output =
            Comparison { progress: progress(primaries), ..second }.run(Reporter::default()).await.unwrap();
        assert_eq!(
            (start.load(Relaxed), output.rows, differing_rows(&output)),
            (expected_start, ROWS, vec![2])
        );
        assert_eq!(
            directory.path().join("comparisons/op-1").read_dir().unwrap().count(),
            1,
            "only the result"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_time_out_are_divided() {
    let servers = Servers::start(15);
    servers.both(&table("PRIMARY KEY"));
    servers.subscriber("DELETE FROM t WHERE n = 7");
    let comparison = servers.comparison(|request| {
        let is_long = request.pages.is_some_and(|pages| pages.end > pages.start + 60) || request.limit > 600;
        if is_long || request.written_since > 0 { Then::TimeOut } else { Then::Read }
    });
    let output = comparison.run(Reporter::default()).await.unwrap();
    assert_eq!((output.tables, output.rows, differing_rows(&output)), (1, ROWS, vec![1]), "{output:?}");
    assert!(output.notes.concat().contains("max_snapshot"), "{output:?}");

    let output = servers.comparison(|_| Then::TimeOut).run(Reporter::default()).await.unwrap();
    assert!(differing(&output)["public.t"].1.contains("could not be compared"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn read_gives_way_to_ddl_and_ends_at_its_limit() {
    let server = Cluster::start("o1", 15, &binaries(15), "");
    // The planner evaluates the call.
    server.sql(
        "postgres",
        "CREATE FUNCTION slow() RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$BEGIN \
           PERFORM pg_sleep(600) WHERE current_setting('application_name') = 'pgleap'; RETURN 0; END$$; \
         CREATE TABLE t (n int); CREATE INDEX ON t ((n + slow()))",
    );
    let request = |timeout_ms| HashRowsRequest {
        node: Some(server.node.clone()),
        database: "postgres".into(),
        schema: "public".into(),
        table: "t".into(),
        limit: 1,
        timeout_ms,
        ..Default::default()
    };
    let read = tokio::spawn(Local.hash_rows(request(0)));
    server.until("postgres", "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
    server.sql("postgres", "SET lock_timeout = '30s'; ALTER TABLE t ADD more int");
    assert!(read.await.unwrap().unwrap_err().has_sqlstate(&SqlState::LOCK_NOT_AVAILABLE));

    assert!(Local.hash_rows(request(3000)).await.unwrap().timed_out);
    server.until("postgres", "SELECT count(*) = 0 FROM pg_locks WHERE relation = 't'::regclass");
}

#[tokio::test(flavor = "multi_thread")]
async fn throttle_takes_effect_between_two_reads() {
    let servers = Servers::start(15);
    servers.both(&table(""));
    let directory = tempfile::tempdir().unwrap();
    let throttle = |rate| records::save(directory.path(), "op-1", "n1", &MaxRate(rate)).unwrap();
    let reads = Arc::new(AtomicU64::new(0));
    let counted = reads.clone();
    let source = Hooked(move |_: &HashRowsRequest| {
        counted.fetch_add(1, Relaxed);
        Then::Read
    });
    let mut side = Side::new(servers.0[0].node.clone(), Box::new(source), 0);
    side.throttle =
        Some(Throttle { state_dir: directory.path().into(), operation: "op-1".into(), node: "n1".into() });
    let request = HashRowsRequest {
        database: "postgres".into(),
        schema: "public".into(),
        table: "t".into(),
        pages: Some(pgleap_proto::agent::PageRange { start: 0, end: 100 }),
        ..Default::default()
    };
    throttle(1);
    assert_eq!(side.hash_rows(request.clone()).await.unwrap().bytes_read, 100 * 8192);
    let mut next = Box::pin(side.hash_rows(request));
    assert!(futures::poll!(&mut next).is_pending());
    assert_eq!(reads.load(Relaxed), 1);
    throttle(0);
    assert_eq!(next.await.unwrap().rows, 1000);
}

/// The tables are several times as large as the publisher's shared buffers. Rows are written before each range.
#[tokio::test(flavor = "multi_thread")]
async fn pages_are_read_twice_under_writes() {
    for key in KEYS {
        let old = Cluster::start("o1", 15, &binaries(15), "wal_level = logical\nshared_buffers = 2MB");
        old.sql("postgres", "CREATE DATABASE app");
        old.sql(
            "app",
            &format!("{}; CREATE INDEX ON t (n); ALTER TABLE t REPLICA IDENTITY FULL", table(key)),
        );
        let clusters = Arc::new(Replication::of(old, &binaries(18)));
        // A process reports its counts when it ends.
        let blocks = || {
            let others = "FROM pg_stat_activity WHERE application_name IN ('pgleap', 'psql') AND pid <> pg_backend_pid()";
            clusters.old.until("app", &format!("SELECT count(pg_terminate_backend(pid)) = 0 {others}"));
            clusters
                .old
                .sql("app", "SELECT heap_blks_read FROM pg_statio_user_tables")
                .trim()
                .parse::<u64>()
                .unwrap()
        };
        clusters.old.until("app", "SELECT count(*) = 1 FROM pg_stat_replication");
        let before = blocks();
        let writer = clusters.clone();
        let written = Arc::new(AtomicU64::new(0));
        let counted = written.clone();
        let source = Hooked(move |request: &HashRowsRequest| {
            if request.pages.is_some() || request.only_last || request.key.is_empty() {
                let n = counted.fetch_add(3, Relaxed) * 1777 % ROWS;
                let writes = format!(
                    "SET track_counts = off; UPDATE t SET v = 'x' WHERE n = {n}; DELETE FROM t WHERE n = {ROWS} - {n}; \
                     INSERT INTO t VALUES (gen_random_uuid(), -1, '')"
                );
                writer.old.sql("app", &writes);
            }
            Then::Read
        });
        let publisher = Arc::new(Side::new(clusters.old.node.clone(), Box::new(source), 0));
        let comparison = Comparison {
            applied: Arc::new(SlotWait::new(publisher.clone(), [("app".to_owned(), "fwd".to_owned())])),
            publisher,
            databases: vec!["app".into()],
            ..comparison(&clusters.old, &clusters.new, || Box::new(Local))
        };
        assert_eq!(comparison.run(Reporter::default()).await.unwrap().differing, []);
        let read = blocks() - before;
        eprintln!("{key:?}: {read} reads of 1200 pages, {written:?} rows written");
        assert!((1000..=2 * 1200 + written.load(Relaxed)).contains(&read), "{key:?}: {read}");
    }
}
