//! What goes wrong. Each fault is over when its function returns.

use anyhow::{Context, Result};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::application::DATABASE;
use super::{REPORT_LIMIT, Run};
use crate::switching::Side;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    KillAgent,
    KillCoordinator,
    KillSenders,
    CrashSubscriber,
    BlockApply,
    DropIdleSlot,
    FailOver,
}

impl Fault {
    pub const ALL: [Fault; 7] = [
        Fault::KillAgent,
        Fault::KillCoordinator,
        Fault::KillSenders,
        Fault::CrashSubscriber,
        Fault::BlockApply,
        Fault::DropIdleSlot,
        Fault::FailOver,
    ];

    /// Whether it can happen before the new cluster exists.
    pub fn is_early(self) -> bool {
        matches!(self, Fault::KillAgent | Fault::KillCoordinator | Fault::KillSenders)
    }
}

impl Run {
    pub(super) async fn inject(&mut self, fault: Fault) -> Result<()> {
        self.say(format!("{fault:?}"));
        let Run { scenario, rng, writer, .. } = self;
        let subscriber = scenario.leader(writer.other()).clone();
        match fault {
            Fault::KillAgent => {
                let host =
                    scenario.leader(*[Side::Old, Side::New].choose(rng).context("no side")?).name.clone();
                scenario.fleet.kill_agent(&host);
                scenario.fleet.start_agent(&host).await
            }
            Fault::KillCoordinator => {
                scenario.fleet.kill_coordinator();
                scenario.fleet.start_coordinator().await
            }
            Fault::KillSenders => {
                let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name ~ '^pgleap' AND state = 'streaming'";
                scenario.leader(*writer).execute("postgres", sql).await
            }
            Fault::CrashSubscriber => {
                subscriber.kill().await?;
                subscriber.start(&scenario.fleet.base).await
            }
            Fault::BlockApply => {
                let session = subscriber.connect(DATABASE).await?;
                session.batch_execute("BEGIN READ WRITE; LOCK swarm.events IN SHARE MODE").await?;
                let reported = scenario.fleet.wait_for("the stall to be reported", REPORT_LIMIT, |status| {
                    status.problems.iter().any(|one| {
                        one.database == DATABASE && one.kind.starts_with("apply")
                            || one.subject == "apply-locks"
                    })
                });
                reported.await.map(drop)
            }
            Fault::DropIdleSlot => {
                let slots = "FROM pg_replication_slots WHERE database = current_database() AND slot_name ~ '^pgleap.*[0-9]$'";
                subscriber.drop_idle_slot(DATABASE).await?;
                subscriber.until(DATABASE, &format!("SELECT 1 {slots}")).await.map(drop)
            }
            Fault::FailOver => {
                let side = if rng.random() { *writer } else { writer.other() };
                let side = if scenario.leader(side).is_managed() { side.other() } else { side };
                self.may_disconnect |= side == *writer;
                let from = scenario.patroni(side)?.leader().await?.context("no leader")?;
                scenario.patroni_mut(side)?.switch_over(from, 1 - from).await?;
                scenario.until_adopted(side).await?;
                scenario.poolers_admit_clients().await
            }
        }
    }
}
