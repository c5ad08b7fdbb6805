//! An application that runs DDL through the pooler: routines all the time, and migrations on request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinHandle;
use tokio_postgres::Config;
use tokio_util::sync::CancellationToken;

use crate::harness::connect;
use crate::scenario::Scenario;

/// The database that it uses.
pub const DATABASE: &str = "shop";
/// Agents treat tables above this size as they would treat those above 1 GB.
const LARGE_BYTES: u64 = 200_000;
const ROUTINE_INTERVAL: Duration = Duration::from_secs(1);

/// A name and transactions. `#` is a new number each time, and `@` that of the third run before.
type Script = (&'static str, &'static [&'static str]);

const WRITES: &str =
    "INSERT INTO swarm.events VALUES ('<event #>'); UPDATE swarm.large SET n = n + 1 WHERE id = # % 3000;
    INSERT INTO swarm.small (large) VALUES (1)";

/// What tenants, loaders and jobs do.
pub const ROUTINES: [Script; 7] = [
    (
        "partitions",
        &[
            "CREATE TABLE swarm.day_# PARTITION OF swarm.parted FOR VALUES IN (#); INSERT INTO swarm.parted VALUES (#)",
            "DROP TABLE IF EXISTS swarm.day_@",
        ],
    ),
    (
        "tenants",
        &[
            "CREATE TABLE swarm.tenant_# (id serial PRIMARY KEY)",
            // A sequence that is behind fails here.
            "DO $$ DECLARE t regclass; BEGIN
           FOR t IN SELECT oid FROM pg_class WHERE relname ~ '^tenant_' AND relkind = 'r' LOOP
             EXECUTE format('INSERT INTO %s DEFAULT VALUES', t);
           END LOOP;
         END $$",
            "DROP TABLE IF EXISTS swarm.tenant_@",
        ],
    ),
    (
        "swaps",
        &[
            "CREATE TABLE swarm.report_# AS SELECT generate_series(#, # + 9) AS id; ALTER TABLE swarm.report_# REPLICA IDENTITY FULL",
            "DROP TABLE swarm.report; ALTER TABLE swarm.report_# RENAME TO report",
        ],
    ),
    (
        "truncate",
        &[
            "INSERT INTO swarm.queue DEFAULT VALUES",
            "TRUNCATE swarm.queue RESTART IDENTITY; INSERT INTO swarm.queue DEFAULT VALUES",
        ],
    ),
    ("refresh", &["REFRESH MATERIALIZED VIEW CONCURRENTLY swarm.totals"]),
    (
        "large objects",
        &[
            "SELECT lo_from_bytea(900000 + #, '#'); SELECT lo_unlink(oid) FROM pg_largeobject_metadata WHERE oid = 900000 + @",
        ],
    ),
    (
        "unlogged",
        &[
            "CREATE UNLOGGED TABLE IF NOT EXISTS swarm.cache (id serial PRIMARY KEY); INSERT INTO swarm.cache DEFAULT VALUES",
        ],
    ),
];

/// What once gave a wrong result or stopped replication: a name, what a superuser creates before the start, and a routine.
pub const HAZARDS: [(&str, &str, &[&str]); 6] = [
    (
        "always trigger",
        "SET ROLE app; CREATE TABLE swarm.orders (id int PRIMARY KEY);
         CREATE TABLE swarm.payouts (id bigint PRIMARY KEY DEFAULT random() * 1e15);
         CREATE FUNCTION swarm.pay() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO swarm.payouts DEFAULT VALUES; RETURN NEW; END';
         CREATE TRIGGER pay AFTER INSERT ON swarm.orders FOR EACH ROW EXECUTE PROCEDURE swarm.pay();
         ALTER TABLE swarm.orders ENABLE ALWAYS TRIGGER pay",
        &["INSERT INTO swarm.orders VALUES (#)"],
    ),
    (
        "superuser's table",
        "CREATE TABLE swarm.staging (id serial PRIMARY KEY);
         CREATE FUNCTION swarm.stage() RETURNS void LANGUAGE sql SECURITY DEFINER
           AS 'TRUNCATE swarm.staging RESTART IDENTITY; INSERT INTO swarm.staging DEFAULT VALUES'",
        &["SELECT swarm.stage()"],
    ),
    (
        "append only",
        "CREATE TABLE swarm.audit (id int PRIMARY KEY); ALTER TABLE swarm.audit OWNER TO app;
         REVOKE DELETE ON swarm.audit FROM app;
         CREATE FUNCTION swarm.expire() RETURNS void LANGUAGE sql SECURITY DEFINER AS 'DELETE FROM swarm.audit'",
        &["SELECT swarm.expire(); INSERT INTO swarm.audit VALUES (#)"],
    ),
    (
        "unlogged reference",
        "SET ROLE app; CREATE TABLE swarm.batch (id int PRIMARY KEY);
         CREATE UNLOGGED TABLE swarm.scratch (id int REFERENCES swarm.batch)",
        &["TRUNCATE swarm.batch CASCADE; INSERT INTO swarm.batch VALUES (#)"],
    ),
    (
        "serializable DDL",
        "",
        &[
            "BEGIN ISOLATION LEVEL SERIALIZABLE; CREATE TABLE swarm.serial_# (id int PRIMARY KEY); COMMIT",
            "DROP TABLE IF EXISTS swarm.serial_@",
        ],
    ),
    (
        "json argument",
        "",
        &["CREATE OR REPLACE FUNCTION swarm.parse(json) RETURNS int LANGUAGE sql SET work_mem FROM CURRENT AS 'SELECT #'"],
    ),
];

/// The checks refuse these migrations until the conversion begins.
pub const REFUSED_EARLY: [&str; 2] = ["row security", "unqualified names"];

/// What deployments do.
pub const MIGRATIONS: [Script; 11] = [
    (
        "constraint",
        &[
            "CREATE UNIQUE INDEX CONCURRENTLY large_# ON swarm.large (id, n)",
            "ALTER TABLE swarm.large ADD CONSTRAINT unique_# UNIQUE USING INDEX large_#",
        ],
    ),
    (
        "index",
        &[
            "CREATE INDEX first_# ON swarm.large (n)",
            "ALTER INDEX swarm.first_# RENAME TO second_#",
            "DROP INDEX swarm.second_#",
        ],
    ),
    (
        "columns",
        &[
            "ALTER TABLE swarm.small ADD a_# int DEFAULT #, ADD b_# text",
            "UPDATE swarm.small SET b_# = a_#",
            "ALTER TABLE swarm.small DROP a_#; ALTER TABLE swarm.small RENAME b_# TO c_#",
        ],
    ),
    ("rewrite", &["ALTER TABLE swarm.large ALTER n TYPE bigint USING n + 1"]),
    ("volatile default", &["ALTER TABLE swarm.large ADD r_# int DEFAULT (random() * 9)::int"]),
    (
        "enum",
        &["ALTER TYPE swarm.mood ADD VALUE 'mood #'", "INSERT INTO swarm.small (mood) VALUES ('mood #')"],
    ),
    (
        "foreign key",
        &[
            "CREATE TABLE swarm.child_# (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, large int DEFAULT 2)",
            "INSERT INTO swarm.child_# DEFAULT VALUES; ALTER TABLE swarm.child_# ADD CONSTRAINT up FOREIGN KEY (large) REFERENCES swarm.large NOT VALID",
            "ALTER TABLE swarm.child_# VALIDATE CONSTRAINT up",
        ],
    ),
    (
        "view",
        &[
            "CREATE FUNCTION swarm.f_#() RETURNS int LANGUAGE sql AS 'SELECT #'",
            "CREATE VIEW swarm.v_# AS SELECT swarm.f_#(); GRANT SELECT ON swarm.v_# TO reader",
        ],
    ),
    (
        "row security",
        &[
            "CREATE TABLE swarm.secure_# (id serial PRIMARY KEY, n int); CREATE POLICY own ON swarm.secure_# USING (n > 0)",
            "ALTER TABLE swarm.secure_# ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
            "INSERT INTO swarm.secure_# (n) VALUES (1), (2); UPDATE swarm.secure_# SET n = n + #",
        ],
    ),
    (
        "unqualified names",
        &[
            "SET LOCAL search_path = swarm; CREATE FUNCTION one_#() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 1';
             CREATE FUNCTION fits_#(n int) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN n >= one_#(); END';
             CREATE TABLE checked_# (id serial PRIMARY KEY CHECK (fits_#(id)))",
            "SET LOCAL search_path = swarm; INSERT INTO checked_# DEFAULT VALUES",
        ],
    ),
    (
        "domain",
        &[
            "CREATE DOMAIN swarm.amount_# AS int; CREATE TABLE swarm.priced_# (id int PRIMARY KEY, n swarm.amount_#)",
            "INSERT INTO swarm.priced_# VALUES (1, -1); ALTER DOMAIN swarm.amount_# ADD CHECK (VALUE > 0) NOT VALID",
            "UPDATE swarm.priced_# SET id = 2",
        ],
    ),
];

/// The running application.
#[derive(Debug)]
pub struct Application {
    client: Arc<Client>,
    stop: CancellationToken,
    routines: JoinHandle<Result<()>>,
}

#[derive(Debug)]
struct Client {
    config: Config,
    migrations: AtomicU32,
    disconnects: AtomicU32,
    is_suspended: AtomicBool,
}

impl Client {
    /// A lost connection ends the script. Any other error is a failure.
    async fn run(&self, script: &[&str], number: u32, step: u32) -> Result<()> {
        let run = async {
            let session = connect(&self.config).await?;
            for sql in script {
                let earlier = number.saturating_sub(3 * step).to_string();
                session.batch_execute(&sql.replace('#', &number.to_string()).replace('@', &earlier)).await?;
            }
            Ok::<_, tokio_postgres::Error>(())
        };
        let Err(error) = run.await else { return Ok(()) };
        // A former primary is read-only until the pooler has followed a failover.
        if error
            .code()
            .is_none_or(|code| ["08", "57P", "25006"].iter().any(|class| code.code().starts_with(class)))
        {
            self.disconnects.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        Err(error).with_context(|| format!("the application failed in run {number} of {script:?}"))
    }
}

impl Application {
    /// Creates its schema, and runs these routines and hazards in turn.
    pub async fn start(scenario: &Scenario, routines: &[&str]) -> Result<Application> {
        scenario.fleet.set_threshold("large-table", LARGE_BYTES)?;
        scenario.fleet.old.primary().execute(DATABASE, include_str!("schema.sql")).await?;
        let hazards = HAZARDS.iter().filter(|(name, ..)| routines.contains(name));
        for (_, objects, _) in hazards.clone() {
            scenario.fleet.old.primary().execute(DATABASE, objects).await?;
        }
        let config = scenario.fleet.pooled(DATABASE).pop().context("no pooler")?;
        let client = Arc::new(Client {
            config,
            migrations: 1.into(),
            disconnects: 0.into(),
            is_suspended: false.into(),
        });
        let scripts = Vec::from_iter(
            ROUTINES
                .iter()
                .filter(|(name, _)| routines.contains(name))
                .map(|(_, script)| *script)
                .chain(hazards.map(|(.., script)| *script)),
        );
        let stop = CancellationToken::new();
        let (own, stopped) = (client.clone(), stop.clone());
        let routines = tokio::spawn(async move {
            let mut number = 0;
            while stopped.run_until_cancelled(tokio::time::sleep(ROUTINE_INTERVAL)).await.is_some() {
                number += 1;
                let script = scripts.get(number as usize % scripts.len().max(1)).copied().unwrap_or_default();
                let script = if own.is_suspended.load(Ordering::Relaxed) { &[] } else { script };
                own.run(&[&[WRITES], script].concat(), number, scripts.len() as u32).await?;
            }
            Ok(())
        });
        Ok(Application { client, stop, routines })
    }

    /// Suspends or resumes the routines. Writes continue.
    pub fn suspend_ddl(&self, is_suspended: bool) {
        self.client.is_suspended.store(is_suspended, Ordering::Relaxed);
    }

    /// Runs one of the [`MIGRATIONS`].
    pub async fn migrate(&self, name: &str) -> Result<()> {
        let (_, script) = MIGRATIONS.iter().find(|(known, _)| *known == name).context("no such migration")?;
        self.client.run(script, self.client.migrations.fetch_add(1, Ordering::Relaxed), 0).await
    }

    /// Returns how many scripts have lost their connection.
    pub async fn stop(&mut self) -> Result<u32> {
        self.stop.cancel();
        (&mut self.routines).await??;
        Ok(self.client.disconnects.load(Ordering::Relaxed))
    }
}
