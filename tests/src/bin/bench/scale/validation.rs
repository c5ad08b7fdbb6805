//! How often a validation under writes reads each page of a table into the shared buffers, by `pg_statio`.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use pgleap_tests::busy::DATABASE;
use pgleap_tests::harness::{Fleet, Server};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;

use super::number;
use super::report::{self, Figure, Target};
use crate::usage::Usage;

/// The name, the type of the column `id`, and how rows are identified.
const KEYS: [(&str, &str, &str); 3] = [
    ("serial", "bigserial", "ADD PRIMARY KEY (id)"),
    ("uuid", "uuid DEFAULT gen_random_uuid()", "ADD PRIMARY KEY (id)"),
    ("no", "bigserial", "REPLICA IDENTITY FULL"),
];
/// A session that stays connected reports its statistics within this time.
const STATISTICS_DELAY: Duration = Duration::from_secs(11);
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

pub async fn create(primary: &Server, sizes: [u32; 2]) -> Result<()> {
    // One row in each page, and more pages than buffers.
    let ballast = "CREATE EXTENSION pg_prewarm; SET ROLE app;
        CREATE TABLE public.ballast (id int PRIMARY KEY, note text) WITH (fillfactor = 10);
        INSERT INTO ballast SELECT generate_series(1, 5000), repeat('x', 500)";
    primary.execute(DATABASE, ballast).await?;
    for rows in sizes {
        for (key, column, identity) in KEYS {
            let table = table(key, rows);
            let sql = format!(
                "SET ROLE app;
                 CREATE TABLE {table} (id {column}, note text DEFAULT repeat('x', 80)) WITH (autovacuum_enabled = off);
                 INSERT INTO {table} SELECT FROM generate_series(1, {rows});
                 ALTER TABLE {table} {identity}"
            );
            primary.execute(DATABASE, &sql).await?;
        }
    }
    primary.execute(DATABASE, "VACUUM ANALYZE").await
}

fn table(key: &str, rows: u32) -> String {
    format!("public.{key}_key_{rows}")
}

pub async fn run(scenario: &Scenario, sizes: [u32; 2]) -> Result<()> {
    let fleet = &scenario.fleet;
    // The upgrade has validated the same tables.
    tokio::time::sleep(STATISTICS_DELAY).await;
    for rows in sizes {
        let mut started = Vec::new();
        for (key, ..) in KEYS {
            let table = table(key, rows);
            let query = format!("{} {table} t; SELECT pg_stat_force_next_flush()", crate::upgrade::HASH_ROWS);
            let scans = [Side::Old, Side::New].map(|side| scenario.leader(side).execute(DATABASE, &query));
            let plain = Pass::run(scenario, &table, rows, try_join_all(scans)).await?.reads(fleet).await?;
            let command = ["validate", &fleet.name, "--tables", &table];
            started.push((key, plain, Pass::run(scenario, &table, rows, fleet.pgleap_ok(&command)).await?));
        }
        tokio::time::sleep(STATISTICS_DELAY).await;
        for (key, plain, pass) in started {
            let ours = pass.reads(fleet).await?;
            for (at, (place, _)) in places(fleet).into_iter().enumerate() {
                let what = format!("reads of each page by a validation: {key} key, {place}");
                let size = format!("{rows} rows");
                report::line(&what, &size, ours[at], ("one query", plain[at]), Target::ValueAtMost(2.0))?;
            }
        }
    }
    Ok(())
}

fn places(fleet: &Fleet) -> [(&str, &[Server]); 3] {
    [("old primary", &fleet.old.nodes[..1]), ("old cluster", &fleet.old.nodes), ("new cluster", &fleet.new)]
}

/// One comparison of a table, with figures for each of the [`places`].
struct Pass {
    table: String,
    blocks_before: [f64; 3],
    usage: [Usage; 3],
}

impl Pass {
    /// Runs `work` with none of the table in the buffers, while the table grows by 0.25% a second.
    async fn run<T>(
        scenario: &Scenario,
        table: &str,
        rows: u32,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Pass> {
        let fleet = &scenario.fleet;
        scenario.drain(Side::Old).await?;
        for server in fleet.old.nodes.iter().chain(&fleet.new) {
            // A buffer survives at most five rounds of the clock sweep.
            server.execute(DATABASE, "SELECT pg_prewarm('ballast') FROM generate_series(1, 6)").await?;
        }
        let blocks_before = blocks_read(fleet, table).await?;
        let writer = fleet.old.primary().connect(DATABASE).await?;
        let is_done = Cell::new(false);
        let writes = async {
            let insert = format!("INSERT INTO {table} SELECT FROM generate_series(1, {})", rows / 8000);
            while !is_done.get() {
                writer.batch_execute(&insert).await?;
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok(())
        };
        let usage = || places(fleet).map(|(_, servers)| Usage::of_hosts(fleet, servers));
        let before = usage();
        tokio::try_join!(writes, async { work.await.map(|_| is_done.set(true)) })?;
        let after = usage();
        Ok(Pass { table: table.to_owned(), blocks_before, usage: [0, 1, 2].map(|at| after[at] - before[at]) })
    }

    async fn reads(&self, fleet: &Fleet) -> Result<[Figure; 3]> {
        let pages =
            number(fleet.old.primary(), &format!("SELECT pg_relation_size('{}') / 8192", self.table)).await?;
        let blocks = blocks_read(fleet, &self.table).await?;
        Ok([0, 1, 2].map(|at| Figure::new((blocks[at] - self.blocks_before[at]) / pages, self.usage[at])))
    }
}

async fn blocks_read(fleet: &Fleet, table: &str) -> Result<[f64; 3]> {
    let sql = format!("SELECT heap_blks_read FROM pg_statio_user_tables WHERE relid = '{table}'::regclass");
    let mut sums = [0.0; 3];
    for (sum, (_, servers)) in sums.iter_mut().zip(places(fleet)) {
        for server in servers {
            *sum += number(server, &sql).await?;
        }
    }
    Ok(sums)
}
