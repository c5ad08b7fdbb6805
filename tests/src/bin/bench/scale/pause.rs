//! How long clients wait during the switchovers of `make bench`.

use anyhow::{Context, Result, ensure};
use pgleap_tests::benchmark::setting;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::stalls::Stalls;

use super::report::{self, Figure, Target};
use crate::switchovers::{Clients, Switchovers, parts, pause_alone, switch_with_pgleap};

/// Even, so that the old cluster accepts writes afterwards.
fn times() -> u32 {
    setting("PGLEAP_BENCH_SWITCHOVERS").unwrap_or(6).max(1).next_multiple_of(2)
}

async fn switch(scenario: &mut Scenario, clients: &Clients) -> Result<Switchovers> {
    let switched = switch_with_pgleap(scenario, times(), clients).await?;
    ensure!(switched.failed == 0, "{} transactions failed", switched.failed);
    Ok(switched)
}

pub async fn pause(scenario: &mut Scenario, rates: [u32; 2]) -> Result<()> {
    for rate in rates {
        let clients = Clients { rate, ..Clients::default() };
        let ours = switch(scenario, &clients).await?;
        report::profile(parts(&ours.parts))?;
        scenario.load(clients.load()).await?;
        let pauses = pause_alone(scenario, times(), &clients).await?;
        let alone = Stalls::of(&scenario.stop_first_load().await?, &pauses);
        // Restores the settings that `pause_alone` has changed.
        let fleet = &scenario.fleet;
        for pooler in fleet.pooler_processes() {
            pooler.console(&fleet.base, &fleet.new_leader().bin_dir.join("psql"), "RELOAD").await?;
        }
        report::line(
            "pause between commits, p50, ms",
            &format!("{rate} tx/s"),
            Figure::new(ours.stalls.percentile(50.0), ours.usage),
            ("PAUSE and RESUME", Figure::bare(alone.percentile(50.0))),
            Target::RatioAtMost(1.25),
        )?;
    }
    Ok(())
}

/// Reports the switchover with the worst ratio.
pub async fn logins(scenario: &mut Scenario, rates: [u32; 2]) -> Result<()> {
    for rate in rates {
        let ours = switch(scenario, &Clients { rate, logins: 4, ..Clients::default() }).await?;
        report::profile(format_args!(
            "in ms: longest logins {:.0?}, longest times between commits {:.0?}, reported pauses {:.0?}",
            ours.logins.ms, ours.stalls.ms, ours.reported.ms
        ))?;
        let waits = ours.logins.ms.iter().zip(ours.stalls.ms).map(|(login, stall)| login.max(stall));
        let worst = waits.zip(ours.reported.ms).max_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
        let (wait, pause) = worst.context("no switchover")?;
        report::line(
            "longest wait during the command, with logins, ms",
            &format!("{rate} tx/s"),
            Figure::new(wait, ours.usage),
            ("reported pause", Figure::bare(pause)),
            Target::RatioAtMost(2.0),
        )?;
    }
    Ok(())
}

pub async fn connections(scenario: &mut Scenario, counts: [u32; 2]) -> Result<()> {
    let mut measure = async |idle| {
        let ours = switch(scenario, &Clients { rate: 100, idle, ..Clients::default() }).await?;
        anyhow::Ok(Figure::new(ours.reported.percentile(50.0), ours.usage))
    };
    let usual = ("without them", measure(0).await?);
    for idle in counts {
        let what = "reported pause with idle direct connections, p50, ms";
        let size = format!("{idle} connections");
        report::line(what, &size, measure(idle).await?, usual, Target::RatioAtMost(2.0))?;
    }
    Ok(())
}
