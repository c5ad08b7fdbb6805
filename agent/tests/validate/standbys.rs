//! Large tables are read on a standby of the publisher.

use pgleap_agent::replication::validate::standbys::Standbys;

use super::*;

/// Each table has 1200 pages. Planning a query of `random` calls the function `guard`.
const TABLES: &str = "CREATE SCHEMA tag; CREATE FUNCTION tag.send_definition() RETURNS int RETURN 0;
    CREATE FUNCTION tag.drop_reader_roles() RETURNS int RETURN 0;
    CREATE ROLE app; GRANT ALL ON SCHEMA public TO app; SET ROLE app;
    CREATE FUNCTION guard() RETURNS int IMMUTABLE LANGUAGE plpgsql AS
      $$ BEGIN ASSERT current_user <> 'postgres' OR NOT pg_is_in_recovery(); RETURN 0; END $$;
    CREATE TABLE keyless AS SELECT md5(n::text)::uuid AS id, n, ''::char(750) AS v FROM generate_series(1, 12000) n;
    CREATE TABLE serial AS TABLE keyless; ALTER TABLE serial ADD PRIMARY KEY (n);
    CREATE TABLE random AS TABLE keyless; ALTER TABLE random ADD PRIMARY KEY (id); CREATE INDEX ON random ((n + guard()));
    ANALYZE keyless, serial, random";
const DELETE: &str =
    "DELETE FROM keyless WHERE n = 7; DELETE FROM serial WHERE n = 7; DELETE FROM random WHERE n = 7";

/// The publisher, its standby and the subscriber.
fn servers() -> [Cluster; 3] {
    let [old, new] = [("o1", 15), ("n1", 18)].map(|(name, major)| {
        let server =
            Cluster::start(name, major, &binaries(major), "autovacuum = off\nhot_standby_feedback = on");
        server.sql("postgres", TABLES);
        server
    });
    let standby = old.replica("o2");
    standby.until("postgres", "SELECT count(*) = 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'");
    [old, standby, new]
}

async fn compare([old, standby, new]: &[Cluster; 3]) -> ValidatedOutput {
    let mut publisher = Side::new(old.node.clone(), Box::new(Local), 0);
    publisher.standbys = Standbys::new("tag");
    publisher.standbys.add(&standby.node, Ok(Box::new(Local)));
    let comparison = Comparison {
        publisher: Arc::new(publisher),
        databases: vec!["postgres".into()],
        chunk_rows: 4000,
        ..comparison(old, new, || Box::new(Local))
    };
    let output = comparison.run(Reporter::default()).await.unwrap();
    assert_eq!(Vec::from_iter(output.differing.iter().map(|table| table.rows)), [1; 3], "{output:?}");
    assert_eq!(old.sql("postgres", "SELECT count(*) FROM pg_roles WHERE rolname ~ '^tag_'").trim(), "0");
    output
}

/// A clean restart saves the counters of all sessions.
fn pages_read(server: &Cluster) -> u64 {
    server.restart("fast");
    server.sql("postgres", "SELECT sum(heap_blks_read) FROM pg_statio_user_tables").trim().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_are_found_without_scanning_the_primary() {
    let servers @ [old, standby, new] = &servers();
    new.sql("postgres", DELETE);
    let before = pages_read(old);
    standby.restart("fast");
    old.until("postgres", "SELECT count(*) = 1 FROM pg_stat_replication WHERE state = 'streaming'");
    assert_eq!(compare(servers).await.notes, [""; 0]);
    let pages = pages_read(old) - before;
    assert!(pages < 20, "{pages}");
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_that_lags_hides_no_difference() {
    let servers @ [old, standby, _] = &servers();
    // As after an interrupted validation.
    let create = pgleap_postgres::run_as::read::set_standby_functions("tag", Some("serial"));
    old.sql("postgres", &format!("BEGIN; {create}; COMMIT"));
    standby.until("postgres", "SELECT count(*) = 1 FROM pg_proc WHERE proname ~ '^read_as_'");
    standby.sql("postgres", "SELECT pg_wal_replay_pause()");
    old.sql("postgres", DELETE);
    let notes = compare(servers).await.notes.concat();
    assert!(notes.contains("standby o2 failed: the node lags"), "{notes}");
}
