//! Maintenance on the subscriber survives the application's migrations, resynchronizations and switchovers, or pgleap
//! stops and asks.

use pgleap_agent::replication::definitions;
use pgleap_agent::replication::resync::{maintenance, manual};
use pgleap_core::definitions::Difference;
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::agent::{DdlAction, DdlStatement, NodeDdlRequest};
use pgleap_proto::traffic::Side;
use pgleap_system::error::Result;

use crate::ddl::{arrived, commit, identities, rows, run_locally, transaction};
use crate::definitions::states;
use crate::pair::{Pair, TAG, other};
use crate::replay::run_strictly;
use crate::resync::{self, finish, resync, resync_automatically, with};
use crate::scenario;
use crate::support::eventually;

/// Lists whatever the new cluster lacks of the maintenance.
const UNDONE: &str = "SELECT attrelid::regclass || '.' || attname FROM pg_attribute JOIN pg_class c ON c.oid = attrelid \
    WHERE relnamespace = 's'::regnamespace AND relkind <> 'i' AND attname IN ('id', 'I d', 'of_order', 'email') \
      AND atttypid NOT IN ('bigint'::regtype, 'text'::regtype) \
    UNION ALL SELECT sequencename FROM pg_sequences WHERE schemaname = 's' AND max_value <= 2147483647 \
    UNION ALL SELECT indexname FROM pg_indexes WHERE schemaname = 's' AND indexdef ~ '[(](kind|total|price)[)]' \
    UNION ALL SELECT name FROM unnest('{s.one_email,s.orders_lower,s.events_day,s.events_1_day_idx}'::text[]) AS name \
    WHERE to_regclass(name) IS NULL \
    UNION ALL SELECT 'serial' FROM pg_attrdef WHERE adrelid = 's.tags'::regclass \
    UNION ALL SELECT 'fillfactor' FROM pg_class WHERE relname = 'orders' AND reloptions IS NULL";

/// The schema, the maintenance and the migrations.
fn scripts() -> [&'static str; 3] {
    let (schema, rest) = include_str!("maintenance.sql").split_once("-- maintenance\n").unwrap();
    let (maintenance, migrations) = rest.split_once("-- migrations\n").unwrap();
    [schema, maintenance, migrations]
}

/// The tables are newer than the snapshots of the schemas, so those cannot tell who has changed them.
async fn pair() -> Pair {
    let pair = resync::pair().await;
    identities(&pair);
    resync_automatically(&pair);
    definitions::keep(&pair.place.context(), &pair.old.node, State::OldAtConversion).await;
    definitions::keep(&pair.place.context(), &pair.new.node, State::NewAtConversion).await;
    run_strictly(&pair.old, "the tables", scripts()[0]);
    arrived(&pair, Side::Old, "the tables");
    pair
}

async fn maintained_pair() -> Pair {
    let pair = pair().await;
    let script = run(&pair, scripts()[1]).await;
    assert_eq!((script.outcome.as_str(), script.notes), ("done", vec![]));
    check(&pair, Side::Old, "the maintenance").await;
    pair
}

async fn call(pair: &Pair, action: DdlAction, id: &str, script: &str) -> Result<DdlStatement> {
    let request = NodeDdlRequest {
        node: Some(pair.new.node.clone()),
        cluster: Some(pair.cluster.clone()),
        action: action.into(),
        database: "app".into(),
        id: id.into(),
        script: script.into(),
    };
    Ok(manual::run(&request).await?.statements.pop().unwrap())
}

async fn add(pair: &Pair, script: &str) -> String {
    call(pair, DdlAction::Run, "", script).await.unwrap().id
}

async fn complete(pair: &Pair, id: &str) -> DdlStatement {
    Box::pin(maintenance::run(&pair.new.node, "app", TAG, id)).await.unwrap();
    call(pair, DdlAction::Done, id, "").await.unwrap()
}

/// As `pgleap ddl run`.
async fn run(pair: &Pair, script: &str) -> DdlStatement {
    complete(pair, &add(pair, script).await).await
}

fn left(pair: &Pair, subscriber: Side) -> String {
    let sql = format!(
        "SELECT tag, settings ->> 'table', outcome FROM {TAG}.ddl WHERE outcome <> 'done' AND tag <> 'COMPARE'"
    );
    pair.server(subscriber).sql("app", &sql)
}

/// The maintenance is intact, the rows are equal, and nothing blocks a switchover or awaits a resynchronization.
async fn check(pair: &Pair, writer: Side, after: &str) {
    arrived(pair, writer, after);
    assert_eq!(left(pair, other(writer)), "", "after {after}: {}", pair.server(other(writer)).log());
    assert_eq!(pair.new.sql("app", UNDONE), "", "after {after}");
    assert_eq!(rows(pair, Side::Old), rows(pair, Side::New), "after {after}");
    assert_eq!(blocking(pair, writer).await, [], "after {after}");
}

async fn blocking(pair: &Pair, writer: Side) -> Vec<Difference> {
    let states = states(pair, &states(pair, &[]).await.differing()).await;
    let differences = states.compare(pgleap_proto::side::Side::of_message(writer.into()).unwrap());
    differences.into_iter().filter(Difference::blocks_switchover).collect()
}

/// Has the table resynchronized automatically, because a statement cannot be replayed.
fn fail_replay(pair: &Pair, table: &str) {
    run_locally(pair, Side::New, &format!("SET pgleap.local = internal; ALTER TABLE {table} ADD clash date"));
    pair.old.sql("app", &format!("ALTER TABLE {table} ADD clash int"));
    arrived(pair, Side::Old, "the statement");
    assert!(left(pair, Side::New).starts_with("RESYNC|"));
}

async fn until_blocked(pair: &Pair, sessions: &str) {
    let sql = format!("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND {sessions}");
    eventually(sessions, async || pair.new.sql("app", &sql) != "0\n").await;
}

const SCRIPT: &str = "application_name = 'pgleap_maintenance'";

#[test]
fn survives_migrations_in_both_directions() {
    scenario("maintenance::survives_migrations_in_both_directions", async || {
        let pair = maintained_pair().await;
        for (round, writer, key) in
            [("2", Side::Old, "int"), ("3", Side::New, "bigint"), ("4", Side::Old, "int")]
        {
            run_strictly(
                pair.server(writer),
                "the migrations",
                &scripts()[2].replace('#', round).replace('@', key),
            );
            check(&pair, writer, &format!("round {round}")).await;
            let found =
                resync(&pair, other(writer), &["events_*0", "ranged_2", &format!("archive_{round}")]).await;
            assert_eq!(found.unwrap().differing, []);
            check(&pair, writer, &format!("the partitions of round {round}")).await;
            pair.switch(writer).await;
        }
    });
}

#[test]
fn survives_resynchronizations() {
    scenario("maintenance::survives_resynchronizations", async || {
        let pair = maintained_pair().await;
        // The agent loads large tables itself.
        let load = format!("{TAG}.min_load_bytes() RETURNS bigint LANGUAGE sql AS 'SELECT 0::bigint'");
        run_locally(
            &pair,
            Side::Old,
            &format!("SET pgleap.local = internal; CREATE OR REPLACE FUNCTION {load}"),
        );
        pair.old.sql("app", "ALTER TABLE s.orders RENAME email TO address");
        for table in ["s.orders", "s.\"Li nes\"", "s.events", "s.ranged", "s.tags"] {
            fail_replay(&pair, table);
        }
        finish(&pair, Side::New).await;
        pair.old.sql("app", "ALTER TABLE s.orders RENAME address TO email");
        check(&pair, Side::Old, "the automatic resynchronization").await;
        assert_eq!(resync(&pair, Side::New, &["s.*"]).await.unwrap().differing, []);
        check(&pair, Side::Old, "the manual resynchronization").await;
    });
}

#[test]
fn migration_that_repeats_the_maintenance_changes_nothing() {
    scenario("maintenance::migration_that_repeats_the_maintenance_changes_nothing", async || {
        let pair = maintained_pair().await;
        let files = "SELECT pg_relation_filenode('s.one_email')";
        let before = pair.new.sql("app", files);
        let migration = "SET search_path = s; ALTER TABLE orders ADD CONSTRAINT one_email UNIQUE (email); \
            CREATE INDEX events_day ON events (day); DROP INDEX orders_total, events_kind; \
            ALTER TABLE orders ALTER email TYPE text; CREATE INDEX orders_lower ON orders (lower(email)); \
            ALTER TABLE events ALTER id TYPE bigint";
        pair.old.sql("app", migration);
        check(&pair, Side::Old, "the migration").await;
        assert_eq!(pair.new.sql("app", files), before);
    });
}

#[test]
fn what_cannot_be_kept_stops_and_asks() {
    scenario("maintenance::what_cannot_be_kept_stops_and_asks", async || {
        let pair = maintained_pair().await;
        pair.old.sql("app", "ALTER TABLE s.orders ADD CONSTRAINT one_email UNIQUE (email, total)");
        arrived(&pair, Side::Old, "another constraint of the same name");
        let error = resync(&pair, Side::New, &["orders"]).await.unwrap_err();
        assert!(error.evidence.concat().contains("undo maintenance on constraint one_email"), "{error:?}");
        assert_eq!(pair.new.sql("app", UNDONE), "");
        let accepted = ["loss:maintenance".to_owned()];
        let found = with(&pair, Side::New, &["orders"], async |resync| resync.run(&accepted).await).await;
        assert!(found.unwrap().notes.concat().contains("index s.orders_lower of s.orders"));
        assert_eq!(
            pair.new.sql("app", UNDONE),
            "orders_total\ns.orders_lower\nfillfactor\n",
            "keys stay wide"
        );

        let narrowing = "SET search_path = s; ALTER TABLE events ALTER id TYPE int; ALTER SEQUENCE events_id_seq AS int; \
            CREATE TABLE fresh (\"I d\" int PRIMARY KEY); DROP TABLE \"Li nes\"; ALTER TABLE fresh RENAME TO \"Li nes\"";
        pair.old.sql("app", narrowing);
        arrived(&pair, Side::Old, "the migration");
        let left = left(&pair, Side::New);
        assert_eq!(left.matches("has type integer instead of bigint").count(), 3, "{left}");
    });
}

#[test]
fn changes_made_with_psql_are_discarded_only_on_request() {
    scenario("maintenance::changes_made_with_psql_are_discarded_only_on_request", async || {
        let pair = pair().await;
        let changes = "ALTER TABLE s.events ALTER id TYPE bigint; ALTER SEQUENCE s.events_id_seq AS bigint; \
            CREATE INDEX own ON s.events (day); ALTER TABLE s.ranged ADD own int";
        run_locally(&pair, Side::New, changes);
        pair.old.sql("app", "CREATE TABLE s.events_2 PARTITION OF s.events FOR VALUES IN (2)");
        fail_replay(&pair, "s.events");
        finish(&pair, Side::New).await;
        let state = "SELECT pg_typeof(id), seqtypid::regtype, to_regclass('s.own') FROM s.events, pg_sequence \
            WHERE seqrelid = 's.events_id_seq'::regclass";
        assert_eq!(pair.new.sql("app", state), "bigint|bigint|s.own\n");
        fail_replay(&pair, "s.ranged");
        let error = with(&pair, Side::New, &[], async |resync| resync.copy_all().await).await.unwrap_err();
        assert!(error.evidence.concat().contains("undo maintenance on column own"), "{error:?}");

        let notes = resync(&pair, Side::New, &["events", "ranged"]).await.unwrap().notes.concat();
        assert!(
            notes.contains("index s.own of s.events") && notes.contains("column own of s.ranged"),
            "{notes}"
        );
        assert_eq!(pair.new.sql("app", state), "bigint|bigint|\n");
    });
}

#[test]
fn bad_script_changes_nothing() {
    scenario("maintenance::bad_script_changes_nothing", async || {
        let pair = pair().await;
        let error = call(&pair, DdlAction::Run, "", "VACUUM s.orders; ALTER TABEL x").await.unwrap_err();
        assert!(error.message.contains("syntax error"), "{error}");
        for (statement, expected) in [
            ("ALTER TABLE s.nothing ADD a int", "statement 2 (ALTER TABLE s.nothing ADD a): relation"),
            ("ALTER TABLE s.orders DROP email", "replication needs column email of s.orders"),
            ("ALTER TABLE s.orders RENAME TO other", "replication needs table s.orders"),
            ("ALTER TABLE s.events DROP CONSTRAINT events_pkey", "replication needs the key on id, day"),
            ("DO $$ BEGIN DELETE FROM s.events; END $$", "must not write rows of table s.events_1"),
            (
                "CREATE SEQUENCE s.fresh; ALTER TABLE s.tags ALTER id SET DEFAULT nextval('s.fresh')",
                "needs sequence s.tags_id_seq",
            ),
            ("ALTER TABLE s.tags ALTER price TYPE numeric(12,1)", "could change the values"),
            ("CREATE SEQUENCE s.fresh", "needs sequence s.fresh on both clusters"),
            ("SET ROLE other; DROP INDEX s.events_kind", "permission denied"),
        ] {
            let outcome = run(&pair, &format!("DROP INDEX s.orders_total; {statement}")).await.outcome;
            assert!(outcome.contains(expected), "{statement}: {outcome}");
        }
        let script =
            run(&pair, "VACUUM s.orders; CREATE UNIQUE INDEX CONCURRENTLY ON s.orders ((id / 9))").await;
        assert_eq!(script.notes, ["The statements up to number 1 are committed."], "{script:?}");
        assert_eq!(pair.new.sql("app", "SELECT count(*) FROM pg_index WHERE NOT indisvalid"), "0\n");
        let script =
            run(&pair, "ALTER TABLE s.events ADD own int; COMMIT; ALTER TABLE s.events DROP own").await;
        assert_eq!(script.outcome, "done");
        crate::ddl::check_same(&pair, Side::Old, "after the scripts");

        let notes = run(&pair, "ALTER TABLE s.orders ALTER id TYPE bigint").await.notes;
        assert_eq!(notes.len(), 3, "a sequence and two foreign keys: {notes:?}");
    });
}

#[test]
fn script_resumes_outlasts_a_deadlock_and_can_be_canceled() {
    scenario("maintenance::script_resumes_outlasts_a_deadlock_and_can_be_canceled", async || {
        let pair = pair().await;
        let hold = || {
            let lock = transaction(&pair.new, "app", "LOCK TABLE s.events IN ACCESS SHARE MODE");
            pair.new.until("app", "SELECT count(*) = 1 FROM pg_locks WHERE relation = 's.events'::regclass");
            lock
        };
        let lock = hold();
        let script = "SET search_path = s; CREATE INDEX ON orders (email); COMMIT; DROP INDEX orders_total; \
            DROP INDEX events_kind; ALTER TABLE public.t SET (fillfactor = 50), ALTER v SET DEFAULT ''";
        let id = add(&pair, script).await;
        tokio::select! {
            script = complete(&pair, &id) => panic!("{script:?}"),
            () = until_blocked(&pair, SCRIPT) => {}
        }
        let orphan = pair.new.sql("app", &format!("SELECT pid FROM pg_stat_activity WHERE {SCRIPT}"));
        let deadlock = async {
            until_blocked(&pair, &format!("{SCRIPT} AND pid <> {orphan}")).await;
            pair.old.sql("app", "INSERT INTO t (v) VALUES ('first'); INSERT INTO s.orders DEFAULT VALUES");
            // A process looks for a deadlock only once.
            let waits = "pid IN (SELECT pid FROM pg_locks WHERE waitstart < now() - interval '2 s')";
            until_blocked(&pair, &format!("backend_type ~ 'logical' AND {waits}")).await;
            commit(lock);
        };
        assert_eq!(tokio::join!(complete(&pair, &id), deadlock).0.outcome, "done");
        arrived(&pair, Side::Old, "the interrupted transaction");
        assert_eq!(rows(&pair, Side::Old), rows(&pair, Side::New));
        assert_eq!(pair.new.sql("app", "SELECT count(*) FROM pg_indexes WHERE tablename = 'orders'"), "2\n");

        let lock = hold();
        let id = add(&pair, "ALTER TABLE s.events ALTER id TYPE bigint").await;
        let cancel = async {
            until_blocked(&pair, SCRIPT).await;
            call(&pair, DdlAction::Cancel, &id, "").await.unwrap();
        };
        assert_eq!(tokio::join!(complete(&pair, &id), cancel).0.outcome, "failed: it was canceled");
        commit(lock);
        assert_eq!(pair.new.sql("app", "SELECT pg_typeof(id) FROM s.events"), "integer\n");

        add(&pair, "VACUUM").await;
        let error = pair.decide(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.message.contains("maintenance in database"), "{error}");
    });
}

const TYPES: &str = "CREATE DOMAIN tenths AS numeric(12,1); CREATE DOMAIN nested AS tenths; \
    CREATE DOMAIN cents AS numeric(8,2); CREATE TYPE fine AS (n cents); CREATE TYPE coarse AS (n tenths); \
    CREATE TYPE span AS RANGE (subtype = tenths); \
    CREATE TABLE v (id int PRIMARY KEY, n numeric(8,2), list numeric[], d cents, c fine, r numrange, t text, \
      at timestamp(3), f float8)";

#[test]
fn script_cannot_choose_a_type_that_changes_values() {
    scenario("maintenance::script_cannot_choose_a_type_that_changes_values", async || {
        let pair = pair().await;
        pair.old.sql("app", TYPES);
        arrived(&pair, Side::Old, "the types");
        let changes = [
            "n TYPE nested",
            "list TYPE tenths[]",
            "r TYPE span",
            "t TYPE varchar(5)",
            "t TYPE char(5)",
            "t TYPE jsonb",
            "t TYPE int",
            "c TYPE coarse",
        ];
        let others = [
            "ALTER TYPE fine DROP ATTRIBUTE n, ADD ATTRIBUTE n tenths",
            "ALTER DOMAIN cents RENAME TO former; CREATE DOMAIN cents AS tenths; ALTER TABLE v ALTER d TYPE cents",
        ];
        let changes = changes.map(|change| format!("ALTER TABLE v ALTER {change} USING NULL"));
        let mut accepted = Vec::new();
        for script in others.into_iter().chain(changes.iter().map(String::as_str)) {
            let outcome = run(&pair, script).await.outcome;
            if !outcome.contains("on the publisher instead") {
                accepted.push((script, outcome));
            }
        }
        assert_eq!(accepted, []);
        let script = "ALTER TABLE v ALTER id TYPE bigint, ALTER n TYPE numeric(12,2), ALTER list TYPE text[]";
        assert_eq!(run(&pair, script).await.outcome, "done");
        assert_eq!(blocking(&pair, Side::Old).await, []);
    });
}

#[test]
fn type_that_changes_values_blocks_until_the_rows_are_compared() {
    scenario("maintenance::type_that_changes_values_blocks_until_the_rows_are_compared", async || {
        let pair = resync::pair().await;
        pair.old.sql("app", TYPES);
        arrived(&pair, Side::Old, "the types");
        definitions::keep(&pair.place.context(), &pair.old.node, State::OldAtConversion).await;
        definitions::keep(&pair.place.context(), &pair.new.node, State::NewAtConversion).await;
        let alter = |digits: u8| format!("ALTER TABLE v ALTER at TYPE timestamp({digits})");
        // Correcting the type rewrites nothing, and does not bring the digits back.
        let correct = async |writer: Side, on: Side, digits: u8| {
            let subscriber = pair.server(other(writer));
            let comparisons = format!("FROM {TAG}.ddl WHERE tag = 'COMPARE'");
            let blockers = blocking(&pair, writer).await.len();
            run_locally(&pair, other(writer), &format!("DELETE {comparisons}"));
            if on == writer {
                pair.server(on).sql("app", &alter(digits));
            } else {
                run_locally(&pair, on, &alter(digits));
            }
            arrived(&pair, writer, "the correction");
            assert_eq!(blocking(&pair, writer).await, []);
            let compared = subscriber.sql("app", &format!("SELECT settings ->> 'table' {comparisons}"));
            assert_eq!((blockers, compared.as_str()), (1, "public.v\n"), "{writer:?} writes, on {on:?}");
        };
        for on in [Side::New, Side::Old] {
            run_locally(&pair, Side::New, &alter(0));
            correct(Side::Old, on, 3).await;
        }
        run_locally(&pair, Side::New, &alter(6));
        assert_eq!(blocking(&pair, Side::Old).await, []);
        pair.switch(Side::Old).await;
        correct(Side::New, Side::New, 6).await;
    });
}

/// Each partition has another mode than its parent. `k` is the partition key.
const TRIGGER_MODES: &str = "CREATE TABLE p (k int PRIMARY KEY, n int) PARTITION BY LIST (k);
    CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1); CREATE TABLE p2 PARTITION OF p FOR VALUES IN (2);
    CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE TRIGGER a AFTER UPDATE OF k, n ON p FOR EACH ROW EXECUTE FUNCTION nothing();
    CREATE TRIGGER b AFTER UPDATE OF k, n ON p FOR EACH ROW EXECUTE FUNCTION nothing();
    ALTER TABLE p1 DISABLE TRIGGER a; ALTER TABLE p2 ENABLE ALWAYS TRIGGER a;
    ALTER TABLE p DISABLE TRIGGER b; ALTER TABLE p1 ENABLE TRIGGER b;";

#[test]
fn partitions_keep_the_modes_of_their_triggers() {
    scenario("maintenance::partitions_keep_the_modes_of_their_triggers", async || {
        let pair = pair().await;
        run_strictly(&pair.old, "the triggers", TRIGGER_MODES);
        arrived(&pair, Side::Old, "the triggers");
        for column in ["n", "k"] {
            assert_eq!(
                run(&pair, &format!("ALTER TABLE public.p ALTER {column} TYPE bigint")).await.outcome,
                "done"
            );
            assert_eq!(blocking(&pair, Side::Old).await, [], "{column}");
        }
        run_locally(&pair, Side::New, "SET pgleap.local = internal; ALTER TABLE p1 ENABLE TRIGGER a");
        assert_eq!(blocking(&pair, Side::Old).await.len(), 1);
        run_locally(&pair, Side::New, "SET pgleap.local = internal; ALTER TABLE p1 DISABLE TRIGGER a");
        pair.switch(Side::Old).await;
        let modes = "SELECT string_agg(tgenabled::text, '' ORDER BY tgname, tgrelid::regclass::text) \
            FROM pg_trigger WHERE tgname IN ('a', 'b')";
        assert_eq!(pair.new.sql("app", modes), "ODADOD\n");
    });
}

#[test]
fn concurrent_index_runs_no_code_as_superuser() {
    scenario("maintenance::concurrent_index_runs_no_code_as_superuser", async || {
        let pair = pair().await;
        let domain = "SET ROLE client; CREATE FUNCTION s.is_owner() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ \
              BEGIN IF current_user <> 'client' THEN RAISE 'runs as %', current_user; END IF; RETURN true; END $$; \
            CREATE DOMAIN s.checked AS int CHECK (s.is_owner())";
        pair.old.sql("app", domain);
        arrived(&pair, Side::Old, "the domain");
        let script = "CREATE INDEX /* ☃ */ CONCURRENTLY a ON s.orders (id) WHERE id = ANY ('{1}'::s.checked[]); \
            create unique index concurrently\"b\" on s.orders (id) where id = any ($x${1}$x$::s.checked[]); \
            CREATE INDEX CONCURRENTLY c ON s.orders (id) WHERE s.is_owner() AND id > 1::s.checked";
        assert_eq!(run(&pair, script).await.outcome, "done");
        assert_eq!(pair.new.sql("app", "SELECT count(*) FROM pg_indexes WHERE indexname ~ '^[abc]$'"), "3\n");
    });
}

#[test]
fn role_marks_only_its_own_tables() {
    scenario("maintenance::role_marks_only_its_own_tables", async || {
        let pair = pair().await;
        let tables =
            "CREATE TABLE s.theirs (id int PRIMARY KEY CONSTRAINT positive CHECK (s.spy(id)), n int)";
        pair.old.sql("app", tables);
        arrived(&pair, Side::Old, "the table");
        let drops = "SET SESSION AUTHORIZATION client; CREATE INDEX later ON s.orders (id); \
            DROP INDEX s.later, s.orders_total; DROP FUNCTION s.spy CASCADE";
        run_locally(&pair, Side::New, drops);
        let marks = |table: &str| {
            let sql = format!(
                "SELECT name FROM {TAG}.relation_marks('s.{table}'::regclass) WHERE state = 'dropped' UNION \
                 SELECT name FROM {TAG}.maintained() WHERE coalesce(relation, '{table}') = '{table}' ORDER BY 1"
            );
            pair.new.sql("app", &sql)
        };
        assert_eq!([marks("theirs"), marks("orders")], ["", "later\norders_id_check\norders_total\n"]);
    });
}
