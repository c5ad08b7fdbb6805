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
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use comfy_table::Table;
use pgleap_proto::fleet::{OperationStatus, TrySwitchoverReply};
use pgleap_tests::benchmark::{self, say, setting, table};
use pgleap_tests::by_hand::{self, Raw};
use pgleap_tests::by_hand_switchover::ByHand;
use pgleap_tests::harness::Fleet;
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::stalls::Stalls;
use pgleap_tests::switching::{self, ACCEPT_WATCHED, Side};

#[tokio::main]
async fn main() -> ExitCode {
    benchmark::main(bench()).await
}

/// `bench large`: the same switchovers under the same load, with 23 databases and 10,000 identity columns.
async fn large() -> Result<()> {
    // In addition to the two databases of the load, and `postgres`.
    const DATABASES: u32 = 20;
    say("Creating 10,000 tables with an identity column, 90% of them with a row.")?;
    let mut options = switching::options_for(DATABASES);
    // The sequences alone take 80 MB, more than the `shared_buffers` of test servers.
    options.fleet.old.settings.push(("shared_buffers".to_owned(), "512MB".to_owned()));
    let mut scenario = Scenario::begin(options).await?;
    let names: Vec<String> = (1..=DATABASES).map(|number| format!("d{number}")).collect();
    let each = |statement: &str, condition: &str| {
        format!(
            "DO $$ BEGIN FOR i IN 1..500 LOOP IF {condition} THEN EXECUTE format('{statement}', i); END IF; END LOOP; END $$"
        )
    };
    let (create, insert) = (
        "CREATE TABLE t%s (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v int)",
        "INSERT INTO t%s (v) VALUES (1)",
    );
    for name in &names {
        let primary = scenario.fleet.old.primary();
        primary.execute("postgres", &format!("CREATE DATABASE {name}")).await?;
        primary.execute(name, &each(create, "true")).await?;
        primary.execute(name, &each(insert, "i % 10 > 0")).await?;
    }
    scenario.fleet.apply_fix_sql(&[]).await?;
    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    say("Switching over and back under load. 10% of the tables get a row before each switchover.")?;
    let between: Vec<_> = names.into_iter().map(|name| (name, each(insert, "i % 10 = 1"))).collect();
    let moved =
        switch_with_pgleap(&mut scenario, setting("PGLEAP_BENCH_SWITCHOVERS").unwrap_or(6), &between).await?;
    say(&format!("\n{}\n\n{}", stalls(&[("pgleap", &moved)]), parts(&moved.parts)))?;
    scenario.fleet.passed();
    Ok(())
}

async fn bench() -> Result<()> {
    let part = std::env::args().nth(1);
    if part.as_deref() == Some("large") {
        return large().await;
    }
    let rows = setting("PGLEAP_BENCH_ROWS").unwrap_or(1_000_000);
    let switchovers = setting("PGLEAP_BENCH_SWITCHOVERS").unwrap_or(20);
    say(&format!("Creating two databases with {rows} orders each."))?;
    let mut scenario = create_fleet(rows).await?;
    let secrets = part.as_deref() == Some("secrets");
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
    let ours = switch_with_pgleap(&mut scenario, switchovers, &[]).await?;
    let peak = scenario.fleet.memory();
    scenario.fleet.passed();
    drop(scenario);
    if secrets || part.as_deref() == Some("pause") {
        let name = if secrets { "pgleap, with SCRAM secrets in the poolers" } else { "pgleap" };
        return say(&format!("\n{}\n\n{}", stalls(&[(name, &ours)]), parts(&ours.parts)));
    }

    say("Recreating the databases and repeating the upgrade manually.")?;
    let mut scenario = create_fleet(rows).await?;
    let fleet = &scenario.fleet;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let [leader, replica] = &fleet.new[..] else { anyhow::bail!("two new nodes are needed") };
    let raw = by_hand::convert(&fleet.base, &fleet.old, leader, replica, jobs).await?;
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
    let query = "SET max_parallel_workers_per_gather = 0; SELECT sum(hashtextextended(t::text, 0)) FROM shop.orders t";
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
async fn create_fleet(rows: u32) -> Result<Scenario> {
    // No load, because it would slow the two measurements down unequally. No tablespace, because the
    // conversion by hand does not handle tablespaces.
    let mut options = Options { rows, ..switching::options(&[]) };
    options.fleet.old.tablespaces = Vec::new();
    let scenario = Scenario::begin(options).await?;
    flush_disk(&scenario.fleet).await?;
    Ok(scenario)
}

/// What clients observed during several switchovers.
struct Switchovers {
    stalls: Stalls,
    transactions_per_second: f64,
    failed: u64,
    /// The parts of pgleap's pauses, as pgleap measured them: the name of each part, and its milliseconds in
    /// each switchover.
    parts: Vec<(String, Vec<f64>)>,
}

impl Switchovers {
    fn of(record: &Record, windows: &[(Duration, Duration)]) -> Switchovers {
        Switchovers {
            parts: Vec::new(),
            stalls: Stalls::of(record, windows),
            transactions_per_second: record.acknowledged() as f64 / record.seconds,
            failed: record.failed(),
        }
    }
}

/// Options for a load of transactions that take a few milliseconds. Its workers are numbered from
/// `first_worker`, so that no two loads share a number.
fn light(first_worker: i32) -> ledger::Options {
    let rate = setting("PGLEAP_BENCH_RATE").unwrap_or(1_000) / 2;
    ledger::Options {
        light: true,
        rate: f64::from(rate),
        workers: 8,
        first_worker,
        ..ledger::Options::default()
    }
}

/// `between` has databases, and a statement that runs in each before every switchover.
async fn switch_with_pgleap(
    scenario: &mut Scenario,
    times: u32,
    between: &[(String, String)],
) -> Result<Switchovers> {
    scenario.load(light(100)).await?;
    let (mut windows, mut parts) = (Vec::new(), Vec::<(String, Vec<f64>)>::new());
    for writer in [Side::Old, Side::New].into_iter().cycle().take(times as usize) {
        for (database, statement) in between {
            scenario.leader(writer).execute(database, statement).await?;
        }
        scenario.write_more(500).await?;
        let switched = scenario.switch().await?;
        windows.push((switched.began, switched.ended));
        let status = scenario.fleet.status(&scenario.fleet.name).await?;
        let last = status.and_then(|status| status.traffic?.last).context("no switchover in the status")?;
        let whole = [("pause, first PAUSE to last RESUME".to_owned(), last.pause_ms)];
        let timings = last.timings.into_iter().map(|part| (part.name, part.us as f64 / 1000.0));
        for (name, ms) in whole.into_iter().chain(timings) {
            match parts.iter_mut().find(|(known, _)| *known == name) {
                Some((_, all)) => all.push(ms),
                None => parts.push((name, vec![ms])),
            }
        }
    }
    let writer = scenario.writer(Duration::from_secs(10)).await?;
    let dry_run =
        [switching::verb(writer), &scenario.fleet.name, "--dry-run", "--json", "--accept", ACCEPT_WATCHED];
    let reply: TrySwitchoverReply = serde_json::from_str(&scenario.fleet.pgleap_ok(&dry_run).await?)?;
    parts.insert(1, ("estimated by a dry run".to_owned(), Vec::from_iter(reply.expected_ms)));
    let record = scenario.stop_first_load().await?;
    scenario.prove_both_sides(writer, std::slice::from_ref(&record)).await?;
    Ok(Switchovers { parts, ..Switchovers::of(&record, &windows) })
}

/// The manual switchovers, and the same number of pauses without a switchover.
async fn switch_manually(scenario: &mut Scenario, times: u32) -> Result<[Switchovers; 2]> {
    // Nothing has been written since the conversion. The load starts once the new cluster replicates.
    by_hand_switchover(scenario)?.prepare().await?;
    scenario.load(light(200)).await?;
    let mut windows = Vec::new();
    for round in 0..times {
        scenario.write_more(500).await?;
        let began = scenario.elapsed();
        by_hand_switchover(scenario)?.switch(round % 2 == 0).await?;
        windows.push((began, scenario.elapsed()));
    }
    let (mut consoles, mut pauses) = (by_hand_switchover(scenario)?.consoles()?, Vec::new());
    // The first pause also closes the spare server connections, and does not count.
    ByHand::pause_alone(&mut consoles).await?;
    for _ in 0..times {
        scenario.write_more(500).await?;
        let began = scenario.elapsed();
        ByHand::pause_alone(&mut consoles).await?;
        pauses.push((began, scenario.elapsed()));
    }
    scenario.write_more(500).await?;
    let record = scenario.stop_first_load().await?;
    let writer = if times.is_multiple_of(2) { Side::Old } else { Side::New };
    scenario.prove_both_sides(writer, std::slice::from_ref(&record)).await?;
    Ok([Switchovers::of(&record, &windows), Switchovers::of(&record, &pauses)])
}

fn by_hand_switchover(scenario: &Scenario) -> Result<ByHand<'_>> {
    let fleet = &scenario.fleet;
    let [new, replica] = &fleet.new[..] else { anyhow::bail!("two new nodes are needed") };
    Ok(ByHand {
        base: &fleet.base,
        old: fleet.old.primary(),
        new,
        replica,
        passfile: &fleet.old.passfile,
        databases: &scenario.databases,
        poolers: &fleet.poolers,
    })
}

fn stalls(rows: &[(&str, &Switchovers)]) -> Table {
    let header = [
        "downtime per switchover, ms",
        "samples",
        "p50",
        "p99",
        "max",
        "transactions/s",
        "transactions failed",
    ];
    let mut table = table(&header);
    for (name, moved) in rows {
        let stalls = &moved.stalls;
        let figures =
            [stalls.percentile(50.0), stalls.percentile(99.0), stalls.max()].map(|ms| format!("{ms:.0}"));
        let [p50, p99, max] = figures;
        table.add_row([
            (*name).to_owned(),
            stalls.ms.len().to_string(),
            p50,
            p99,
            max,
            format!("{:.0}", moved.transactions_per_second),
            moved.failed.to_string(),
        ]);
    }
    table
}

/// Shows how long each part of pgleap's pauses takes, in the order of the pause. An indented part belongs to
/// the part above it.
fn parts(parts: &[(String, Vec<f64>)]) -> Table {
    let mut table = table(&["part of the pause, ms", "p50", "max"]);
    for (name, ms) in parts {
        let sorted = Stalls { ms: ms.clone() };
        let name = match name.split_once('.') {
            Some((_, part)) => format!("    {part}"),
            None => name.clone(),
        };
        table.add_row([name, format!("{:.1}", sorted.percentile(50.0)), format!("{:.1}", sorted.max())]);
    }
    table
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

fn steps(status: &OperationStatus, raw: &Raw) -> Table {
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
