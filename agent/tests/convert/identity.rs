//! Publishing makes no statement of an application fail, whatever tables it creates or alters, on both
//! majors.

use std::time::Duration;

use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::Publish;
use pgleap_proto::step::action::Kind;
use pgleap_system::error::Code;

use crate::on_servers;
use crate::servers::Servers;

const TAG: &str = "pgleap_abc123";

fn publish(node: &Node) -> Kind {
    Kind::Publish(Publish {
        node: Some(node.clone()),
        publication: TAG.into(),
        databases: vec!["postgres".into()],
        timeout_ms: 30_000,
    })
}

/// Ways to a table without a usable replica identity, by an owner without any privilege. Each table has a
/// column `a` and one row.
const MADE: [(&str, &[&str]); 15] = [
    ("plain", &["CREATE TABLE plain (a int)"]),
    ("copied", &["CREATE TABLE copied AS SELECT 1 AS a"]),
    ("selected", &["SELECT 1 AS a INTO selected"]),
    ("deferred", &["CREATE TABLE deferred (a int PRIMARY KEY DEFERRABLE)"]),
    (
        "unkeyed",
        &["CREATE TABLE unkeyed (a int PRIMARY KEY)", "ALTER TABLE unkeyed DROP CONSTRAINT unkeyed_pkey"],
    ),
    ("shortened", &["CREATE TABLE shortened (a int, b int PRIMARY KEY)", "ALTER TABLE shortened DROP b"]),
    ("logged", &["CREATE UNLOGGED TABLE logged (a int)", "ALTER TABLE logged SET LOGGED"]),
    (
        "nothing",
        &["CREATE TABLE nothing (a int PRIMARY KEY)", "ALTER TABLE nothing REPLICA IDENTITY NOTHING"],
    ),
    (
        "indexed",
        &[
            "CREATE TABLE indexed (a int NOT NULL)",
            "CREATE UNIQUE INDEX by_a ON indexed (a)",
            "ALTER TABLE indexed REPLICA IDENTITY USING INDEX by_a",
            "DROP INDEX by_a",
        ],
    ),
    (
        "dropped_later",
        &[
            "CREATE TABLE dropped_later (a int NOT NULL)",
            "CREATE UNIQUE INDEX by_a2 ON dropped_later (a)",
            "ALTER TABLE dropped_later REPLICA IDENTITY USING INDEX by_a2",
            "DROP INDEX CONCURRENTLY by_a2",
        ],
    ),
    (
        "part",
        &[
            "CREATE TABLE whole (a int PRIMARY KEY) PARTITION BY RANGE (a)",
            "CREATE TABLE part PARTITION OF whole FOR VALUES FROM (0) TO (10)",
            "ALTER TABLE whole DROP CONSTRAINT whole_pkey",
        ],
    ),
    (
        "retyped",
        &["CREATE DOMAIN id int", "CREATE TABLE retyped (a int, b id PRIMARY KEY)", "DROP DOMAIN id CASCADE"],
    ),
    ("later_part", &["CREATE TABLE later_part PARTITION OF whole FOR VALUES FROM (10) TO (20)"]),
    ("by_function", &["DO $$BEGIN EXECUTE 'CREATE TABLE by_function (a int)'; END$$"]),
    (
        "schema_element",
        &["CREATE SCHEMA of_app CREATE TABLE schema_element (a int)", "SET search_path = app, of_app"],
    ),
];

/// What an undo has to bring back.
const LEFT: &str = "(SELECT string_agg(concat_ws(' ', relname, relreplident, obj_description(reltype, 'pg_type')), ', ' ORDER BY relname) \
    FROM pg_class WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384) || (SELECT count(*) FROM pg_event_trigger) \
    || (SELECT string_agg(nspname, ' ' ORDER BY nspname) FROM pg_namespace WHERE nspname !~ '^pg_')";

async fn on_one(servers: &Servers, node: &Node) {
    // Tables created since the check, and by a transaction that started before the event trigger existed.
    servers
        .sql(
            node,
            "postgres",
            "CREATE ROLE app; CREATE SCHEMA app AUTHORIZATION app; GRANT CREATE ON DATABASE postgres TO app; \
             CREATE TABLE app.earlier (a int, \"json\" text); INSERT INTO app.earlier VALUES (1); ALTER TABLE app.earlier OWNER TO app; \
             COMMENT ON TYPE app.earlier IS 'its owner''s'; CREATE TABLE app.keyed (a int PRIMARY KEY)",
        )
        .await;
    let before = servers.ask(node, "postgres", LEFT).await;
    let slow = sql::connect(node, "postgres").await.unwrap();
    slow.batch_execute("BEGIN").await.unwrap();
    slow.batch_execute("CREATE TABLE app.slow (a int); INSERT INTO app.slow VALUES (1)").await.unwrap();
    let (published, ()) = tokio::join!(servers.step("publish", publish(node)), async {
        while servers.ask(node, "postgres", "SELECT count(*) FROM pg_event_trigger").await == "0" {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(servers.ask(node, "postgres", "SELECT count(*) FROM pg_publication").await, "0");
        slow.batch_execute("COMMIT").await.unwrap();
    });
    published.unwrap();
    assert!(servers.is_done("publish", publish(node)).await);
    servers
        .sql(node, "postgres", "UPDATE app.earlier SET a = 2; UPDATE app.slow SET a = 2; DROP TABLE app.slow")
        .await;

    let app = sql::connect(node, "postgres").await.unwrap();
    app.batch_execute("SET SESSION AUTHORIZATION app; SET search_path = app").await.unwrap();
    let run = async |statement: &str| {
        let done = app.batch_execute(statement).await;
        done.unwrap_or_else(|error| panic!("major {}: {statement}: {error:?}", node.major));
    };
    for (table, statements) in MADE {
        for statement in statements {
            run(statement).await;
        }
        let value = if table == "later_part" { 11 } else { 1 };
        run(&format!("INSERT INTO {table} VALUES ({value})")).await;
        run(&format!("UPDATE {table} SET a = a + 1")).await;
        run(&format!("DELETE FROM {table}")).await;
    }
    run("UPDATE whole SET a = 3").await;
    // Nothing of pgleap's settings outlives the trigger in the application's transaction, and its own tables
    // are its own.
    run("BEGIN").await;
    run("CREATE TABLE in_transaction (a int)").await;
    for (setting, value) in
        [("session_replication_role", "origin"), ("lock_timeout", "0"), ("search_path", "app, of_app")]
    {
        let row = app.query_one(&format!("SHOW {setting}"), &[]).await.unwrap();
        assert_eq!(row.get::<_, String>(0), value, "{setting}");
    }
    run("ROLLBACK").await;
    run("CREATE TEMPORARY TABLE passing (a int)").await;
    run("CREATE UNLOGGED TABLE unlogged (a int)").await;
    let untouched = "SELECT string_agg(relreplident::text, '') FROM pg_class WHERE relname IN ('passing', 'unlogged', 'keyed')";
    assert_eq!(servers.ask(node, "postgres", untouched).await, "ddd");

    // A loader that fires no ordinary triggers.
    let loader = "SET session_replication_role = replica; CREATE TABLE app.loaded (a int)";
    servers.sql(node, "postgres", loader).await;
    run("RESET search_path").await;
    servers.sql(node, "postgres", "INSERT INTO app.loaded VALUES (1); UPDATE app.loaded SET a = 2").await;

    // Where the trigger can do nothing, the statement continues all the same and the log says so.
    run("CREATE TABLE app.computed (a int, b int GENERATED ALWAYS AS (a * 2) STORED)").await;
    let log = std::fs::read_to_string(servers.path(&format!("{}.log", node.name))).unwrap();
    let warned = log.contains("WARNING:  pgleap: UPDATE and DELETE fail in table app.computed");
    assert_eq!(warned, node.major >= 18, "{log}");
    run("DROP TABLE app.computed").await;

    // A key that comes later changes nothing until the end; another identity of the owner's choice stays.
    run("ALTER TABLE app.plain ADD PRIMARY KEY (a)").await;
    assert_eq!(
        servers.ask(node, "postgres", "SELECT relreplident FROM pg_class WHERE relname = 'plain'").await,
        "f"
    );
    servers.undo("publish", publish(node)).await;
    assert_eq!(
        servers.ask(node, "postgres", "SELECT relreplident FROM pg_class WHERE relname = 'plain'").await,
        "d"
    );
    assert_eq!(
        servers.ask(node, "postgres", "SELECT relreplident FROM pg_class WHERE relname = 'nothing'").await,
        "n"
    );
    servers.sql(node, "postgres", "SET client_min_messages = error; DROP SCHEMA of_app CASCADE").await;
    let made = "SELECT string_agg(format('DROP TABLE IF EXISTS app.%I CASCADE', relname), ';') FROM pg_class \
                WHERE relnamespace = 'app'::regnamespace AND relkind IN ('r', 'p') AND relname NOT IN ('earlier', 'keyed')";
    let drop = servers.ask(node, "postgres", made).await;
    servers.sql(node, "postgres", &drop).await;
    assert_eq!(servers.ask(node, "postgres", LEFT).await, before);
}

#[test]
fn published_tables_accept_every_statement_of_applications() {
    on_servers("identity::published_tables_accept_every_statement_of_applications", async |servers| {
        for node in [servers.old_leader("o1"), servers.new_leader("n1")] {
            on_one(servers, &node).await;
        }
    });
}

#[test]
fn publication_without_event_trigger_is_completed_or_undone() {
    on_servers("identity::publication_without_event_trigger_is_completed_or_undone", async |servers| {
        let old = servers.old_leader("o1");
        let create = format!("CREATE PUBLICATION {TAG} FOR ALL TABLES");
        let publications = "SELECT count(*) FROM pg_publication";
        servers.sql(&old, "postgres", &create).await;
        servers.undo("publish", publish(&old)).await;
        assert_eq!(servers.ask(&old, "postgres", publications).await, "0");
        servers.sql(&old, "postgres", &create).await;
        servers.step("publish", publish(&old)).await.unwrap();
        servers
            .sql(
                &old,
                "postgres",
                "CREATE TABLE public.t (a int); INSERT INTO public.t VALUES (1); UPDATE public.t SET a = 2",
            )
            .await;
        servers.undo("publish", publish(&old)).await;
        assert_eq!(servers.ask(&old, "postgres", publications).await, "0");
    });
}

/// From 18 on, a replica identity that would block writes is rejected before anything is published.
#[test]
fn publish_refuses_table_that_would_become_read_only() {
    on_servers("identity::publish_refuses_table_that_would_become_read_only", async |servers| {
        let new = servers.new_leader("n1");
        servers
            .sql(
                &new,
                "postgres",
                "CREATE TABLE public.whole (a int PRIMARY KEY, b int GENERATED ALWAYS AS (a) STORED); \
                 ALTER TABLE public.whole REPLICA IDENTITY FULL; INSERT INTO public.whole VALUES (1); \
                 CREATE TABLE public.computed (a int, b int GENERATED ALWAYS AS (a) STORED); INSERT INTO public.computed VALUES (1)",
            )
            .await;
        let error = servers.step("publish", publish(&new)).await.unwrap_err();
        assert!(
            error.is(Code::NoReplicaIdentity)
                && error.message.contains("public.computed")
                && error.to_string().contains("primary key"),
            "{error}"
        );
        servers
            .sql(
                &new,
                "postgres",
                "UPDATE public.computed SET a = 2; ALTER TABLE public.computed ADD PRIMARY KEY (a)",
            )
            .await;
        servers.step("publish", publish(&new)).await.unwrap();
        servers
            .sql(&new, "postgres", "UPDATE public.computed SET a = 3; UPDATE public.whole SET a = 2")
            .await;
        servers.undo("publish", publish(&new)).await;
        let identity = "SELECT relreplident FROM pg_class WHERE relname = 'whole'";
        assert_eq!(servers.ask(&new, "postgres", identity).await, "f");
    });
}
