//! `make demo` upgrades a real cluster from PostgreSQL 15 to 18 under load, with the commands that an
//! operator types.
//!
//! It switches reads and writes to the new cluster, rolls back, switches again, and removes the old cluster. Then
//! it verifies every transaction. The result is also written to `target/demo/report.json`.

use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use pgleap_proto::fleet::OperationStatus;
use pgleap_tests::harness::Server;
use pgleap_tests::ledger::{self, Record, Verdict, verify};
use pgleap_tests::readers::Reads;
use pgleap_tests::scenario::{LIMIT, Options, Scenario, validated};
use pgleap_tests::stalls::Stalls;
use pgleap_tests::switching::{self, Side};
use serde::Serialize;

const PHASES: [(&str, &str); 6] = [
    ("check", "restore the schema with PostgreSQL 18, as a rehearsal"),
    ("seed", "clone the new nodes as physical standbys"),
    ("convert", "promote one at the exact position of new logical replication slots"),
    ("upgrade", "run pg_upgrade --link, and rsync its standby"),
    ("replicate", "catch up by logical replication, and compare every row"),
    ("route", "prepare the poolers and reverse replication"),
];

/// The content of `report.json`. Every number was measured in this run.
#[derive(Debug, Serialize)]
struct Report {
    old_major: u32,
    new_major: u32,
    old_version: String,
    new_version: String,
    /// Seconds during which at least one load ran.
    load_seconds: f64,
    transactions_acknowledged: u64,
    transactions_failed: u64,
    rows_written: u64,
    rows_lost: usize,
    rows_duplicated: usize,
    /// Rows that differ from what the acknowledged transactions wrote, and rows that no client committed.
    rows_wrong: usize,
    servers_verified: Vec<String>,
    tables_compared: u64,
    tables_differing: usize,
    rows_compared: u64,
    phases: Vec<Phase>,
    /// Longest time without an acknowledged commit during the upgrade.
    longest_gap_ms: f64,
    /// Longest time without an acknowledged commit around each switchover, in the order of the switchovers.
    stalls_ms: Vec<f64>,
    /// How many connections of writing clients broke or were refused.
    reconnections: u64,
    reads_answered: u64,
    reads_failed: usize,
    /// Staleness of the most outdated read.
    oldest_read_ms: f64,
    good: bool,
}

#[derive(Debug, Serialize)]
struct Phase {
    name: String,
    seconds: f64,
}

#[tokio::main]
async fn main() -> ExitCode {
    let outcome = tokio::select! {
        outcome = demo() => outcome,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "demo: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn say(text: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}")?;
    Ok(out.flush()?)
}

async fn demo() -> Result<bool> {
    say(
        "Setting up a PostgreSQL 15 primary and standby, hosts for PostgreSQL 18, two hosts with two PgBouncer\n\
         processes each, HAProxy in front of the standbys, seven pgleap agents and three coordinators.",
    )?;
    let held = Some(Duration::from_millis(1500));
    let mut options = Options { rows: 20_000, rate: 60.0, held, ..switching::options(&[]) };
    options.fleet.coordinators = 3;
    let mut scenario = Scenario::begin(options).await?;
    // Link to a follower, because the Raft leader will be killed.
    let link = scenario.fleet.web_link("viewer", scenario.fleet.leading_member().await? % 3 + 1).await?;
    say(&format!("Follow the upgrade in a browser (expect a warning about the demo's certificate): {link}"))?;
    let writing = Instant::now();
    // A failed run must not leave the report of an earlier one.
    let directory = scenario.fleet.base.binaries.target_dir().join("demo");
    std::fs::create_dir_all(&directory)?;
    let path = directory.join("report.json");
    if path.exists() {
        std::fs::remove_file(&path)?;
    }
    let file = scenario.fleet.base.join("fleet.toml").to_string_lossy().into_owned();
    say("Clients write to two databases through the poolers throughout the demo.")?;
    scenario.write_more(300).await?;
    let version = "SHOW server_version";
    let old_version = scenario.fleet.old.primary().value("postgres", version).await?.unwrap_or_default();

    let name = scenario.fleet.name.clone();
    say("\n1. Check the cluster. This changes nothing.")?;
    show(&scenario, &["fleet", "apply", &file], None).await?;
    show(&scenario, &["check", &name], Some(" ok, ")).await?;

    say("\n2. Build the new cluster, while clients keep writing to the old one.")?;
    show(&scenario, &["start", &name], None).await?;
    let killed = follow_with_takeover(&mut scenario).await?;
    show(&scenario, &["watch", &name, "--until-idle"], Some("ready for switchover")).await?;
    let status = scenario.fleet.status(&name).await?.context("no operation in `pgleap status`")?;
    if status.steps_done != status.steps_total {
        bail!(
            "the operation has not completed all steps: {}",
            pgleap_tests::harness::pgleap::describe(&status)
        );
    }

    scenario.fleet.revive_member(killed).await?;

    say("\n3. Move the reads step by step, and then the writes. Clients now run many short transactions.")?;
    scenario.load(light(100)).await?;
    let mut records = vec![scenario.stop_first_load().await?, scenario.stop_first_load().await?];
    let readers = scenario.readers().await?;
    for percent in ["10", "50", "100"] {
        show(&scenario, &["switch-reads", &name, "--percent", percent], None).await?;
    }
    let mut windows = Vec::new();
    move_writes(&scenario, &mut windows).await?;

    say("\n4. Roll back. The old cluster has every write of the new one.")?;
    show(&scenario, &["switch-reads", &name, "--percent", "0"], None).await?;
    move_writes(&scenario, &mut windows).await?;

    say("\n5. Switch over again.")?;
    show(&scenario, &["switch-reads", &name, "--percent", "100"], None).await?;
    move_writes(&scenario, &mut windows).await?;
    let reads = readers.stop().await?;

    say("\n6. Verify every transaction on both clusters, and retire the old one under load.")?;
    records.push(scenario.stop_first_load().await?);
    let wrote = writing.elapsed();
    let stalls = Stalls::of(&records[2], &windows);
    scenario.drain(Side::New).await?;
    let mut verdicts = Vec::new();
    verify_on(scenario.fleet.old.nodes.iter().chain(&scenario.fleet.new), &records, &mut verdicts).await?;

    scenario.load(light(200)).await?;
    show(&scenario, &["finish", &name, "--yes", "--decommission"], Some("serves clients")).await?;
    scenario.write_more(200).await?;
    let last = scenario.stop_load().await?;
    let leader = scenario.fleet.new_leader();
    for replica in &scenario.fleet.new[1..] {
        replica.catch_up(leader).await?;
    }
    verify_on(scenario.fleet.new.iter(), &last, &mut verdicts).await?;
    let wrote = wrote.as_secs_f64() + last.iter().map(|record| record.seconds).fold(0.0, f64::max);
    records.extend(last);
    let new_version = leader.value("postgres", version).await?.unwrap_or_default();
    let report = report(&status, &records, wrote, &verdicts, [old_version, new_version], &stalls, &reads);
    print(&report)?;
    for (server, verdict) in verdicts.iter().filter(|(_, verdict)| !verdict.is_good()) {
        say(&format!("on {server}:\n{}", verdict.faults()))?;
    }
    std::fs::write(&path, serde_json::to_string_pretty(&report)? + "\n")?;
    say(&format!(
        "The report was written to {}.\nTo type these commands yourself, run \"make playground\".",
        path.display()
    ))?;
    if report.good {
        scenario.fleet.passed();
    }
    Ok(report.good)
}

/// Options for a load of short transactions, at a rate that a small machine can handle besides everything
/// else.
fn light(first_worker: i32) -> ledger::Options {
    ledger::Options { light: true, rate: 400.0, workers: 6, first_worker, ..ledger::Options::default() }
}

/// Announces each phase, and kills the Raft leader halfway. Returns the killed member's ID.
async fn follow_with_takeover(scenario: &mut Scenario) -> Result<u64> {
    let mut killed = 0;
    for (phase, work) in PHASES {
        scenario.fleet.wait_phase(phase, LIMIT).await?;
        say(&format!("     {phase:<10} {work}"))?;
        if phase == "upgrade" {
            killed = scenario.fleet.kill_leader().await?;
            let began = Instant::now();
            let next = scenario.fleet.leading_member().await?;
            let seconds = began.elapsed().as_secs_f64();
            say(&format!(
                "{:16}(the demo killed coordinator {killed}; coordinator {next} took over after {seconds:.1} s)",
                ""
            ))?;
        }
    }
    Ok(killed)
}

/// Runs `switchover` or `reverse`, whichever moves writes to the other cluster. Adds the start and end to
/// `windows`, by the clock of the load.
async fn move_writes(scenario: &Scenario, windows: &mut Vec<(Duration, Duration)>) -> Result<()> {
    scenario.write_more(500).await?;
    let from = scenario.writer(Duration::from_secs(10)).await?;
    let began = scenario.elapsed();
    show(scenario, &[switching::verb(from), &scenario.fleet.name], Some("clients waited")).await?;
    windows.push((began, scenario.elapsed()));
    let to = scenario.writer(Duration::from_secs(10)).await?;
    ensure!(to == from.other(), "clients write to the {to:?} cluster");
    scenario.poolers_point_to(to).await
}

/// Verifies every transaction in `records` on each of these servers.
async fn verify_on(
    servers: impl Iterator<Item = &Server>,
    records: &[Record],
    verdicts: &mut Vec<(String, Verdict)>,
) -> Result<()> {
    for server in servers {
        for record in records {
            let verdict = verify(record, |database| server.config(database)).await?;
            verdicts.push((server.name.clone(), verdict));
        }
    }
    Ok(())
}

/// Runs a `pgleap` command, and shows the line of its output that contains `result`. An error has all of the output.
async fn show(scenario: &Scenario, arguments: &[&str], result: Option<&str>) -> Result<()> {
    say(&format!("   $ pgleap {}", arguments.join(" ")))?;
    let ran = scenario.fleet.run_command(scenario.fleet.operator(arguments), arguments, LIMIT).await?;
    let text = format!("{}\n{}", ran.stdout, ran.stderr);
    ensure!(ran.code == 0, "pgleap {} exited with code {}:\n{text}", arguments.join(" "), ran.code);
    let Some(result) = result else { return Ok(()) };
    say(&format!("     {}", text.lines().find(|line| line.contains(result)).unwrap_or(&text).trim()))
}

fn report(
    status: &OperationStatus,
    records: &[Record],
    load_seconds: f64,
    verdicts: &[(String, Verdict)],
    [old_version, new_version]: [String; 2],
    stalls: &Stalls,
    reads: &Reads,
) -> Report {
    let validated = validated(status);
    let sum =
        |count: fn(&Verdict) -> usize| verdicts.iter().map(|(_, verdict)| count(verdict)).sum::<usize>();
    let mut servers: Vec<String> = verdicts.iter().map(|(server, _)| server.clone()).collect();
    servers.sort();
    servers.dedup();
    let failed = records.iter().map(Record::failed).sum::<u64>();
    let complete = !status.phases.is_empty() && status.phases.iter().all(|phase| phase.complete);
    let good = complete
        && verdicts.iter().all(|(_, verdict)| verdict.is_good() && verdict.acknowledged > 0)
        && validated.tables > 0
        && validated.differing.is_empty()
        && failed == 0
        && stalls.ms.len() == 3
        && reads.answered > 0
        && reads.failures.is_empty();
    Report {
        old_major: major(&old_version),
        new_major: major(&new_version),
        old_version,
        new_version,
        load_seconds,
        transactions_acknowledged: records.iter().map(Record::acknowledged).sum(),
        transactions_failed: failed,
        rows_written: records.iter().map(Record::rows_written).sum(),
        rows_lost: sum(|verdict| verdict.lost.len()),
        rows_duplicated: sum(|verdict| verdict.duplicated.len()),
        rows_wrong: sum(|verdict| {
            verdict.wrong_state.len() + verdict.resurrected.len() + verdict.contradictions.len()
        }),
        servers_verified: servers,
        tables_compared: validated.tables,
        tables_differing: validated.differing.len(),
        rows_compared: validated.rows,
        phases: status
            .phases
            .iter()
            .map(|phase| Phase { name: phase.name.clone(), seconds: phase.seconds })
            .collect(),
        longest_gap_ms: records.first().map_or(0.0, |record| record.longest_gap().as_secs_f64() * 1000.0),
        stalls_ms: stalls.ms.clone(),
        reconnections: records.iter().map(Record::reconnections).sum(),
        reads_answered: reads.answered,
        reads_failed: reads.failures.len(),
        oldest_read_ms: reads.oldest.0.as_secs_f64() * 1000.0,
        good,
    }
}

/// Returns the number before the first dot, or 0 if there is no number.
fn major(version: &str) -> u32 {
    version.split(['.', ' ']).next().and_then(|major| major.parse().ok()).unwrap_or_default()
}

fn print(report: &Report) -> Result<()> {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY).set_header(["measurement", "result"]);
    let mut row = |name: &str, value: String| {
        table.add_row([name.to_owned(), value]);
    };
    let number = |version: &str| version.split(' ').next().unwrap_or_default().to_owned();
    row("PostgreSQL", format!("{} → {}", number(&report.old_version), number(&report.new_version)));
    row("duration of the load", format!("{:.1} s", report.load_seconds));
    row("transactions acknowledged", report.transactions_acknowledged.to_string());
    row("transactions failed", report.transactions_failed.to_string());
    row("rows written", report.rows_written.to_string());
    row("longest time without a commit", format!("{:.0} ms", report.longest_gap_ms));
    let stalls: Vec<String> = report.stalls_ms.iter().map(|ms| format!("{ms:.0}")).collect();
    row(
        "longest time without a commit: switchover, rollback, switchover",
        format!("{} ms", stalls.join(", ")),
    );
    row("client connections lost or refused", report.reconnections.to_string());
    row("reads served, failed", format!("{}, {}", report.reads_answered, report.reads_failed));
    row("maximum read staleness", format!("{:.0} ms", report.oldest_read_ms));
    row("nodes checked for the transactions", report.servers_verified.join(", "));
    row("lost", report.rows_lost.to_string());
    row("duplicated", report.rows_duplicated.to_string());
    row("incorrect", report.rows_wrong.to_string());
    let compared = format!("{} ({} rows)", report.tables_compared, report.rows_compared);
    row("tables compared between old and new", compared);
    row("tables that differ", report.tables_differing.to_string());
    row("result", if report.good { "passed" } else { "FAILED" }.to_owned());
    say(&format!("\n{table}"))
}
