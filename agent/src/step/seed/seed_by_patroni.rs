//! SeedByPatroni: lets a Patroni make a new node as a member of a standby cluster, by `pg_basebackup` or by
//! the method in the operator's template (a backup, a snapshot). pgleap writes Patroni's configuration,
//! starts it, and waits until the node streams.
//!
//! Before the first change, the agent records beside the data directory what belongs to pgleap, as for a
//! clone. So an undo at any point removes exactly that. If the standby cluster existed before, the step only
//! checks it.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::patroni::{Seed, Streams};
use pgleap_host::pg::ctl::{self, StopMode};
use pgleap_host::pg::marker::Marker;
use pgleap_proto::node::{Conninfo, Node, SeedPatroni};
use pgleap_proto::step::{Output, SeedByPatroni};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::seed::clone_node::preflight;
use crate::step::seed::clone_node::record::{self, CloneState, Record};
use crate::step::{Probe, Step};

/// See [`SeedByPatroni`].
pub struct SeedByPatroniStep(pub SeedByPatroni);

impl SeedByPatroniStep {
    fn node(&self) -> Result<&Node> {
        required(&self.0.node, "node")
    }

    fn patroni(&self) -> Result<&SeedPatroni> {
        required(&self.0.patroni, "patroni")
    }

    fn upstream(&self) -> Result<&Conninfo> {
        required(&self.0.upstream, "upstream")
    }

    fn data_dir<'s>(&'s self, cx: &Context) -> Result<&'s Path> {
        cx.confine(&self.node()?.data_dir)
    }

    fn seed(&self, cx: &Context) -> Result<Seed<'_>> {
        Seed::of(&cx.config, self.node()?, self.patroni()?)
    }

    fn streams(&self) -> Result<Streams<'_>> {
        let leader = self.patroni()?.leader;
        Ok(Streams {
            node: self.node()?,
            leader,
            // An adopted node keeps the slot that it was given.
            slot: if leader && !self.0.adopted { &self.0.slot } else { "" },
            from: (!leader || !self.0.adopted).then_some(self.upstream()?),
        })
    }

    /// Prepares the record. All its checks fail before anything was changed.
    async fn plan(&self, cx: &Context) -> Result<Record> {
        let (node, upstream) = (self.node()?, self.upstream()?);
        let origin = preflight::inspect_upstream(cx, node, upstream, self.0.system_identifier).await?;
        let filled = preflight::directories(cx, node, &origin)?;
        preflight::check_disk_space(node, &origin)?;
        Ok(Record { marker: Marker::of(cx), filled, aside: Vec::new(), bytes: 0, undoing: false })
    }

    /// Stops Patroni and the server, and empties the directories. With `remove`, removes those that did not
    /// exist before.
    async fn clear(&self, cx: &Context, record: &Record, remove: bool) -> Result<()> {
        self.seed(cx)?.stop(cx).await?;
        // The data is no longer needed, so an immediate stop is enough.
        ctl::manager(self.node()?).stop(StopMode::Immediate).await?;
        record.clear(remove).await
    }
}

#[async_trait]
impl Step for SeedByPatroniStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let (node, data_dir, seed) = (self.node()?, self.data_dir(cx)?, self.seed(cx)?);
        let running = seed.is_running().await?;
        if self.0.adopted {
            if running {
                let streaming = self.streams()?.is_there(&seed).await.unwrap_or(false);
                return Ok(if streaming { Probe::Done(Output::default()) } else { Probe::Ready });
            }
            return Err(StepError::new(
                Code::PatroniSeedStopped,
                format!(
                    "cannot adopt node {} with standby cluster {} because its Patroni is not running",
                    node.name,
                    self.patroni()?.scope
                ),
            )
            .with_hint("Start Patroni, then retry."));
        }
        match record::find(cx, data_dir)? {
            // pgleap has taken the node over from Patroni since.
            CloneState::Complete(_) => return Ok(Probe::Done(Output::default())),
            CloneState::Started(record) if !record.undoing => {
                let streaming = running && self.streams()?.is_there(&seed).await.unwrap_or(false);
                return Ok(if streaming { Probe::Done(Output::default()) } else { Probe::Ready });
            }
            CloneState::Started(_) => return Ok(Probe::Ready),
            CloneState::Absent => {}
        }
        if running {
            return Err(StepError::new(
                Code::PatroniStartedMeanwhile,
                format!(
                    "Patroni for cluster {} is already running on host {}",
                    self.patroni()?.scope,
                    node.host
                ),
            )
            .with_detail("It was not running when the operation was planned.")
            .with_hint("Stop Patroni, cancel the operation, and start a new one."));
        }
        seed.check_template()?;
        self.plan(cx).await?;
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (data_dir, seed) = (self.data_dir(cx)?, self.seed(cx)?);
        if !self.0.adopted {
            match record::find(cx, data_dir)? {
                CloneState::Complete(_) => return Ok(()),
                CloneState::Started(record) if record.undoing => {
                    self.clear(cx, &record, false).await?;
                    Record { undoing: false, ..record }.begin(data_dir)?;
                }
                CloneState::Started(_) => {}
                CloneState::Absent => self.plan(cx).await?.begin(data_dir)?,
            }
            if !seed.is_running().await? {
                let remote = required(&self.0.remote, "remote")?;
                seed.write(remote, &self.0.slot, &self.0.settings)?;
                seed.start(cx).await?;
            }
        }
        self.streams()?.wait(cx, &seed).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        if self.streams()?.is_there(&self.seed(cx)?).await? {
            return Ok(Output::default());
        }
        Err(StepError::new(
            Code::PatroniSeedFailed,
            format!("node {} stopped streaming right after Patroni created it", self.node()?.name),
        )
        .with_hint("Check the server log, then retry."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let (node, data_dir) = (self.node()?, self.data_dir(cx)?);
        if self.0.adopted {
            return Ok(());
        }
        let record = match record::find(cx, data_dir)? {
            // The step never began, or it is undone already.
            CloneState::Absent => return Ok(()),
            CloneState::Started(record) | CloneState::Complete(record) => record,
        };
        let record = Record { undoing: true, ..record };
        record.begin(data_dir)?;
        self.clear(cx, &record, true).await?;
        let seed = self.seed(cx)?;
        seed.forget()?;
        record.forget(data_dir)?;
        let scope = &self.patroni()?.scope;
        cx.report.log(
            "pgleap",
            Code::StandbyClusterKeysRemain.annotate(format!(
                "removed \"{}\"; unused keys of cluster {scope} remain in the DCS and can be removed \
                 with \"{}\"",
                node.data_dir,
                seed.removal()
            )),
        );
        if seed.failed().exists() {
            let left = seed.failed();
            cx.report.log(
                "pgleap",
                Code::PatroniIncompleteCopy.annotate(format!(
                    "Patroni left an incomplete copy in \"{}\"; remove it manually",
                    left.display()
                )),
            );
        }
        Ok(())
    }
}
