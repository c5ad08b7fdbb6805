//! Switchovers under load, with pgleap and manually, and what clients observe of them.

use std::cell::Cell;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use comfy_table::Table;
use futures::future::try_join_all;
use pgleap_proto::fleet::TrySwitchoverReply;
use pgleap_tests::benchmark::{say, setting, table};
use pgleap_tests::by_hand_switchover::ByHand;
use pgleap_tests::harness::postgres::{APP, connect};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::stalls::Stalls;
use pgleap_tests::switching::{self, ACCEPT_WATCHED, Side, Switched};

use crate::usage::Usage;

const LOGIN_INTERVAL: Duration = Duration::from_millis(100);

/// `bench large`: the same switchovers under the same load, with 23 databases and 10,000 identity columns.
pub async fn large() -> Result<()> {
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
    let clients = Clients { between, ..Clients::default() };
    let moved =
        switch_with_pgleap(&mut scenario, setting("PGLEAP_BENCH_SWITCHOVERS").unwrap_or(6), &clients).await?;
    say(&format!("\n{}\n\n{}", stalls(&[("pgleap", &moved)]), parts(&moved.parts)))?;
    scenario.fleet.passed();
    Ok(())
}

/// What clients observed during several switchovers.
#[derive(Default)]
pub struct Switchovers {
    pub stalls: Stalls,
    /// The longest login during each command.
    pub logins: Stalls,
    /// The pauses according to pgleap.
    pub reported: Stalls,
    /// Of all nodes during an average command.
    pub usage: Usage,
    transactions_per_second: f64,
    pub failed: u64,
    /// The parts of pgleap's pauses, as pgleap measured them: the name of each part, and its milliseconds in
    /// each switchover.
    pub parts: Vec<(String, Vec<f64>)>,
}

impl Switchovers {
    fn of(record: &Record, windows: &[(Duration, Duration)]) -> Switchovers {
        Switchovers {
            stalls: Stalls::of(record, windows),
            transactions_per_second: record.acknowledged() as f64 / record.seconds,
            failed: record.failed(),
            ..Switchovers::default()
        }
    }
}

/// What the application does during the switchovers.
pub struct Clients {
    /// Transactions a second, each of a few milliseconds.
    pub rate: u32,
    /// Clients that log in through a pooler for each query.
    pub logins: usize,
    /// Idle sessions that bypass the poolers.
    pub idle: u32,
    /// Databases, and a statement that runs in each before every switchover.
    pub between: Vec<(String, String)>,
}

impl Default for Clients {
    fn default() -> Clients {
        Clients {
            rate: setting("PGLEAP_BENCH_RATE").unwrap_or(1_000),
            logins: 0,
            idle: 0,
            between: Vec::new(),
        }
    }
}

impl Clients {
    pub fn load(&self) -> ledger::Options {
        // Two loads on one fleet must not share a number.
        static FIRST_WORKER: AtomicI32 = AtomicI32::new(100);
        ledger::Options {
            // At a low rate, many workers would leave gaps that look like a pause.
            workers: (self.rate as usize / 125).clamp(1, 8),
            first_worker: FIRST_WORKER.fetch_add(10, Ordering::Relaxed),
            ..ledger::Options::light(f64::from(self.rate) / 2.0)
        }
    }

    async fn write_more(&self, scenario: &Scenario) -> Result<()> {
        scenario.write_more(u64::from(self.rate / 2)).await
    }

    /// Switches over, and also returns the milliseconds of the longest login with its query.
    async fn switch(&self, scenario: &Scenario) -> Result<(Switched, f64)> {
        let (is_done, longest) = (Cell::new(false), Cell::new(Duration::ZERO));
        let poolers = scenario.fleet.pooled(&scenario.databases[0]);
        let logins = poolers.iter().cycle().take(self.logins).map(async |pooler| {
            while !is_done.get() {
                let started = Instant::now();
                connect(pooler).await?.batch_execute("SELECT 1").await?;
                longest.set(longest.get().max(started.elapsed()));
                tokio::time::sleep(LOGIN_INTERVAL).await;
            }
            anyhow::Ok(())
        });
        let switch = async { scenario.switch().await.inspect(|_| is_done.set(true)) };
        let (switched, _) = tokio::try_join!(switch, try_join_all(logins))?;
        Ok((switched, longest.get().as_secs_f64() * 1000.0))
    }
}

pub async fn switch_with_pgleap(
    scenario: &mut Scenario,
    times: u32,
    clients: &Clients,
) -> Result<Switchovers> {
    scenario.load(clients.load()).await?;
    let (mut logins, mut reported, mut usage) = (Stalls::default(), Stalls::default(), Usage::default());
    let (mut windows, mut parts) = (Vec::new(), Vec::<(String, Vec<f64>)>::new());
    for writer in [Side::Old, Side::New].into_iter().cycle().take(times as usize) {
        for (database, statement) in &clients.between {
            scenario.leader(writer).execute(database, statement).await?;
        }
        let mut idle = Vec::new();
        for _ in 0..clients.idle {
            idle.push(connect(&scenario.leader(writer).config_as(APP, &scenario.databases[0])).await?);
        }
        clients.write_more(scenario).await?;
        let before = Usage::of_nodes(&scenario.fleet);
        let (switched, login) = clients.switch(scenario).await?;
        usage = usage + (Usage::of_nodes(&scenario.fleet) - before) / f64::from(times);
        logins.ms.push(login);
        windows.push((switched.began, switched.ended));
        let status = scenario.fleet.status(&scenario.fleet.name).await?;
        let last = status.and_then(|status| status.traffic?.last).context("no switchover in the status")?;
        reported.ms.push(last.pause_ms);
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
    Ok(Switchovers { parts, logins, reported, usage, ..Switchovers::of(&record, &windows) })
}

/// The manual switchovers, and the same number of pauses without a switchover.
pub async fn switch_manually(scenario: &mut Scenario, times: u32) -> Result<[Switchovers; 2]> {
    // Nothing has been written since the conversion. The load starts once the new cluster replicates.
    by_hand_switchover(scenario)?.prepare().await?;
    let clients = Clients::default();
    scenario.load(clients.load()).await?;
    let mut windows = Vec::new();
    for round in 0..times {
        clients.write_more(scenario).await?;
        let began = scenario.elapsed();
        by_hand_switchover(scenario)?.switch(round % 2 == 0).await?;
        windows.push((began, scenario.elapsed()));
    }
    let pauses = pause_alone(scenario, times, &clients).await?;
    let record = scenario.stop_first_load().await?;
    let writer = if times.is_multiple_of(2) { Side::Old } else { Side::New };
    scenario.prove_both_sides(writer, std::slice::from_ref(&record)).await?;
    Ok([Switchovers::of(&record, &windows), Switchovers::of(&record, &pauses)])
}

/// Pauses and resumes the poolers under a running load. Returns when each pause started and ended.
pub async fn pause_alone(
    scenario: &Scenario,
    times: u32,
    clients: &Clients,
) -> Result<Vec<(Duration, Duration)>> {
    let (mut consoles, mut pauses) = (by_hand_switchover(scenario)?.consoles()?, Vec::new());
    // The first pause also closes the spare server connections, and does not count.
    ByHand::pause_alone(&mut consoles).await?;
    for _ in 0..times {
        clients.write_more(scenario).await?;
        let began = scenario.elapsed();
        ByHand::pause_alone(&mut consoles).await?;
        pauses.push((began, scenario.elapsed()));
    }
    clients.write_more(scenario).await?;
    Ok(pauses)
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

pub fn stalls(rows: &[(&str, &Switchovers)]) -> Table {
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
pub fn parts(parts: &[(String, Vec<f64>)]) -> Table {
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
