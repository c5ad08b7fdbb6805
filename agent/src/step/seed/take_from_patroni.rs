//! TakeFromPatroni: pgleap takes the seed over from its Patroni. The step first pauses Patroni, so that
//! PostgreSQL continues when the daemon is stopped, and no other member becomes leader meanwhile. It takes
//! the standbys first and the leader last.
//!
//! If pgleap created the seed, the step removes Patroni's configuration, so that nothing can start Patroni
//! again. The undo gives an adopted seed back as long as it is a standby. Patroni then restarts the server,
//! because it learns only a part of the settings from a server that it has not started.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::patroni::{Seed, Streams};
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::{marker, standby, startup};
use pgleap_postgres::sql;
use pgleap_proto::node::{Node, SeedPatroni};
use pgleap_proto::step::{Output, TakeFromPatroni};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::seed::clone_node::record::{self, Record};
use crate::step::{Probe, Step};

/// See [`TakeFromPatroni`].
pub struct TakeFromPatroniStep(pub TakeFromPatroni);

impl TakeFromPatroniStep {
    fn node(&self) -> Result<&Node> {
        required(&self.0.node, "node")
    }

    fn patroni(&self) -> Result<&SeedPatroni> {
        required(&self.0.patroni, "patroni")
    }

    fn data_dir<'s>(&'s self, cx: &Context) -> Result<&'s Path> {
        cx.confine(&self.node()?.data_dir)
    }

    fn seed(&self, cx: &Context) -> Result<Seed<'_>> {
        Seed::of(&cx.config, self.node()?, self.patroni()?)
    }

    /// The record beside the directory. It exists as long as Patroni may make the node again.
    fn record(&self, cx: &Context) -> Result<Option<Record>> {
        let found = marker::read_file::<Record>(&record::beside(self.data_dir(cx)?))?;
        Ok(found.filter(|record| record.marker.operation == cx.operation))
    }

    async fn is_taken(&self, cx: &Context, seed: &Seed<'_>) -> Result<bool> {
        let own = self.record(cx)?.is_none() && marker::made_by_operation(cx, self.data_dir(cx)?)?;
        Ok(own && !seed.is_written() && !seed.is_running().await?)
    }

    /// Why an adopted node cannot be given back; `None` if it can.
    async fn lost(&self, cx: &Context) -> Result<Option<String>> {
        let data_dir = self.data_dir(cx)?;
        if !standby::is_configured(data_dir) || !data_dir.join("global/pg_control").exists() {
            return Ok(Some("it has been promoted".to_owned()));
        }
        if self.0.leader_rest.is_empty() {
            return Ok(None);
        }
        let leader = SeedPatroni { rest: self.0.leader_rest.clone(), ..self.patroni()?.clone() };
        let runs = Seed::of(&cx.config, self.node()?, &leader)?.is_running().await?;
        Ok((!runs).then(|| format!("Patroni is not running on its leader ({})", self.0.leader_rest)))
    }
}

#[async_trait]
impl Step for TakeFromPatroniStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let seed = self.seed(cx)?;
        if !self.0.adopted && self.is_taken(cx, &seed).await? {
            return Ok(Probe::Done(self.verify(cx).await?));
        }
        // A Patroni that is unreachable may hang, or its service may start it again. So the step stops it in
        // any case.
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let seed = self.seed(cx)?;
        if seed.is_running().await? {
            seed.pause(cx, true).await?;
        }
        seed.stop(cx).await?;
        if !self.0.adopted {
            // From here on, Patroni can no longer replace the data directory.
            if let Some(record) = self.record(cx)? {
                record.complete(self.data_dir(cx)?)?;
            }
            seed.forget()?;
        }
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = self.node()?;
        if self.seed(cx)?.is_running().await? {
            return Err(StepError::new(
                Code::PatroniDoesNotRelease,
                format!("Patroni on node {} is running again after it was stopped", node.name),
            )
            .with_detail("Another service restarts it.")
            .with_hint("Disable that service, then retry."));
        }
        if ctl::manager(node).state().await? != ServerState::Stopped {
            let session = startup::connect(node).await?;
            if !sql::in_recovery(&session).await? {
                return Err(StepError::new(
                    Code::NoLongerStandby,
                    format!("node {} accepts writes after its Patroni was stopped", node.name),
                )
                .with_hint("The node must be recreated. Cancel the operation and start a new one."));
            }
        }
        Ok(Output::default())
    }

    /// Gives an adopted node back to Patroni. A seed that pgleap created is removed by the undo of the step
    /// that created it.
    async fn undo(&self, cx: &Context) -> Result<()> {
        if !self.0.adopted {
            return Ok(());
        }
        let (node, seed) = (self.node()?, self.seed(cx)?);
        if !seed.is_running().await? {
            if let Some(why) = self.lost(cx).await? {
                cx.report.log(
                    "pgleap",
                    Code::NodeNotReturned.annotate(format!(
                        "cannot return node {} to Patroni (cluster {}, which is paused): {why}; the \
                         node must be recreated",
                        node.name,
                        self.patroni()?.scope
                    )),
                );
                return Ok(());
            }
            ctl::manager(node).stop(StopMode::Fast).await?;
            seed.start(cx).await?;
        }
        let streams = Streams { node, leader: self.patroni()?.leader, slot: "", from: None };
        if !streams.is_there(&seed).await.unwrap_or(false) || seed.is_paused().await? {
            seed.answers().await?;
            seed.pause(cx, false).await?;
            streams.wait(cx, &seed).await?;
        }
        Ok(())
    }
}
