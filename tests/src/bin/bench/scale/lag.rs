//! Whether standbys stay in service, and switchovers succeed, while the WAL position advances fast.

use std::time::{Duration, Instant};

use anyhow::Result;
use pgleap_tests::harness::Server;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;
use tokio_postgres::error::SqlState;

use super::report::{self, Figure, Target};
use crate::switchovers::Clients;

const SEGMENT_MB: u32 = 16;
const OBSERVATION_TIME: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The rates are in MB a second. Each is observed in both directions, and followed by a switchover.
pub async fn run(scenario: &mut Scenario, rates: [u32; 2]) -> Result<()> {
    scenario.load(Clients { rate: 10, ..Clients::default() }.load()).await?;
    for rate in rates {
        let (mut failed, mut checks, mut written) = (0, 0, 0.0);
        for writer in [Side::Old, Side::New] {
            let primary = scenario.leader(writer);
            let work = async {
                let before = super::wal::position(primary).await?;
                let started = Instant::now();
                while started.elapsed() < OBSERVATION_TIME {
                    for standby in [&scenario.fleet.old.nodes[1], &scenario.fleet.new[1]] {
                        checks += 1;
                        failed += u32::from(scenario.fleet.replica_health(&standby.name).await?.0 != 200);
                    }
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                written +=
                    (super::wal::position(primary).await? - before) / started.elapsed().as_secs_f64() / 2.0;
                scenario.switch().await
            };
            tokio::select! {
                switched = work => drop(switched?),
                result = switch_segments(primary, rate) => result?,
            }
        }
        report::line(
            "failed health checks of standbys",
            &format!("{:.0} MB/s", written / 1024.0 / 1024.0),
            Figure::bare(failed.into()),
            ("all checks", Figure::bare(checks.into())),
            Target::ValueAtMost(0.0),
        )?;
    }
    scenario.stop_first_load().await?.none_failed()
}

/// Writes until the fence of a switchover terminates the session. Returns only with an error.
async fn switch_segments(primary: &Server, rate: u32) -> Result<()> {
    let session = primary.connect("postgres").await?;
    let mut ticks = tokio::time::interval(Duration::from_secs(SEGMENT_MB.into()) / rate);
    loop {
        ticks.tick().await;
        // A segment without a record would not be switched.
        if let Err(error) =
            session.batch_execute("SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal()").await
        {
            anyhow::ensure!(session.is_closed() || error.code() == Some(&SqlState::ADMIN_SHUTDOWN), error);
            return std::future::pending().await;
        }
    }
}
