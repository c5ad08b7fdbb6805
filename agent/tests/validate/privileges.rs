//! Validation runs no user's code as superuser.

use super::*;

/// Any role that may create a table could have them run as superuser.
#[tokio::test(flavor = "multi_thread")]
async fn validation_calls_no_user_defined_function_as_superuser() {
    let (old, new) = two_clusters();
    for cluster in [&old, &new] {
        cluster.sql(
            DATABASE,
            r#"
            CREATE ROLE maker;
            GRANT CREATE ON SCHEMA public TO maker;
            SET ROLE maker;
            CREATE FUNCTION called() RETURNS boolean LANGUAGE plpgsql AS $$BEGIN
              IF pg_catalog.current_setting('application_name') = 'pgleap' THEN RAISE 'called as %', current_user; END IF;
              RETURN true; END$$;
            CREATE DOMAIN number AS int CHECK (public.called());
            CREATE TABLE numbered (id number PRIMARY KEY, v int);
            INSERT INTO numbered SELECT n, n FROM generate_series(1, 3000) n;
            CREATE TYPE kind AS ENUM ('a', 'b', 'c');
            CREATE FUNCTION shown(kind) RETURNS text LANGUAGE plpgsql AS $$BEGIN PERFORM public.called(); RETURN 'a'; END$$;
            CREATE FUNCTION meant(text) RETURNS kind LANGUAGE plpgsql AS $$BEGIN PERFORM public.called(); RETURN 'a'; END$$;
            CREATE CAST (kind AS text) WITH FUNCTION shown(kind);
            CREATE CAST (text AS kind) WITH FUNCTION meant(text);
            CREATE TABLE kinds (kind kind PRIMARY KEY, v int);
            INSERT INTO kinds VALUES ('a', 1), ('b', 2);
            -- The planner evaluates this call.
            CREATE FUNCTION planned() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$BEGIN
              IF pg_catalog.current_setting('application_name') <> 'pgleap' THEN RETURN 0; END IF;
              BEGIN PERFORM pg_catalog.set_config('role', 'none', true); EXCEPTION WHEN insufficient_privilege THEN NULL; END;
              IF current_user <> 'maker' THEN RAISE 'planned as %', current_user; END IF;
              RETURN 0; END$$;
            CREATE INDEX ON numbered ((v + planned()));
            CREATE INDEX ON kinds ((v + planned()));
            -- Their owner cannot read them.
            ALTER TABLE numbered ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
            CREATE TABLE revoked AS SELECT 1 AS v;
            REVOKE ALL ON revoked FROM maker;
            "#,
        );
    }
    new.sql(DATABASE, "UPDATE numbered SET v = 0 WHERE id = 1234; UPDATE kinds SET v = 0 WHERE kind = 'b'");
    let different = comparison(&old, &new, || Box::new(Local)).run(Reporter::default()).await.unwrap();
    let found = differing(&different);
    assert_eq!(found.keys().copied().collect::<Vec<_>>(), ["public.kinds", "public.numbered"], "{found:#?}");
    assert!(found["public.numbered"].1.contains("key (1234): different content"), "{found:#?}");
    let callable = "SELECT bool_or(has_function_privilege('pg_read_all_data', oid, 'EXECUTE')) FROM pg_proc \
        WHERE proname = 'pgleap_read'";
    assert_eq!(old.sql(DATABASE, callable).trim(), "f");
    // Put in a table's place just before it is read.
    old.sql(DATABASE, "CREATE VIEW instead AS SELECT called()");
    let session = lease::lease(&old.node, DATABASE).await.unwrap();
    let refused = session.batch_execute("SELECT * FROM public.instead").await.unwrap_err();
    assert!(refused.as_db_error().unwrap().message().contains("restricted"), "{refused:?}");
}

/// A member of `pg_read_all_data` can name the functions in other sessions' temporary schemas.
#[tokio::test(flavor = "multi_thread")]
async fn table_owner_cannot_misuse_the_function_that_reads_its_table() {
    let (old, _new) = two_clusters();
    old.sql(
        DATABASE,
        "CREATE ROLE maker IN ROLE pg_read_all_data; CREATE TABLE own (); ALTER TABLE own OWNER TO maker",
    );
    let session = sql::connect(&old.node, DATABASE).await.unwrap();
    let maker = sql::connect(&old.node, DATABASE).await.unwrap();
    maker.batch_execute("SET SESSION AUTHORIZATION maker").await.unwrap();
    let is_refused = |error: Option<tokio_postgres::Error>| {
        error.is_some_and(|error| error.as_db_error().unwrap().message().contains("was altered"))
    };
    for change in ["", "SET role = maker", "SET session_authorization = maker"] {
        let reader = Reader::begin(&session, "public", "own", "").await.unwrap();
        let who = async || reader.query("SELECT current_user::text", "name text", &[]).await;
        assert_eq!(who().await.unwrap()[0].get::<_, &str>(0), "maker");
        let schema = session.query_one("SELECT pg_my_temp_schema()::regnamespace::text", &[]).await.unwrap();
        let function = format!("{}.pgleap_read", schema.get::<_, &str>(0));
        maker.batch_execute(&format!("GRANT EXECUTE ON FUNCTION {function} TO maker")).await.unwrap();
        let call = format!("SELECT FROM {function}('SELECT 1', NULL) AS r(one int)");
        assert!(is_refused(maker.batch_execute(&call).await.err()));
        maker.batch_execute(&format!("ALTER FUNCTION {function} SECURITY INVOKER {change}")).await.unwrap();
        // A new lock makes the session see the change.
        session.batch_execute("LOCK TABLE pg_catalog.pg_ts_parser IN ACCESS SHARE MODE").await.unwrap();
        assert!(is_refused(who().await.err()), "{change}");
        reader.end().await.unwrap();
    }
}

#[test]
fn reader_of_a_copy_serves_only_superusers_and_only_as_the_owner() {
    let server = crate::postgres::Cluster::start("old", 15, &crate::postgres::binaries(15), "");
    server.sql(
        "postgres",
        "CREATE ROLE app; CREATE ROLE other; CREATE SCHEMA tag; GRANT USAGE ON SCHEMA tag TO PUBLIC; \
         CREATE TABLE t (); ALTER TABLE t OWNER TO app",
    );
    let create = pgleap_postgres::run_as::read::set_permanent_functions("tag", true);
    server.sql("postgres", &format!("BEGIN; {create}; COMMIT"));
    let function = server.sql("postgres", "SELECT 'tag.read_as_' || 'app'::regrole::oid");
    for (before, expected) in [
        (String::new(), "runs as tag_read_"),
        ("SET ROLE other".to_owned(), "permission denied for function"),
        (format!("GRANT EXECUTE ON FUNCTION {function} TO other; SET ROLE other"), "called by another role"),
        (format!("SET ROLE app; ALTER FUNCTION {function} SECURITY INVOKER"), "must be owner"),
        (format!("ALTER FUNCTION {function} SECURITY INVOKER"), "was altered"),
    ] {
        let sql = format!(
            "{before}; SELECT 'runs as ' || {function}(NULL::name, 'SELECT current_user', NULL, NULL)"
        );
        let output = server.command("psql").args(["-X", "-c", &sql]).output().unwrap();
        assert!(
            String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).contains(expected),
            "{before}: {output:?}"
        );
    }
    server.sql(
        "postgres",
        "GRANT app TO other; SET ROLE other; REASSIGN OWNED BY app TO other; RESET ROLE; DROP ROLE app",
    );
    server.run("pg_dump", &["postgres"]);
}
