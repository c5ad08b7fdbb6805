//! `make bench-apply`, `make bench-copy` and `make bench-idle`. `docs/benchmarks.md` describes the methods.
//!
//! The arguments select the parts: `reads` and `cached` apply a backlog, `prewarm` measures clients' latency after a
//! switchover, `copy` a logical copy, and `idle` the cost of an operation without traffic.

mod backlog;
mod copy;
mod idle;
mod prewarm;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::{benchmark, busy, switching};

const TABLE_ROWS: u32 = 100_000;
const READ_DELAY: Duration = Duration::from_millis(1);

#[tokio::main]
async fn main() -> ExitCode {
    benchmark::main(async {
        for part in std::env::args().skip(1) {
            match part.as_str() {
                "reads" => backlog::READS.run().await?,
                "cached" => backlog::CACHED.run().await?,
                "prewarm" => prewarm::run().await?,
                "copy" => copy::run().await?,
                "idle" => idle::run().await?,
                _ => bail!("expected reads, cached, prewarm, copy or idle"),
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

/// An operation that is ready for switchover.
async fn operation(streams: u32) -> Result<Scenario> {
    let mut options = options();
    options.fleet.options.push(("streams".into(), streams.to_string()));
    let scenario = Scenario::begin(options).await?;
    busy::create(scenario.fleet.old.primary(), TABLE_ROWS).await?;
    scenario.prepare_for_switchover().await?;
    Ok(scenario)
}
