//! The time from the creation of the slots to the first applied change, in which production retains all its WAL.

use std::time::Instant;

use anyhow::Result;
use pgleap_tests::busy::DATABASE;
use pgleap_tests::harness::{Fleet, eventually};
use pgleap_tests::scenario::LIMIT;

use super::report::{self, Figure, Target};
use super::{number, until};
use crate::upgrade::{convert_manually, create_fleet, steps};
use crate::usage::Usage;

const WHAT: &str = "from the slots to the first applied change, s";

pub async fn run([smaller, larger]: [u32; 2]) -> Result<()> {
    report::growth(WHAT, compare(smaller).await?, compare(larger).await?)
}

async fn compare(rows: u32) -> Result<Figure> {
    let mut scenario = create_fleet(rows).await?;
    let fleet = &scenario.fleet;
    let primary = fleet.old.primary();
    let bytes = number(primary, "SELECT sum(pg_database_size(oid)) FROM pg_database").await?;
    let applied = since_slots(fleet, async {
        let streaming = "SELECT FROM pg_stat_replication r JOIN pg_replication_slots ON active_pid = pid \
            WHERE database = current_database() AND r.state IN ('catchup', 'streaming')";
        until(primary, streaming).await?;
        // An earlier row might arrive by physical replication.
        fleet.new_leader().until(DATABASE, &primary.insert_mark(DATABASE).await?).await.map(drop)
    });
    let (ours, ()) = tokio::try_join!(applied, scenario.start())?;
    let status = fleet.wait_step("replicate.enable_subscriptions", LIMIT).await?;
    scenario.fleet.passed();
    drop(scenario);

    let mut scenario = create_fleet(rows).await?;
    let fleet = &scenario.fleet;
    let started = eventually("the upgraded standby to start", LIMIT, || async {
        Ok(fleet.new[1].is_running().then_some(()))
    });
    let (manual, raw) = tokio::try_join!(since_slots(fleet, started), convert_manually(fleet))?;
    scenario.fleet.passed();

    report::profile(steps(&status, &raw))?;

    let size = format!("{:.0} MB", bytes / 1024.0 / 1024.0);
    let tools = ["upgrade.upgrade", "upgrade.relink"].iter().filter_map(|step| raw.of(step)).sum();
    report::line(WHAT, &size, ours, ("pg_upgrade and rsync", Figure::bare(tools)), Target::RatioAtMost(1.2))?;
    report::line(WHAT, &size, ours, ("with promotion and restarts", manual), Target::None)?;
    Ok(ours)
}

async fn since_slots(fleet: &Fleet, end: impl Future<Output = Result<()>>) -> Result<Figure> {
    until(
        fleet.old.primary(),
        "SELECT FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary",
    )
    .await?;
    let before = Usage::of_everything();
    let started = Instant::now();
    end.await?;
    Ok(Figure::new(started.elapsed().as_secs_f64(), Usage::of_everything() - before))
}
