//! What an operation with 23 databases and no traffic costs the production primary.

use std::time::{Duration, Instant};

use anyhow::Result;
use pgleap_tests::benchmark::{say, setting, table};
use pgleap_tests::harness::reap::postmaster;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::stalls::Stalls;
use pgleap_tests::switching;

use crate::usage::Usage;

/// The sessions of the last steps close within this time, and all report their statistics.
const SETTLING_TIME: Duration = Duration::from_secs(20);
const ACTIVITY: &str = "SELECT count(*)::float - 1, (SELECT sum(xact_commit + xact_rollback)::float FROM pg_stat_database) \
    FROM pg_stat_activity WHERE backend_type = 'client backend' AND usename <> 'app'";

pub async fn run() -> Result<()> {
    let mut table = table(&[
        "idle operation",
        "sessions, p50",
        "maximum",
        "transactions/s",
        "% of a core: PostgreSQL",
        "agent",
    ]);
    for (name, is_started) in [("operation", true), ("no operation", false)] {
        let mut scenario = Scenario::begin(switching::options_for(20)).await?;
        let primary = scenario.fleet.old.primary();
        for number in 1..=20 {
            primary.execute("postgres", &format!("CREATE DATABASE d{number}")).await?;
        }
        if is_started {
            scenario.prepare_for_switchover().await?;
        }
        say(&format!("Measuring in {}.", scenario.fleet.base.path.display()))?;
        tokio::time::sleep(SETTLING_TIME).await;

        let session = primary.connect("postgres").await?;
        let activity = session.prepare(ACTIVITY).await?;
        let times = || {
            [postmaster(&primary.data_dir), scenario.fleet.agent_pid(&primary.name)]
                .map(|pid| Usage::of(pid).cpu)
        };
        let (before, started, mut samples) =
            (times(), Instant::now(), vec![session.query_one(&activity, &[]).await?]);
        let seconds = setting("PGLEAP_BENCH_SECONDS").unwrap_or(60) as usize;
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
            samples.push(session.query_one(&activity, &[]).await?);
        }
        let (after, elapsed) = (times(), started.elapsed().as_secs_f64());
        let sessions = Stalls { ms: samples.iter().map(|row| row.get(0)).collect() };
        let transactions = samples[seconds].get::<_, f64>(1) - samples[0].get::<_, f64>(1) - seconds as f64;
        let counts = [sessions.percentile(50.0), sessions.max(), transactions / elapsed]
            .map(|count| format!("{count:.0}"));
        let shares = [0, 1].map(|at| format!("{:.1}", (after[at] - before[at]) * 100.0 / elapsed));
        table.add_row([name.to_owned()].into_iter().chain(counts).chain(shares));
        scenario.fleet.passed();
    }
    say(&table.to_string())
}
