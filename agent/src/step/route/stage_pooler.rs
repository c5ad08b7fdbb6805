//! `stage_pooler`: checks whether a pooler can be moved, and saves a copy of its present configuration.
//! Clients notice nothing.
//!
//! After a failover the step runs again, and points entries that name a former primary to the present one. If
//! the request names none, it waits until the operator has done that.
//!
//! The undo points the pooler to the primary of the cluster that stays (the old one in a cancel). It restores
//! the saved bytes if only pgleap has changed the files, and then removes the copy. If the pooler does not
//! run, the undo works on the files alone.

use async_trait::async_trait;
use pgleap_host::pooler::{Absent, Driver, Ends, ExcludedEntries, PauseLease, SessionPools, member, of};
use pgleap_proto::step::{Output, StagePooler};
use pgleap_proto::traffic::{Pooler, Side};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::{Probe, Step};

/// See [`StagePooler`].
pub struct StagePoolerStep(pub StagePooler);

#[async_trait]
impl Step for StagePoolerStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        if self.0.writer() != Side::Unspecified {
            return Ok(Probe::Ready);
        }
        let name = self.name()?;
        let excluded = ExcludedEntries::load(&cx.config.state_dir, &cx.operation, name)?;
        if excluded.is_none() && (self.0.former_primaries.is_empty() || self.pooler()?.member().is_some()) {
            return Ok(Probe::Ready);
        }
        let ends = self.ends(Side::New)?;
        if excluded.is_some_and(|excluded| excluded.is_of(&ends.from)) {
            return Ok(Probe::Done(Output::default()));
        }
        for from in self.redirections(Side::Old)? {
            if !self.driver(cx)?.aliases(&from).await?.is_empty() {
                return Ok(Probe::Ready);
            }
        }
        if self.driver(cx)?.aliases(&ends).await?.is_empty() {
            return Ok(Probe::Blocked(
                StepError::new(
                    Code::PoolerNotRedirected,
                    format!(
                        "pooler {name} on host {} does not point to node {} ({}:{})",
                        cx.config.host, ends.from.name, ends.from.address, ends.from.port
                    ),
                )
                .with_detail("That node has been the primary of the old cluster since a failover.")
                .with_hint(
                    "Point the pooler to that node, which its clients also need, and run RELOAD. The \
                     step then continues automatically.",
                ),
            ));
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (writer, subscriber) =
            if self.0.writer() == Side::New { (Side::New, Side::Old) } else { (Side::Old, Side::New) };
        self.follow_failover(cx, writer).await?;
        let (ends, name) = (self.ends(subscriber)?, self.name()?);
        let is_staged = ExcludedEntries::load(&cx.config.state_dir, &cx.operation, name)?.is_some();
        if is_staged && self.0.writer() != Side::Unspecified {
            return Ok(());
        }
        let mut driver = self.driver(cx)?;
        if is_staged || !self.0.former_primaries.is_empty() {
            // The saved configuration points to a former primary, so a cancel must not restore it.
            driver.forget().await?;
        }
        member::begin(cx, self.pooler()?)?;
        // Saved first: everything that follows skips the entries that lead to the new cluster already.
        let excluded =
            ExcludedEntries { aliases: driver.keep(&ends).await?, ..ExcludedEntries::of(&ends.from) };
        excluded.save(&cx.config.state_dir, &cx.operation, name)?;
        let sessions = SessionPools::of(self.0.refuse_session_pools, self.0.close_session_pools);
        let checked = self.driver(cx)?.arm(&ends, sessions).await;
        let armed = match checked {
            Ok(armed) => armed,
            Err(error) => {
                // The pooler is not staged. A retry starts from the beginning and repeats the check.
                ExcludedEntries::remove(&cx.config.state_dir, &cx.operation, name)?;
                return Err(error);
            }
        };
        cx.report.log("pgleap", format!("pooler {name}: {} can be switched over", armed.aliases.join(", ")));
        for note in armed.notes {
            cx.report.log("pgleap", format!("pooler {name}: {note}"));
        }
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        // `act` has run the check, and each switchover repeats it.
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let (state_dir, name) = (&cx.config.state_dir, self.name()?);
        if self.0.keeps_original {
            return self.point(cx, self.driver(cx)?.as_mut(), &self.ends(Side::New)?).await;
        }
        member::end(cx, self.pooler()?).await?;
        if ExcludedEntries::load(state_dir, &cx.operation, name)?.is_none() {
            // The pooler was never staged, so it was never armed or moved. An interrupted run may have left
            // copies.
            return match self.driver(cx) {
                Ok(mut driver) => driver.forget().await,
                // Without a driver, the agent may not write there, so it has left no copies.
                Err(_) => Ok(()),
            };
        }
        let mut driver = self.driver(cx)?;
        let stays = if self.0.stays() == Side::New { Side::New } else { Side::Old };
        if self.0.writer() == stays {
            self.follow_failover(cx, stays).await?;
        }
        self.point(cx, driver.as_mut(), &self.ends(stays)?).await?;
        PauseLease::remove(state_dir, &cx.operation, name)?;
        driver.forget().await?;
        ExcludedEntries::remove(state_dir, &cx.operation, name)
    }
}

impl StagePoolerStep {
    /// From each former primary of the cluster that accepts writes to its present one.
    fn redirections(&self, writer: Side) -> Result<Vec<Ends>> {
        let Ends { to, endpoints: [_, has_endpoint], .. } = self.ends(writer)?;
        // A proxy or a virtual address follows the primary automatically.
        let follows = has_endpoint || self.pooler()?.member().is_some();
        Ok(self.0.former_primaries.iter().filter(|_| !follows).map(|from| Ends::between(from, &to)).collect())
    }

    async fn follow_failover(&self, cx: &Context, writer: Side) -> Result<()> {
        for ends in self.redirections(writer)? {
            self.point(cx, self.driver(cx)?.as_mut(), &ends).await?;
        }
        Ok(())
    }

    async fn point(&self, cx: &Context, driver: &mut dyn Driver, ends: &Ends) -> Result<()> {
        let name = self.name()?;
        let resumed = driver.resume(ends, &[]).await?;
        if resumed.absent == Some(Absent::Silent) {
            // The pooler is not checked again after the step, and it would continue with the configuration
            // that it had read before.
            return Err(StepError::new(
                Code::RoutingNotRestored,
                format!(
                    "pooler {name} on host {} is running, but its admin console does not respond",
                    cx.config.host
                ),
            )
            .with_hint("Resume or restart the pooler, then retry."));
        }
        for note in resumed.notes {
            cx.report.log("pgleap", format!("pooler {name}: {note}"));
        }
        Ok(())
    }

    fn pooler(&self) -> Result<&Pooler> {
        required(&self.0.pooler, "pooler")
    }

    fn name(&self) -> Result<&str> {
        Ok(&self.pooler()?.name)
    }

    fn driver(&self, cx: &Context) -> Result<Box<dyn Driver>> {
        of(&cx.config, &cx.operation, self.pooler()?)
    }

    fn ends(&self, to: Side) -> Result<Ends> {
        let StagePooler { pooler, old_leader, new_leader, .. } = &self.0;
        let old = required(&required(old_leader, "old_leader")?.node, "old_leader.node")?;
        let new = required(&required(new_leader, "new_leader")?.node, "new_leader.node")?;
        Ok(Ends::toward(to, required(pooler, "pooler")?, old, new))
    }
}
