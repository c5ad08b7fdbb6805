//! The part of the scenarios in `released.rs` that concerns the migration of the SQL which a release has installed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::create_marker;
use pgleap_common::statements::ddl::{self, Policy, VERSION};
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{SWITCHOVER_TIMEOUT, Side};

use crate::ddl::{equal, migrations, run_in};

/// The functions, columns and triggers of the schema, except the functions that hold facts of one operation.
/// A function that a migration keeps may have other line breaks.
const OBJECTS: &str = "SELECT string_agg(line, chr(10)) FROM ( \
    SELECT concat_ws(' ', proname, md5(regexp_replace(pg_get_functiondef(oid), '[[:space:]]+', ' ', 'g')), proacl) FROM pg_proc \
      WHERE pronamespace = '{schema}'::regnamespace AND proname NOT IN ('be_patient', 'is_restored', 'policy') \
    UNION ALL SELECT concat_ws(' ', relname, attname, atttypid::regtype) FROM pg_class c JOIN pg_attribute ON attrelid = c.oid \
      WHERE relnamespace = '{schema}'::regnamespace AND relkind <> 'i' \
    UNION ALL SELECT concat_ws(' ', pg_get_triggerdef(t.oid), tgenabled) FROM pg_class c JOIN pg_trigger t ON tgrelid = c.oid \
      WHERE relnamespace = '{schema}'::regnamespace \
    UNION ALL SELECT concat_ws(' ', evtname, evtevent, evttags, evtenabled) FROM pg_event_trigger) AS objects(line)";

/// The SQL of an operation that a release has started.
pub struct Installed {
    schema: String,
    version: i32,
    /// The cluster that accepts writes.
    publisher: Side,
}

impl Installed {
    /// Returns `None` if there is nothing to migrate.
    pub async fn find(scenario: &Scenario, publisher: Side) -> Result<Option<Installed>> {
        let primary = scenario.leader(Side::Old);
        let schema =
            "SELECT min(schemaname::text) FROM pg_tables WHERE tablename = 'ddl' AND schemaname ~ '^pgleap'";
        let Some(schema) = primary.value("postgres", schema).await? else { return Ok(None) };
        let version = version(primary, "postgres").await?;
        Ok((version < VERSION).then_some(Installed { schema, version, publisher }))
    }

    /// Makes the migration of one database fail, or ends that.
    async fn block(&self, server: &Server, database: &str, is_blocked: bool) -> Result<()> {
        let statement = match (self.version, is_blocked) {
            (1, true) => "CREATE VIEW {schema}.obstacle AS TABLE {schema}.shared",
            (1, false) => "DROP VIEW {schema}.obstacle",
            (_, true) => "ALTER FUNCTION {schema}.add_labels OWNER TO app",
            (_, false) => "ALTER FUNCTION {schema}.add_labels OWNER TO postgres",
        };
        let as_agent =
            "SET transaction_read_only = off; SET pgleap.local = on; SET application_name = pgleap";
        server
            .execute(database, &format!("{as_agent}; {}", statement.replace("{schema}", &self.schema)))
            .await
    }

    /// The databases in which one primary is migrated after the other. Version 1 is migrated on both at once.
    fn late<'a>(&self, scenario: &'a Scenario) -> Vec<(Side, &'a String)> {
        [Side::Old, Side::New].into_iter().zip(&scenario.databases).filter(|_| self.version > 1).collect()
    }

    /// Call this before the agents are replaced.
    pub async fn delay_migrations(&self, scenario: &Scenario) -> Result<()> {
        for (side, database) in self.late(scenario) {
            self.block(scenario.leader(side), database, true).await?;
        }
        self.block(scenario.leader(self.publisher), "postgres", true).await
    }

    /// Each version replays what the other has recorded, and DDL keeps running while the applications' databases are
    /// migrated. Database `postgres` is left, which the status shows.
    pub async fn no_statement_is_lost(&self, scenario: &Scenario) -> Result<()> {
        let publisher = scenario.leader(self.publisher);
        for (side, database) in self.late(scenario) {
            until_migrated(scenario, side.other(), database).await?;
            run_in(scenario, self.publisher, database, migrations::HISTORY).await?;
            scenario.drain(self.publisher).await?;
            ensure!(version(scenario.leader(side), database).await? == self.version, "migrated too early");
            self.block(scenario.leader(side), database, false).await?;
        }
        let created = AtomicUsize::new(0);
        let migrated = eventually("the migration during DDL", SWITCHOVER_TIMEOUT, || async {
            let table = format!("shop.migrated_{}", created.fetch_add(1, Ordering::Relaxed));
            let mut is_migrated = true;
            for database in &scenario.databases {
                publisher.execute(database, &format!("CREATE TABLE {table} AS SELECT random()")).await?;
                for side in [Side::Old, Side::New] {
                    is_migrated &= version(scenario.leader(side), database).await? == VERSION;
                }
            }
            Ok(is_migrated.then_some(()))
        });
        scenario.explain(migrated.await).await?;
        equal(scenario, self.publisher).await?;
        let shown = scenario.fleet.wait_for("the failed migration", SWITCHOVER_TIMEOUT, |status| {
            status.problems.iter().any(|problem| problem.code == "PGL-3122")
        });
        shown.await.map(drop)
    }

    /// Lets the migration of database `postgres` complete. Returns the objects for [`Installed::has_all_of_a_new_one`].
    pub async fn completes(&self, scenario: &Scenario) -> Result<BTreeSet<String>> {
        self.block(scenario.leader(self.publisher), "postgres", false).await?;
        for side in [Side::Old, Side::New] {
            until_migrated(scenario, side, "postgres").await?;
        }
        let unblocked = scenario.fleet.wait_for("the end of the migration", SWITCHOVER_TIMEOUT, |status| {
            status.problems.iter().all(|problem| problem.code != "PGL-3122")
        });
        unblocked.await?;
        if self.publisher == Side::New {
            let is_demoted = "SELECT 1 FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) \
                JOIN pg_roles r ON r.oid = usesysid HAVING count(*) > 1 AND NOT bool_or(rolsuper)";
            scenario.leader(Side::Old).until("postgres", is_demoted).await?;
        }
        // Version 1 could not replicate this statement, and it replicated roles differently.
        let statements = "DO $$ DECLARE v int := 1; BEGIN CREATE TABLE shop.migrated_last AS SELECT v; END $$; \
                          CREATE ROLE migrated LOGIN PASSWORD 'new'";
        let database = &scenario.databases[0];
        scenario.leader(self.publisher).execute(database, statements).await?;
        let both = "SELECT max(v)::text FROM shop.migrated_last, pg_authid WHERE rolname = 'migrated' AND rolpassword <> ''";
        let arrived = eventually("the table and the role", SWITCHOVER_TIMEOUT, || async {
            Ok(scenario.leader(self.publisher.other()).value(database, both).await.ok().flatten())
        });
        scenario.explain(arrived.await).await?;
        self.objects(scenario.leader(Side::New), database).await
    }

    /// Compares the migrated objects with those of a new operation. Call this after `finish`.
    pub async fn has_all_of_a_new_one(&self, server: &Server, migrated: &BTreeSet<String>) -> Result<()> {
        let schema = self.schema.as_str();
        let script = ddl::create(
            PgVersion(15),
            schema,
            [schema, &format!("{schema}_r")],
            &["none"],
            Policy::Carry,
            true,
        );
        server.execute("postgres", "CREATE DATABASE fresh").await?;
        server.execute("fresh", &format!("{};\n{script}", create_marker(schema).join("; "))).await?;
        let fresh = self.objects(server, "fresh").await?;
        let missing = Vec::from_iter(fresh.difference(migrated));
        ensure!(fresh.len() > 200 && missing.is_empty(), "the migration did not create {missing:#?}");
        Ok(())
    }

    async fn objects(&self, server: &Server, database: &str) -> Result<BTreeSet<String>> {
        let lines = server.value(database, &OBJECTS.replace("{schema}", &self.schema)).await?;
        Ok(lines.context("no objects")?.lines().map(str::to_owned).collect())
    }
}

async fn version(server: &Server, database: &str) -> Result<i32> {
    let sql = "SELECT coalesce(max(substr(prosrc, 8)) FILTER (WHERE proname = 'sql_version'), \
               max('2'::text) FILTER (WHERE proname = 'send_definition'), '1') FROM pg_proc";
    Ok(server.value(database, sql).await?.context("no version")?.parse()?)
}

pub async fn until_migrated(scenario: &Scenario, side: Side, database: &str) -> Result<()> {
    let what = format!("the migration of database {database} on the {side:?} primary");
    let migrated = eventually(&what, SWITCHOVER_TIMEOUT, || async {
        Ok((version(scenario.leader(side), database).await? == VERSION).then_some(()))
    });
    scenario.explain(migrated.await).await
}
