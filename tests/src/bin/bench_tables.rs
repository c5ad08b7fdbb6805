//! Part of `make bench`: an upgrade of a cluster with thousands of tables in many databases, from `check` to `cancel`.
//!
//! Environment variables: `PGLEAP_BENCH_TABLES`, the number of tables, and `PGLEAP_BENCH_DATABASES`, of
//! databases over which they are distributed.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::TrySwitchoverReply;
use pgleap_tests::applications::Applications;
use pgleap_tests::benchmark::{self, say, setting};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, ACCEPT_WATCHED, Side};

#[tokio::main]
async fn main() -> ExitCode {
    benchmark::main(bench()).await
}

async fn bench() -> Result<()> {
    let (tables, databases) = (
        setting("PGLEAP_BENCH_TABLES").unwrap_or(10_000),
        setting("PGLEAP_BENCH_DATABASES").unwrap_or(20).max(1),
    );
    say(&format!("Creating {tables} tables in {databases} databases."))?;
    let mut scenario = Scenario::begin(switching::options_for(databases)).await?;
    let fleet = &scenario.fleet;
    let mut all = Vec::new();
    for number in 1..=databases {
        let name = format!("apps{number}");
        all.push(Applications::create(fleet.old.primary(), &name, tables / databases).await?);
    }
    fleet.apply_fix_sql(&[]).await?;

    for (what, command) in [("check", "check"), ("plan", "plan")] {
        let began = Instant::now();
        let ran = fleet.pgleap(&[command, &fleet.name]).await?;
        ensure!(ran.code == 0, "{what}: {}", ran.text());
        say(&format!("{what}: {:.1} s", began.elapsed().as_secs_f64()))?;
    }
    scenario.start().await?;
    for phase in fleet.wait_done(LIMIT).await?.phases {
        say(&format!("phase {}: {:.1} s", phase.name, phase.seconds))?;
    }
    for writer in [Side::New, Side::Old] {
        let command = switching::verb(writer.other());
        let dry_run = [command, &fleet.name, "--dry-run", "--json", "--accept", ACCEPT_WATCHED];
        let reply: TrySwitchoverReply = serde_json::from_str(&fleet.pgleap_ok(&dry_run).await?)?;
        let expected_ms = reply.expected_ms.with_context(|| format!("no estimate in {reply:?}"))?;
        say(&format!("pause estimated by a dry run: {expected_ms:.0} ms"))?;
        scenario.switch().await?;
        let status = fleet.status(&fleet.name).await?;
        let last = status.and_then(|status| status.traffic?.last).context("no switchover in the status")?;
        say(&format!("pause of a switchover: {:.0} ms", last.pause_ms))?;
        for part in last.timings {
            say(&format!("    {}: {:.0} ms", part.name, part.us as f64 / 1000.0))?;
        }
        for one in &all {
            one.write(scenario.leader(writer)).await?;
            one.require_same(scenario.leader(Side::Old), scenario.leader(Side::New)).await?;
        }
    }
    let began = Instant::now();
    scenario.cancel().await?;
    say(&format!("cancel: {:.1} s", began.elapsed().as_secs_f64()))?;
    scenario.fleet.passed();
    Ok(())
}
