//! Comparisons of rows and indexes, directly and as a step.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn validation_finds_every_kind_of_difference() {
    let (old, new) = two_clusters();
    old.sql(DATABASE, SCHEMA);
    new.sql(DATABASE, SCHEMA);
    let compare = || comparison(&old, &new, || Box::new(Local));

    let equal = compare().run(Reporter::default()).await.unwrap();
    assert_eq!(equal.differing, [], "{equal:?}");
    assert_eq!(equal.notes, [] as [&str; 0]);
    assert_eq!(equal.tables, 20);
    let rows: u64 = old
        .sql(DATABASE, "SELECT 5000 + (SELECT count(*) FROM composite) + 3000 + 4000 + 3 + 1000 + 1000 + 100 + 3 + 1 + 1 + 3 + 0 + 1 + 300 + 5 + 210001")
        .trim()
        .parse()
        .unwrap();
    assert_eq!(equal.rows, rows);

    new.sql(
        DATABASE,
        r#"
        DELETE FROM plain WHERE id = 4321;
        UPDATE plain SET f = f + 0.0000001 WHERE id = 77;
        INSERT INTO plain (id, t) VALUES (100000, 'extra'), (-5, 'extra');
        UPDATE composite SET v = -1 WHERE (b, a) = (SELECT b, a FROM composite ORDER BY b DESC, a LIMIT 1);
        DELETE FROM texts WHERE v = 1500;
        INSERT INTO keyless VALUES (3, 'x3');
        DELETE FROM keyless WHERE a = 4;
        UPDATE nokeys_unique SET b = 2 WHERE ctid = '(0,1)';
        DELETE FROM parts_2 WHERE id = (SELECT min(id) FROM parts_2);
        UPDATE huge SET b = set_byte(b, 1000, 255) WHERE id = 2;
        UPDATE child SET extra = NULL;
        UPDATE kinds SET tz = '12:00:00.5+05:31' WHERE id = 600;
        INSERT INTO empty_table VALUES (1);
        INSERT INTO no_columns DEFAULT VALUES;
        UPDATE large SET v = v || ' ' WHERE id IN (1, 105000, 210000);
        ALTER TABLE generated ADD COLUMN more int;
        DROP TABLE by_unique;
        CREATE TABLE stray (id int);
        UPDATE "Odd ""name" SET "ROW" = '(1.5,2.0000001)' WHERE "a,b" = '{1,2}';
        "#,
    );
    let different = compare().run(Reporter::default()).await.unwrap();
    let found = differing(&different);
    let expected = [
        ("public.Odd \"name", 1, "key ({1,2}): different content on n1, in ROW"),
        ("public.by_unique", 0, "missing on n1"),
        ("public.child", 1, " on o1"),
        ("public.composite", 1, "on n1, in v"),
        ("public.empty_table", 1, "key (1): only on n1"),
        ("public.generated", 0, "columns differ"),
        ("public.huge", 1, "key (2): different content on n1, in b"),
        ("public.keyless", 9, "8 on o1, 9 on n1"),
        ("public.kinds", 1, "on n1, in tz"),
        ("public.large", 3, "key (105000): different content on n1, in v"),
        ("public.no_columns", 1, "1 on o1, 2 on n1"),
        ("public.nokeys_unique", 2, " on n1"),
        ("public.parts_2", 1, "missing on n1"),
        ("public.plain", 4, "key (4321): missing on n1"),
        ("public.stray", 0, "on n1 only"),
        ("public.texts", 1, "missing on n1"),
    ];
    let names: Vec<_> = found.keys().copied().collect();
    assert_eq!(names, expected.iter().map(|(name, ..)| *name).collect::<Vec<_>>(), "{found:#?}");
    for (name, rows, example) in expected {
        let (actual_rows, actual) = &found[name];
        assert!(actual.contains(example), "{name}: {actual}");
        if name != "public.child" {
            assert_eq!(*actual_rows, rows, "{name}: {actual}");
        }
    }
}

/// A part of the tables, a share of the rows, and what is left after an interruption.
#[tokio::test(flavor = "multi_thread")]
async fn validation_compares_only_what_was_asked_for() {
    let (old, new) = two_clusters();
    for cluster in [&old, &new] {
        cluster.sql(DATABASE, SCHEMA);
    }
    new.sql(DATABASE, "DELETE FROM parts WHERE id = 7; DELETE FROM plain WHERE id = 7");
    let directory = tempfile::tempdir().unwrap();
    let compare = async |progress: Progress| {
        let progress = Arc::new(progress);
        let comparison = Comparison { progress, ..comparison(&old, &new, || Box::new(Local)) };
        comparison.run(Reporter::default()).await
    };
    let begin = |tables: &[&str], sample_percent| {
        let tables = tables.iter().map(|&table| table.to_owned()).collect();
        Progress::begin(directory.path(), "op-1", Scope { tables, sample_percent, skips_rows: false })
    };
    let part = compare(begin(&["parts", "public.comp*"], 0)).await.unwrap();
    assert_eq!((part.tables, differing(&part).len()), (3, 1), "{part:#?}");
    begin(&["large"], 0).flush().unwrap();
    let unknown = compare(begin(&["plain", "plane"], 0)).await.unwrap_err();
    assert!(unknown.message.contains("\"plane\""), "{unknown}");
    let interrupted = Progress::resume(directory.path(), "op-1").unwrap().expect("lost by a typing error");
    assert_eq!(interrupted.scope().tables, ["large"]);

    let sample = compare(begin(&["large"], 10)).await.unwrap();
    assert!(sample.notes[0].contains("sample of 10%"), "{sample:#?}");
    // 303 chunks, of which one in ten is compared.
    let most = CHUNK_ROWS * 90;
    assert!(sample.differing.is_empty() && (1..most).contains(&sample.rows), "{sample:#?}");

    // As if it had been interrupted after all tables but the one that differs.
    let progress = begin(&["plain", "texts", "huge"], 0);
    progress.table((DATABASE, "public.huge"), 3).unwrap();
    progress.table((DATABASE, "public.texts"), 3000).unwrap();
    new.sql(DATABASE, "DELETE FROM texts");
    let rest = compare(progress).await.unwrap();
    assert_eq!((rest.tables, rest.rows), (3, 8003), "{rest:#?}");
    assert_eq!(differing(&rest).keys().copied().collect::<Vec<_>>(), ["public.plain"], "{rest:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_indexes_are_found() {
    let cluster = Cluster::start("n1", 18, &binaries(18), "");
    cluster.sql("postgres", "CREATE DATABASE app");
    cluster.sql(
        "app",
        "CREATE TABLE sound (id int PRIMARY KEY, v text); INSERT INTO sound SELECT n, n FROM generate_series(1, 1000) n; \
         CREATE FUNCTION sorted(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1'; \
         CREATE TABLE wrong (id int); INSERT INTO wrong SELECT generate_series(1, 1000); CREATE INDEX wrong_idx ON wrong (sorted(id)); \
         CREATE OR REPLACE FUNCTION sorted(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT -$1'",
    );
    let check = async |tables: &[&str]| {
        let tables = tables.iter().map(|&table| table.to_owned()).collect();
        let node = Some(cluster.node.clone());
        let params = CheckIndexes { node, databases: vec!["app".into()], tables };
        indexes::check(&params, &Reporter::default()).await
    };
    let found = check(&[]).await.unwrap();
    // The TOAST table of `sound` has an index, too.
    assert_eq!((found.indexes, found.damaged.len()), (3, 1), "{found:#?}");
    assert_eq!(
        (found.damaged[0].index.as_str(), found.damaged[0].table.as_str()),
        ("public.wrong_idx", "public.wrong")
    );
    assert!(found.damaged[0].error.contains("lacks matching index tuple"), "{found:#?}");
    assert_eq!(cluster.sql("app", "SELECT count(*) FROM pg_extension WHERE extname = 'amcheck'").trim(), "0");

    // A check ends with its caller, also within a statement that would take ten minutes.
    cluster.sql(
        "app",
        "CREATE FUNCTION slow(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1'; \
         CREATE TABLE lasting (id int); INSERT INTO lasting VALUES (1); CREATE INDEX ON lasting (slow(id)); \
         CREATE OR REPLACE FUNCTION slow(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 FROM pg_sleep(600)'",
    );
    let running = "FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE '%bt_index_check%'";
    let begun = async {
        while cluster.sql("app", &format!("SELECT count(*) {running}")).trim() == "0" {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        checked = check(&["lasting"]) => panic!("it has ended: {checked:?}"),
        () = begun => {}
    }
    cluster.until("app", &format!("SELECT count(*) = 0 {running}"));

    cluster.sql("app", "CREATE SCHEMA \"my tools\"; CREATE EXTENSION amcheck WITH SCHEMA \"my tools\"");
    cluster.sql(
        "app",
        "CREATE FUNCTION \"my tools\".bt_index_check(oid, boolean) RETURNS void LANGUAGE plpgsql \
         AS $$ BEGIN RAISE 'called as %', current_user; END $$",
    );
    let sound = check(&["sound"]).await.unwrap();
    assert_eq!((sound.indexes, sound.damaged.len()), (2, 0), "{sound:#?}");
    assert!(check(&["sounds"]).await.unwrap_err().message.contains("\"sounds\""));
}

/// Keys that sort differently on the new cluster: ranges are of no use, and no row may get lost between them.
#[tokio::test(flavor = "multi_thread")]
async fn validation_handles_keys_with_different_collation_order() {
    let (old, new) = two_clusters();
    let table = |collation: &str| {
        format!(
            "CREATE TABLE texts (k text COLLATE \"{collation}\" PRIMARY KEY, v int); \
             INSERT INTO texts SELECT (ARRAY['a', 'B', 'c', 'D', '-', '_'])[1 + n % 6] || md5(n::text), n FROM generate_series(1, 6000) n"
        )
    };
    old.sql(DATABASE, &table("C"));
    new.sql(DATABASE, &table("en-x-icu"));

    // Known by name: no ranges are tried. Unknown: the first inverted range reveals it.
    let sources: [fn() -> Box<dyn Source>; 2] = [|| Box::new(Local), || Box::new(Unordered)];
    for source in sources {
        let equal = comparison(&old, &new, source).run(Reporter::default()).await.unwrap();
        assert_eq!(equal.differing, []);
        let is_fallback = |note: &String| note.contains("public.texts") && note.contains("full scans");
        assert!(equal.notes.iter().any(is_fallback), "{:?}", equal.notes);
    }
    new.sql(DATABASE, "DELETE FROM texts WHERE v = 3001; INSERT INTO texts VALUES ('Zz', 0)");
    for source in sources {
        let different = comparison(&old, &new, source).run(Reporter::default()).await.unwrap();
        assert_eq!(differing(&different)["public.texts"].0, 2, "{different:?}");
    }
}

/// Two databases' subscriptions under a load whose counters change hundreds of times a second.
#[tokio::test(flavor = "multi_thread")]
async fn validation_under_writes_has_no_false_alarm_and_misses_nothing() {
    let (old_bin, new_bin) = (binaries(15), binaries(18));
    let runs = std::env::var("PGLEAP_VALIDATE_RUNS").ok().and_then(|runs| runs.parse().ok()).unwrap_or(2);
    let replication = Replication::start(&old_bin, &new_bin);
    let mut load = replication.load(600);
    for run in 0..runs {
        let output = replication.compare().await;
        eprintln!(
            "run {run}: {} rows in {} chunks, {} read again, {} moving, {} differing",
            output.rows,
            output.chunks,
            output.reread,
            output.moving,
            output.differing.len()
        );
        assert_eq!(output.differing, [], "a false alarm in run {run}: {output:#?}");
        assert_eq!(output.tables, 7);
    }
    assert!(load.try_wait().unwrap().is_none(), "the load ended too early to prove anything");

    // Unchanged rows, a row that is written all the time, and rows without a key.
    replication.new.sql(
        "app",
        "DELETE FROM quiet WHERE id = 500; UPDATE quiet SET v = 'wrong' WHERE id = 501; \
         INSERT INTO quiet VALUES (-1, 'extra'); INSERT INTO noted SELECT * FROM noted LIMIT 1; \
         DELETE FROM noted WHERE v = (SELECT max(v) FROM noted WHERE v LIKE 'seed%'); \
         DELETE FROM pgbench_tellers WHERE tid = 3",
    );
    let output = replication.compare().await;
    let found = differing(&output);
    let names: Vec<_> = found.keys().copied().collect();
    assert_eq!(names, ["public.noted", "public.pgbench_tellers", "public.quiet"], "{output:#?}");
    assert_eq!((found["public.noted"].0, found["public.quiet"].0), (2, 3), "{output:#?}");
    assert!(found["public.pgbench_tellers"].1.contains("key (3)"), "{output:#?}");
    assert!(load.try_wait().unwrap().is_none(), "the load ended too early to prove anything");
    load.kill().unwrap();
    load.wait().unwrap();

    // An idle primary, whose slot does not advance without writes.
    let idle = replication.compare().await;
    assert_eq!(idle.differing.len(), 3, "{idle:#?}");
}

/// The step as an agent runs it: the old cluster is read through its agent, over mutual TLS.
#[tokio::test(flavor = "multi_thread")]
async fn validate_step_reads_old_leader_through_its_agent() {
    let (old_bin, new_bin) = (binaries(15), binaries(18));
    let replication = Replication::start(&old_bin, &new_bin);
    let directory = tempfile::Builder::new()
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
        .tempdir()
        .unwrap();
    let authority = Authority::new();
    authority.issue(&directory.path().join("tls"), Role::Agent, "db1");
    let ready = prepare(fake::config(directory.path(), "db1")).unwrap();
    let server = Server::bind(ready, fake::Fake::table(&fake::World::new(fake::Behaviour::Plain))).unwrap();
    let address = server.address().to_string();
    let served = tokio::spawn(server.serve(std::future::pending()));

    let context = context(directory.path(), &authority);
    let node = |cluster: &Cluster, host: &str| Some(Node { host: host.into(), ..cluster.node.clone() });
    let params = Validate {
        node: node(&replication.new, "db2"),
        publisher_node: node(&replication.old, "db1"),
        publisher_agent: address.clone(),
        subscription: "fwd".into(),
        slots: vec![DatabaseSlot { database: "app".into(), slot: "fwd".into(), lsn: 0 }],
        rows_per_second: 400_000,
        ..Default::default()
    };
    let validate = || ValidateStep::new(params.clone());
    let step = validate();
    assert_eq!(step.probe(&context).await.unwrap(), Probe::Ready);
    let offer = |reader: &str, database: &str| {
        let databases = vec![database.to_owned()];
        let offer = NodeOffer {
            reader: reader.into(),
            schemas: false,
            node: node(&replication.old, "db1"),
            databases,
        };
        readers::offer(directory.path(), "shop-0a1b2c", &[offer]).unwrap();
    };
    for (reader, database, refusal) in [
        ("db3", "app", "node o1 of host db1 is not offered to agent db2"),
        ("db2", "postgres", "database \"app\" of node o1 is not offered to agent db2"),
    ] {
        offer(reader, database);
        let refused = step.act(&context).await.unwrap_err();
        assert!(refused.message.contains(refusal), "{refused}");
    }
    offer("db2", "app");
    assert!(step.verify(&context).await.is_err(), "nothing was compared yet");
    step.act(&context).await.unwrap();
    let Some(Kind::Validated(found)) = step.verify(&context).await.unwrap().kind else {
        panic!("another output")
    };
    assert_eq!((found.tables, found.rows), (7, 200_000 + 22 + 20_000 + 3_000));

    replication.new.sql("app", "DELETE FROM quiet WHERE id = 12345");
    let without_rows = ValidateStep::new(Validate { skips_rows: true, ..params.clone() });
    without_rows.act(&context).await.unwrap();
    let Some(Kind::Validated(found)) = without_rows.verify(&context).await.unwrap().kind else {
        panic!("another output")
    };
    let scope = "no rows, only the lists of tables";
    assert_eq!(
        pgleap_core::format::validation(&found),
        format!("0 rows in 0 tables ({scope}): data not validated")
    );
    assert!(record::latest(directory.path(), &context.operation).iter().any(|result| result.scope == scope));

    replication.new.sql("app", "CREATE TABLE more (id int)");
    replication.old.sql("app", "CREATE TABLE later (id int)");
    let error = validate().act(&context).await.unwrap_err();
    assert!(error.is(Code::RowsDiffer), "{error}");
    assert!(error.message.starts_with("3 of 7 ") && error.message.contains("o1"), "{error}");
    for line in
        ["key (…): missing", "public.later: the table is missing", "public.more: the table is on n1 only"]
    {
        assert!(
            error.evidence.iter().any(|evidence| evidence.contains(line)),
            "{line}: {:#?}",
            error.evidence
        );
    }
    // Only the host keeps the key of the row.
    let request = EvidenceRequest { operation: context.operation.clone(), nodes: Vec::new() };
    let shown = evidence::read(directory.path(), &request).unwrap().lines;
    assert!(shown.iter().any(|line| line.contains("key (12345): missing")), "{shown:#?}");
    replication.new.sql("app", "ALTER SUBSCRIPTION fwd DISABLE");
    let error = validate().act(&context).await.unwrap_err();
    assert!(error.is(Code::ValidationStalled) && error.message.contains("subscription \"fwd\""), "{error}");
    // The same if replication stops during a comparison.
    let publisher = Arc::new(Side::new(replication.old.node.clone(), Box::new(Local), 0));
    let slots = SlotWait::new(publisher, [("app".to_owned(), "fwd".to_owned())]);
    let reached = slots.reached("app", pgleap_proto::Lsn(u64::MAX));
    let error = tokio::time::timeout(Duration::from_secs(80), reached).await.unwrap().unwrap_err();
    assert!(error.is(Code::ValidationStalled), "{error}");
    served.abort();
}
