//! `make bench` measures how much time pgleap needs compared with the tools it calls, on the same data, and
//! how much memory it uses.
//!
//! First pgleap upgrades a cluster and performs switchovers and rollbacks under load. Then `by_hand` does the same
//! with the tools alone, on a new fleet on the same machine with the same data and the same clients.
//!
//! `bench pause` ends after pgleap's switchovers. `bench secrets` does the same with SCRAM secrets instead of plain passwords
//! in PgBouncer's `auth_file`.
//!
//! Environment variables:
//! - `PGLEAP_BENCH_ROWS`: number of orders in each of the two databases
//! - `PGLEAP_BENCH_SWITCHOVERS`: number of switchovers, including rollbacks (an even number)
//! - `PGLEAP_BENCH_RATE`: target transactions per second during the switchovers

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result};
use comfy_table::Table;
use pgleap_proto::fleet::OperationStatus;
use pgleap_tests::benchmark::{say, setting, table};
use pgleap_tests::by_hand::{self, Raw};
use pgleap_tests::harness::Fleet;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::stalls::Stalls;
use pgleap_tests::switching;

use crate::switchovers::{Clients, parts, stalls, switch_manually, switch_with_pgleap};

/// The shortest query that hashes every row. A table with the alias `t` follows.
pub const HASH_ROWS: &str =
    "SET max_parallel_workers_per_gather = 0; SELECT sum(hashtextextended(t::text, 0)) FROM";

#[derive(Clone, Copy, PartialEq)]
pub enum Part {
    All,
    Pause,
    Secrets,
}

pub async fn run(part: Part) -> Result<()> {
    let rows = setting("PGLEAP_BENCH_ROWS").unwrap_or(1_000_000);
    let switchovers = setting("PGLEAP_BENCH_SWITCHOVERS").unwrap_or(20);
    say(&format!("Creating two databases with {rows} orders each."))?;
    let mut scenario = create_fleet(rows).await?;
    let secrets = part == Part::Secrets;
    if secrets {
        let Fleet { poolers, base, old, .. } = &mut scenario.fleet;
        for host in poolers {
            host.use_secret_of(base, old.primary()).await?;
        }
    }
    let primary = scenario.fleet.old.primary();
    let size = "SELECT pg_size_pretty(sum(pg_database_size(oid))) FROM pg_database";
    let size = primary.value("postgres", size).await?.unwrap_or_default();
    let rest = scenario.fleet.memory();
    let without = Statements::measure(&scenario, "before").await?;
    say(&format!("Old cluster: {size}. Upgrading it with pgleap."))?;
    scenario.start().await?;
    let status = scenario.fleet.wait_done(LIMIT).await?;
    let with = Statements::measure(&scenario, "while").await?;
    let compared = compared(&scenario).await?;
    say(&format!("Switching over and back under load, {switchovers} times in total."))?;
    let ours = switch_with_pgleap(&mut scenario, switchovers, &Clients::default()).await?;
    let peak = scenario.fleet.memory();
    scenario.fleet.passed();
    drop(scenario);
    if part != Part::All {
        let name = if secrets { "pgleap, with SCRAM secrets in the poolers" } else { "pgleap" };
        return say(&format!("\n{}\n\n{}", stalls(&[(name, &ours)]), parts(&ours.parts)));
    }

    say("Recreating the databases and repeating the upgrade manually.")?;
    let mut scenario = create_fleet(rows).await?;
    let raw = convert_manually(&scenario.fleet).await?;
    let [theirs, paused] = switch_manually(&mut scenario, switchovers).await?;

    say(&format!("\n{}", steps(&status, &raw)))?;
    say(&format!("\n{}", phases(&status, &raw)))?;
    say(&format!("\n{}", memory(&rest, &peak)?))?;
    say(&format!("\n{}", Statements::table(&without, &with)))?;
    say(&format!("\n{compared}"))?;
    say(&format!(
        "\n{}",
        stalls(&[
            ("pgleap", &ours),
            ("manual, with open connections", &theirs),
            ("PAUSE and RESUME alone", &paused)
        ])
    ))?;
    say(&format!("\n{}", parts(&ours.parts)))?;
    scenario.fleet.passed();
    Ok(())
}

pub async fn convert_manually(fleet: &Fleet) -> Result<Raw> {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let [leader, replica] = &fleet.new[..] else { anyhow::bail!("two new nodes are needed") };
    by_hand::convert(&fleet.base, &fleet.old, leader, replica, jobs).await
}

/// How long an application's own statements take on the old primary, in milliseconds (median).
struct Statements {
    ddl: f64,
    row: f64,
}

impl Statements {
    /// Measures 200 of each. `when` distinguishes the tables of two measurements.
    async fn measure(scenario: &Scenario, when: &str) -> Result<Statements> {
        let client = scenario.fleet.old.primary().connect(&scenario.databases[0]).await?;
        let (mut ddl, mut row) = (Stalls { ms: Vec::new() }, Stalls { ms: Vec::new() });
        for n in 0..200 {
            let table = format!("public.bench_{when}_{n}");
            for (sql, times) in [
                (format!("CREATE TABLE {table} (id int PRIMARY KEY)"), &mut ddl),
                (format!("INSERT INTO {table} VALUES (1)"), &mut row),
            ] {
                let began = Instant::now();
                client.batch_execute(&sql).await?;
                times.ms.push(began.elapsed().as_secs_f64() * 1000.0);
            }
        }
        Ok(Statements { ddl: ddl.percentile(50.0), row: row.percentile(50.0) })
    }

    fn table(without: &Statements, with: &Statements) -> Table {
        let mut table = table(&["client statement, ms", "without an operation", "ready for switchover"]);
        for (name, without, with) in
            [("CREATE TABLE", without.ddl, with.ddl), ("INSERT of one row", without.row, with.row)]
        {
            table.add_row([name.to_owned(), format!("{without:.2}"), format!("{with:.2}")]);
        }
        table
    }
}

/// Compares the largest table of each database with `pgleap validate`, and reads it on both primaries with the
/// shortest query that hashes every row.
async fn compared(scenario: &Scenario) -> Result<Table> {
    let fleet = &scenario.fleet;
    let leaders = [fleet.old.primary(), fleet.new_leader()];
    let query = &format!("{HASH_ROWS} shop.orders t");
    let mut table =
        table(&["comparing all rows, s", "pgleap validate", "parallel query on both primaries", "ratio"]);
    // The first round warms the cache.
    for round in 0..4 {
        let began = Instant::now();
        for database in &scenario.databases {
            futures::future::try_join_all(leaders.map(|leader| leader.execute(database, query))).await?;
        }
        let query = began.elapsed().as_secs_f64();
        let began = Instant::now();
        fleet.pgleap_ok(&["validate", &fleet.name, "--tables", "shop.orders"]).await?;
        let pgleap = began.elapsed().as_secs_f64();
        if round > 0 {
            table.add_row([
                format!("round {round}"),
                format!("{pgleap:.2}"),
                format!("{query:.2}"),
                format!("{:.2}", pgleap / query),
            ]);
        }
    }
    Ok(table)
}

/// Creates a fleet with its databases, and writes all its data to the disk.
pub async fn create_fleet(rows: u32) -> Result<Scenario> {
    // No load, because it would slow the two measurements down unequally. No tablespace, because the
    // conversion by hand does not handle tablespaces.
    let mut options = Options { rows, ..switching::options(&[]) };
    options.fleet.old.tablespaces = Vec::new();
    let scenario = crate::begin(options).await?;
    flush_disk(&scenario.fleet).await?;
    Ok(scenario)
}

/// Flushes all pending writes, so that the disk is idle when the measurement starts.
async fn flush_disk(fleet: &Fleet) -> Result<()> {
    for node in &fleet.old.nodes {
        node.execute("postgres", "CHECKPOINT").await?;
    }
    fleet.base.run("/usr/bin/sync", &[]).await.map(drop)
}

/// Returns the name of a step without its node: `seed.clone_node/n1` becomes `seed.clone_node`.
fn kind(id: &str) -> &str {
    id.split('/').next().unwrap_or(id)
}

pub fn steps(status: &OperationStatus, raw: &Raw) -> Table {
    let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
    let mut order = Vec::new();
    for step in &status.steps {
        if !order.contains(&kind(&step.id)) {
            order.push(kind(&step.id));
        }
        *sums.entry(kind(&step.id)).or_default() += step.seconds;
    }
    let mut table = table(&["step, sum of all nodes", "pgleap, s", "tools alone, s", "overhead, s"]);
    for step in order {
        let ours = sums.get(step).copied().unwrap_or_default();
        let (tool, more) = match raw.of(step) {
            Some(tool) => (format!("{tool:.2}"), format!("{:+.2}", ours - tool)),
            None => ("–".to_owned(), String::new()),
        };
        table.add_row([step.to_owned(), format!("{ours:.2}"), tool, more]);
    }
    table
}

/// Compares each phase with the tools it calls, run one after another. pgleap runs some steps in parallel; on
/// the other hand it also verifies, compares and waits.
fn phases(status: &OperationStatus, raw: &Raw) -> Table {
    let mut table = table(&["phase", "pgleap, s", "tools alone, s", "overhead, s", "limit (+10% + 1 s)"]);
    for phase in &status.phases {
        let ours = format!("{:.2}", phase.seconds);
        let row = match raw.of(&phase.name) {
            Some(tools) => {
                let bound = tools * 1.1 + 1.0;
                let result = if phase.seconds <= bound { "met" } else { "exceeded" };
                let more = format!("{:+.2}", phase.seconds - tools);
                [phase.name.clone(), ours, format!("{tools:.2}"), more, format!("{bound:.2} {result}")]
            }
            None => [phase.name.clone(), ours, "–".into(), String::new(), String::new()],
        };
        table.add_row(row);
    }
    table
}

fn memory(rest: &[(String, u64, u64)], peak: &[(String, u64, u64)]) -> Result<Table> {
    let mut table = table(&["process", "idle, MB", "peak, MB"]);
    let megabytes = |bytes: u64| format!("{:.1}", bytes as f64 / 1024.0 / 1024.0);
    for (name, now, _) in rest {
        let (_, _, most) = peak.iter().find(|other| other.0 == *name).context("a process has exited")?;
        table.add_row([name.clone(), megabytes(*now), megabytes(*most)]);
    }
    Ok(table)
}
