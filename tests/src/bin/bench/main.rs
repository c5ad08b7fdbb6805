//! The benchmarks on real fleets. The arguments select the parts; `docs/benchmarks.md` describes the methods.

mod application;
mod backlog;
mod copy;
mod endurance;
mod idle;
mod plain;
mod prewarm;
mod scale;
mod switchovers;
mod upgrade;
mod usage;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use pgleap_tests::harness::postgres::{APP, PASSWORD, REPLICATOR, literal};
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::{benchmark, busy, switching};

use crate::upgrade::Part;

const USAGE: &str = "expected upgrade, pause, secrets, large, reads, cached, prewarm, copy, application, idle, endurance or scale [ROW]...";
const TABLE_ROWS: u32 = 100_000;
const READ_DELAY: Duration = Duration::from_millis(1);

#[tokio::main]
async fn main() -> ExitCode {
    benchmark::main(async {
        let mut arguments = std::env::args().skip(1);
        ensure!(arguments.len() > 0, USAGE);
        while let Some(part) = arguments.next() {
            match part.as_str() {
                "scale" => return scale::run(arguments).await,
                "upgrade" => upgrade::run(Part::All).await?,
                "pause" => upgrade::run(Part::Pause).await?,
                "secrets" => upgrade::run(Part::Secrets).await?,
                "large" => switchovers::large().await?,
                "reads" => backlog::READS.run().await?,
                "cached" => backlog::CACHED.run().await?,
                "prewarm" => prewarm::run().await?,
                "copy" => copy::run().await?,
                "endurance" => endurance::run().await?,
                "application" => application::run().await?,
                "idle" => idle::run().await?,
                _ => bail!(USAGE),
            }
        }
        Ok(())
    })
    .await
}

/// Without standbys, which would compete for the processors.
fn options() -> Options {
    let mut options = Options { rows: 1, ..switching::options(&[]) };
    let fleet = &mut options.fleet;
    fleet.old.nodes.truncate(1);
    fleet.old.tablespaces.clear();
    fleet.old.settings.push(("max_wal_size".into(), "4GB".into()));
    fleet.new_nodes.truncate(1);
    if let Some(traffic) = &mut fleet.traffic {
        traffic.pooler_hosts.truncate(1);
        traffic.processes = 1;
    }
    options
}

/// Creates a fleet whose logins have the usual cost. A debug build of the harness would make them cheaper.
async fn begin(options: Options) -> Result<Scenario> {
    let scenario = Scenario::begin(options).await?;
    for role in [APP, REPLICATOR] {
        let sql = format!("ALTER ROLE {role} PASSWORD {}", literal(PASSWORD));
        scenario.fleet.old.primary().execute("postgres", &sql).await?;
    }
    Ok(scenario)
}

/// An operation that is ready for switchover.
async fn operation(streams: u32, table_rows: u32) -> Result<Scenario> {
    let mut options = options();
    options.fleet.options.push(("streams".into(), streams.to_string()));
    let scenario = begin(options).await?;
    busy::create(scenario.fleet.old.primary(), table_rows).await?;
    scenario.prepare_for_switchover().await?;
    Ok(scenario)
}
