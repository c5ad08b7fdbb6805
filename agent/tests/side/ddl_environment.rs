//! DDL whose replication depends on what surrounds it: the server's language, files on the hosts, and privileges.

use std::path::Path;
use std::process::Command;

use pgleap_common::statements::ddl;
use pgleap_postgres::{hazards, sql};
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same, identities, run_locally, wait_for_pending_ddl};
use crate::pair::{Pair, TAG, server, server_with};
use crate::postgres::{Cluster, succeeded};
use crate::support::skip::skip;
use crate::{resync, scenario};

/// Restarts a server with a German locale that is compiled into `directory`. False: it has no German messages.
fn restart_with_german(server: &Cluster, directory: &Path) -> bool {
    let locale = directory.join("de_DE.UTF-8");
    let compiled = Command::new("localedef").args(["-i", "de_DE", "-f", "UTF-8"]).arg(locale).status();
    if !compiled.is_ok_and(|status| status.success()) {
        return false;
    }
    let data = &server.node.data_dir;
    let mut restart = server.command("pg_ctl");
    restart.args(["-D", data, "-l", &format!("{data}/server.log"), "-w", "-s", "restart"]);
    succeeded("pg_ctl", restart.env("LOCPATH", directory).env_remove("LANGUAGE").output().unwrap());
    let mut psql = server.command("psql");
    psql.args(["-X", "-c", "SET lc_messages = 'de_DE.UTF-8'; SELECT 1 / 0"]);
    psql.output().unwrap().stderr.starts_with(b"FEHLER")
}

/// The text of nested DDL is in the error context, which the server translates.
#[test]
fn nested_ddl_is_replicated_in_any_server_language() {
    scenario("ddl_environment::nested_ddl_is_replicated_in_any_server_language", async || {
        let (locales, old) = (tempfile::tempdir().unwrap(), server("old", 15));
        if !restart_with_german(&old, locales.path()) {
            return skip("the locale sources or PostgreSQL's German messages are not installed");
        }
        let pair = Pair::of(old, server("new", 18)).await;
        pair.old.sql(
            "app",
            "SET lc_messages = 'de_DE.UTF-8'; \
             DO $$ BEGIN CREATE TABLE m (id int PRIMARY KEY); EXECUTE 'ALTER TABLE m ADD a int'; END $$; \
             CREATE FUNCTION widen() RETURNS void LANGUAGE sql AS 'ALTER TABLE m ALTER a TYPE bigint'; \
             SELECT widen(); INSERT INTO m VALUES (1, 5000000000)",
        );
        check_same(&pair, Side::Old, "with German messages");
    });
}

/// As PostGIS fills `spatial_ref_sys`. The script runs on both clusters, and the publisher's rows count.
#[test]
fn rows_of_an_extension_script_arrive_once() {
    scenario("ddl_environment::rows_of_an_extension_script_arrive_once", async || {
        let share = tempfile::tempdir().unwrap();
        let files = share.path().join("extension");
        std::fs::create_dir(&files).unwrap();
        for (name, text) in [
            ("units.control", "default_version = '1'"),
            (
                "units--1.sql",
                "CREATE TABLE unit (id int PRIMARY KEY, v float); INSERT INTO unit VALUES (1, random());
                 CREATE TABLE unit_log (id uuid PRIMARY KEY DEFAULT gen_random_uuid());
                 CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql
                   AS 'BEGIN INSERT INTO public.unit_log DEFAULT VALUES; RETURN NULL; END';
                 CREATE TRIGGER log AFTER INSERT ON unit FOR EACH ROW EXECUTE FUNCTION log();
                 ALTER TABLE unit ENABLE ALWAYS TRIGGER log",
            ),
            (
                "units--1--2.sql",
                "ALTER TABLE unit ADD note text; INSERT INTO unit VALUES (3, random(), 'x'); UPDATE unit SET v = v + 1",
            ),
            ("units--2--3.sql", "INSERT INTO public.history VALUES (3)"),
            ("units--3--4.sql", "INSERT INTO public.history VALUES (4)"),
            ("units--4--5.sql", "ALTER TABLE public.history ADD r float DEFAULT random()"),
            ("units--5--6.sql", "ALTER TABLE public.history ADD at timestamptz DEFAULT now()"),
            ("units--6--7.sql", "INSERT INTO public.history VALUES (7)"),
        ] {
            std::fs::write(files.join(name), text).unwrap();
        }
        let path = format!("extension_control_path = '{}:$system'", share.path().display());
        let pair = Pair::of(server_with("old", 18, &path), server_with("new", 18, &path)).await;
        pair.old.sql("app", "CREATE EXTENSION units; INSERT INTO unit VALUES (2, 0)");
        check_same(&pair, Side::Old, "after the installation");
        // The second time, there is nothing to update.
        for _ in 0..2 {
            let change = "UPDATE unit SET v = v + 1";
            pair.old.sql("app", &format!("{change}; ALTER EXTENSION Units UPDATE TO '2'; {change}"));
            check_same(&pair, Side::Old, "after the update");
        }

        // A script may write to any table. Those of the application are compared afterwards.
        pair.old.sql("app", "CREATE TABLE history (version int); INSERT INTO t (v) VALUES ('before'); ALTER EXTENSION units UPDATE TO '3'");
        arrived(&pair, Side::Old, "the last update");
        let compared =
            pair.new.sql("app", &format!("SELECT settings, facts FROM {TAG}.ddl WHERE tag = 'COMPARE'"));
        assert!(compared.contains("history") && !compared.contains("public.t\""), "{compared}");

        let pending = "tag = 'COMPARE' AND outcome = 'pending'";
        let update = |version: u32, before: &str| {
            run_locally(&pair, Side::New, &format!("UPDATE {TAG}.ddl SET outcome = 'done' WHERE {pending}"));
            let statements = format!("{before}; ALTER EXTENSION units UPDATE TO '{version}'");
            pair.old.sql("app", &statements);
            arrived(&pair, Side::Old, &statements);
            let tables = pair.new.sql("app", &format!("SELECT settings FROM {TAG}.ddl WHERE {pending}"));
            assert!(tables.contains("public.history"), "{statements}: {tables}");
        };
        update(4, "SET track_counts = off; INSERT INTO history VALUES (0)");
        update(5, "SELECT");
        update(6, "INSERT INTO history VALUES (0)");
        // Only pgleap needs a lock on this table.
        pair.old.sql("app", "BEGIN; LOCK unit IN ROW EXCLUSIVE MODE; PREPARE TRANSACTION 'writer'");
        update(7, "SET lock_timeout = '100ms'");
        pair.old.sql("app", "ROLLBACK PREPARED 'writer'");
    });
}

/// These scripts contain `ALTER EXTENSION` themselves.
#[test]
fn statements_of_an_extension_script_are_not_replicated_separately() {
    scenario(
        "ddl_environment::statements_of_an_extension_script_are_not_replicated_separately",
        async || {
            let pair = Pair::new(15, 18).await;
            pair.old.sql("app", "CREATE EXTENSION pg_stat_statements VERSION '1.8'; ALTER EXTENSION pg_stat_statements UPDATE TO '1.10'; CREATE TABLE m (id int PRIMARY KEY)");
            let tags = pair.old.sql(
                "app",
                &format!(
                    "SELECT string_agg(tag, ', ' ORDER BY tag) FROM {TAG}.ddl WHERE tag !~ 'OWNED|CLUSTER'"
                ),
            );
            assert_eq!(tags.trim(), "ALTER EXTENSION, CREATE EXTENSION, CREATE TABLE");
            check_same(&pair, Side::Old, "after the update");
        },
    );
}

#[test]
fn grant_on_all_tables_tolerates_another_version_of_an_extension() {
    scenario("ddl_environment::grant_on_all_tables_tolerates_another_version_of_an_extension", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "CREATE EXTENSION pg_stat_statements VERSION '1.8'");
        arrived(&pair, Side::Old, "the extension");
        let failed = format!("SELECT outcome FROM {TAG}.ddl WHERE outcome <> 'done'");
        // Version 1.9 has a second view. First the subscriber has more members, and then the publisher.
        for (side, change, statement) in [
            (
                Side::New,
                "ALTER EXTENSION pg_stat_statements UPDATE TO '1.9'",
                "GRANT SELECT ON ALL TABLES IN SCHEMA public TO client",
            ),
            (
                Side::New,
                "DROP EXTENSION pg_stat_statements",
                "REVOKE TRIGGER ON ALL TABLES IN SCHEMA public FROM client",
            ),
        ] {
            run_locally(&pair, side, change);
            pair.old.sql("app", statement);
            arrived(&pair, Side::Old, statement);
            assert_eq!(pair.new.sql("app", &failed), "", "{statement}");
        }
    });
}

#[test]
fn every_extension_that_both_versions_have_can_be_created_and_dropped() {
    scenario(
        "ddl_environment::every_extension_that_both_versions_have_can_be_created_and_dropped",
        async || {
            let pair = Pair::new(15, 18).await;
            let available = "SELECT quote_ident(name) FROM pg_available_extensions WHERE installed_version IS NULL \
                         AND name !~ '^(pg_cron|pgaudit|pg_repack|pg_partman|pglogical.*)$' ORDER BY 1";
            let [old, new] = [&pair.old, &pair.new].map(|server| server.sql("app", available));
            let names: Vec<&str> =
                old.lines().filter(|name| new.lines().any(|other| other == *name)).collect();
            assert!(names.len() > 30, "{names:?}");
            let create = names.iter().map(|name| format!("CREATE EXTENSION IF NOT EXISTS {name} CASCADE;"));
            let scripts = [create.collect(), format!("DROP EXTENSION {}", names.join(", "))];
            for writer in [Side::Old, Side::New] {
                for script in &scripts {
                    pair.server(writer).sql("app", script);
                    check_same(&pair, writer, script);
                }
                pair.switch(writer).await;
            }
        },
    );
}

#[test]
fn missing_tablespace_is_named_and_creating_it_resumes_replication() {
    scenario(
        "ddl_environment::missing_tablespace_is_named_and_creating_it_resumes_replication",
        async || {
            let pair = resync::pair().await;
            let create = |server: &Cluster| {
                let settings = "SET allow_in_place_tablespaces = on; SET default_transaction_read_only = off";
                server.run("psql", &["-X", "-c", settings, "-c", "CREATE TABLESPACE fast LOCATION ''"]);
            };
            create(&pair.old);
            pair.old
                .sql("app", "CREATE TABLE m (id int PRIMARY KEY) TABLESPACE fast; INSERT INTO m VALUES (1)");
            wait_for_pending_ddl(&pair.new, "tablespace \"fast\" does not exist").await;
            create(&pair.new);
            check_same(&pair, Side::Old, "with the tablespace");

            pair.old.sql(
                "app",
                "CREATE INDEX a ON m (id) TABLESPACE fast WHERE id > 0; SET default_tablespace = fast; \
                 CREATE INDEX b ON m (id) TABLESPACE pg_default; ALTER TABLE m ADD CONSTRAINT c UNIQUE (id)",
            );
            arrived(&pair, Side::Old, "the indexes");
            let indexes = "SELECT indexname FROM pg_indexes WHERE tablespace = 'fast' ORDER BY 1";
            assert_eq!(pair.new.sql("app", indexes), "a\nc\n");
            run_locally(&pair, Side::New, "DROP TABLE m");
            resync::resync(&pair, Side::New, &["m"]).await.unwrap();
            assert_eq!(pair.new.sql("app", indexes), "a\nc\n");
        },
    );
}

#[test]
fn hazards_are_found_before_a_row_meets_them_and_their_fixes_work() {
    scenario("ddl_environment::hazards_are_found_before_a_row_meets_them_and_their_fixes_work", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY); ALTER TABLE m OWNER TO client");
        let session = sql::connect(&pair.new.node, "app").await.unwrap();
        for (hazard, fix) in [
            (
                "ALTER TABLE m ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
                "ALTER TABLE m NO FORCE ROW LEVEL SECURITY",
            ),
            (
                "CREATE FUNCTION ok() RETURNS bool LANGUAGE sql AS 'SELECT count(*) >= 0 FROM m'; \
                 ALTER TABLE m ADD CHECK (ok())",
                "ALTER FUNCTION ok SET search_path = public",
            ),
        ] {
            for (statement, expected) in [(hazard, 1), (fix, 0)] {
                pair.old.sql("app", statement);
                arrived(&pair, Side::Old, statement);
                let found = hazards::find(&session, 18).await.unwrap();
                let of_table = found.iter().filter(|hazard| hazard.message.contains("public.m"));
                assert_eq!(of_table.count(), expected, "{statement}: {found:?}");
            }
            pair.old.sql("app", "DELETE FROM m; INSERT INTO m VALUES (1), (2); DELETE FROM m WHERE id = 1");
            check_same(&pair, Side::Old, fix);
        }
    });
}

#[test]
fn unpublished_table_is_still_reported_after_a_rollback() {
    scenario("ddl_environment::unpublished_table_is_still_reported_after_a_rollback", async || {
        let pair = Pair::new(15, 18).await;
        identities(&pair);
        pair.switch(Side::Old).await;
        for table in ["keyless", "keyed"] {
            let columns = "a int, b int GENERATED ALWAYS AS (a * a) STORED";
            pair.new.sql("app", &format!("CREATE TABLE {table} ({columns}); INSERT INTO {table} VALUES (3)"));
        }
        pair.new.sql("app", "ALTER TABLE keyed ADD PRIMARY KEY (a)");
        arrived(&pair, Side::New, "the tables");
        pair.switch(Side::New).await;
        let left = format!(
            "SELECT tag, settings ->> 'table', left(outcome, 6) FROM {TAG}.ddl WHERE outcome <> 'done'"
        );
        for _ in 0..2 {
            run_locally(&pair, Side::New, &ddl::maintain(TAG, false));
            assert_eq!(pair.new.sql("app", &left).trim(), "RESYNC|public.keyless|failed");
        }
        assert_eq!(pair.new.sql("app", "SELECT b FROM keyless").trim(), "9");
        pair.old.sql("app", "DROP TABLE keyless");
        arrived(&pair, Side::Old, "the drop");
        assert_eq!(pair.new.sql("app", &left), "");
    });
}
