//! How long `pgleap reverse` takes once a large transaction has arrived on the old cluster.

use std::time::Instant;

use anyhow::Result;
use pgleap_tests::busy::DATABASE;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;

use super::report::{self, Figure, Target};
use super::until;
use crate::usage::Usage;

pub const TABLE: &str = "CREATE TABLE public.bulk (n int) WITH (autovacuum_enabled = off); \
    ALTER TABLE public.bulk REPLICA IDENTITY FULL";

pub async fn run(scenario: &Scenario, sizes: [u32; 2]) -> Result<()> {
    // The first rollback also pays for cold caches and for the WAL of earlier rows.
    measure(scenario, 1).await?;
    let usual = ("after one row", measure(scenario, 1).await?);
    for rows in sizes {
        let ours = measure(scenario, rows).await?;
        let size = format!("{rows} rows");
        report::line("`reverse` after one transaction, s", &size, ours, usual, Target::RatioAtMost(2.0))?;
    }
    Ok(())
}

async fn measure(scenario: &Scenario, rows: u32) -> Result<Figure> {
    let fleet = &scenario.fleet;
    scenario.switch().await?;
    scenario.drain(Side::New).await?;
    fleet
        .new_leader()
        .execute(DATABASE, &format!("INSERT INTO bulk SELECT generate_series(1, {rows})"))
        .await?;
    until(fleet.old.primary(), &fleet.new_leader().insert_mark(DATABASE).await?).await?;
    let before = Usage::of_nodes(fleet);
    let started = Instant::now();
    fleet.pgleap_ok(&["reverse", &fleet.name, "--accept", scenario.accept()]).await?;
    let figure = Figure::new(started.elapsed().as_secs_f64(), Usage::of_nodes(fleet) - before);
    scenario.drain(Side::Old).await?;
    Ok(figure)
}
