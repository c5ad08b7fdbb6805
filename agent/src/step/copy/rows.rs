//! Copies the databases one after the other, in waves, and shuts the server down with everything on disk.

mod remote;

use std::collections::BTreeMap;

use async_trait::async_trait;
use pgleap_host::pg::ctl::{self, StopMode};
use pgleap_host::pg::{control, listen, marker};
use pgleap_host::upgrade::counters;
use pgleap_host::upgrade::marker::Stage;
use pgleap_postgres::{sql, subscriptions};
use pgleap_proto::side::Side;
use pgleap_proto::step::{CatchUp, DatabaseSlot, LogicalCopy, Output};
use pgleap_system::context::Context;
use pgleap_system::error::retry::MAX_FAILURES;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::report::Reporter;

use super::Request;
use crate::replication::continuity::permit;
use crate::replication::copy::meter::{Amount, Meter};
use crate::replication::copy::source::Source;
use crate::replication::copy::target::Target;
use crate::replication::copy::wave::Wave;
use crate::replication::link::Link;
use crate::replication::migrate;
use crate::replication::resync::influx::{self, Influx};
use crate::replication::view::View;
use crate::step::replicate::catch_up::CatchUpStep;
use crate::step::{Probe, Step, verify_by_probe};

const STATEMENTS: &str = "SELECT count(*) FROM {schema}.ddl WHERE tag NOT IN ('RESYNC', 'COMPARE')";

pub struct CopyRowsStep(pub LogicalCopy);

#[async_trait]
impl Step for CopyRowsStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let request = Request::of(cx, &self.0)?;
        if request.node.is_remote() {
            let is_done = request.persist(|| remote::is_done(&request)).await?;
            return Ok(if is_done { Probe::Done(Output::default()) } else { Probe::Ready });
        }
        request.probe(&[Stage::Initdb, Stage::Initialised, Stage::Copying])
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        if request.node.is_remote() {
            return request.persist(|| remote::copy_all(&request)).await;
        }
        let amounts: BTreeMap<String, Amount> =
            marker::read_file(&request.amounts_file())?.unwrap_or_default();
        let meter =
            Meter::new(amounts.values().copied().sum(), required(&self.0.options, "options")?.max_rate);
        let copied = request
            .persist(|| async {
                tokio::select! {
                    result = request.copy_all(&meter, &amounts) => result,
                    Err(error) = meter.run(&cx.config.state_dir, &cx.operation, &request.node.name, |progress| cx.report.publish(progress)) => Err(error),
                }
            })
            .await;
        // The operation may remain stopped for long.
        if copied.is_err() {
            request.release_snapshots().await;
        }
        copied
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        // The undo of the earlier steps drops its subscriptions.
        if request.node.is_remote() {
            return Ok(());
        }
        request.release_snapshots().await;
        request.kill().await
    }
}

impl Request<'_> {
    async fn release_snapshots(&self) {
        for at in self.params.standby.iter().chain([self.primary]) {
            if let Err(error) = async { self.connect(at).await?.release().await }.await {
                self.cx
                    .report
                    .log("pgleap", format!("a snapshot may remain until it expires: {}", error.message));
            }
        }
    }

    async fn copy_all(&self, meter: &Meter, amounts: &BTreeMap<String, Amount>) -> Result<()> {
        let (node, tag, slots) = (self.node, &self.cluster.tag, self.slots());
        counters::repair(node, self.data_dir).await?;
        self.start().await?;
        // No slot may retain WAL while its database waits.
        for slot in &slots {
            migrate::run(node, &slot.database, tag, required(&self.primary.node, "node")?.major).await?;
            permit::grant(node, &slot.slot, required(&self.params.publisher, "publisher")?)?;
            Target::new(node, &slot.database, tag).resume().await?;
        }
        for (at, slot) in slots.iter().enumerate() {
            let later =
                slots.iter().skip(at + 1).filter_map(|later| amounts.get(&later.database).copied()).sum();
            Box::pin(self.copy_database(slot, meter, later)).await?;
        }
        meter.set_activity("writing everything to disk".to_owned());
        for slot in &slots {
            Target::new(node, &slot.database, tag).pause().await?;
            subscriptions::reset_counts(&sql::connect(node, &slot.database).await?, tag).await?;
        }
        let own = pgleap_postgres::counters::of_primary(&sql::connect_any(node).await?).await?;
        let source = self.connect(self.primary).await?;
        let old = source.reply(source.client().configuration(source.request()).await)?;
        ctl::manager(node).stop(StopMode::Fast).await?;
        if control::read(node, self.data_dir).await?.state != "shut down" {
            return Err(StepError::new(Code::CopyInterrupted, "the server did not shut down cleanly"));
        }
        // Set before the load, these would end far ahead, and a rollback would wait for the old cluster to pass them.
        let oid = old.next_oid.max(own.oid);
        counters::set_oid_and_wal(node, self.data_dir, oid, pgleap_proto::Lsn(old.lsn)).await?;
        if let Some(line) = listen::correct(node).await? {
            self.cx.report.log("pgleap", line);
        }
        self.advance(Stage::Upgraded)?;
        std::fs::remove_file(self.amounts_file()).with_context(|| "could not remove the record of the copy")
    }

    async fn copy_database(&self, slot: &DatabaseSlot, meter: &Meter, later: Amount) -> Result<()> {
        let (&Request { cx, params, node, cluster, .. }, database) = (self, &slot.database);
        let target = &Target::new(node, database, &cluster.tag);
        if !target.is_seeding().await? {
            return Ok(());
        }
        let wave = Wave {
            cx,
            params,
            target,
            meter,
            primary: &Source::connect(self.primary, database, &cx.tls).await?,
        };
        let link = Link::connect(&View::new(cluster.clone(), Side::New.message())?, &cx.tls).await?;
        let (mut errors, mut failed_waves) = (Vec::<StepError>::new(), 0);
        let mut influx = Influx::default();
        loop {
            meter.set_left([target.left().await?, later].into_iter().sum());
            let statements: i64 = target.value(STATEMENTS).await?;
            if target.resume().await? {
                wave.copy_large_objects(&link).await?;
                loop {
                    influx.note(&target.value::<Vec<_>>(influx::RESYNCS).await?);
                    meter.set_activity(influx.describe(&format!("catching up with database \"{database}\"")));
                    if self.catch_up(slot).await? {
                        break;
                    }
                }
                // DDL that was still to be replayed explains an error, but not every time.
                if let Some(first) = errors.first()
                    && (failed_waves >= MAX_FAILURES || target.value::<i64>(STATEMENTS).await? == statements)
                {
                    return Err(first
                        .clone()
                        .context(format!("could not copy database \"{database}\""))
                        .with_code(Code::CopyFailed)
                        .with_hint(
                            "Correct this on the old cluster, then retry. The finished tables are kept.",
                        )
                        .with_evidence(errors.iter().skip(1).take(20).map(|error| &error.message)));
                }
                target.pause().await?;
                if target.value("SELECT {copy}.is_complete()").await? {
                    // Not asynchronously, because the next database would not notice a crash.
                    target
                        .query("SELECT set_config('synchronous_commit', 'local', true), {copy}.finish()", &[])
                        .await?;
                    return target.resume().await.map(drop);
                }
                if target.left().await?.tables == 0 {
                    continue;
                }
            }
            let earlier = std::mem::replace(&mut errors, Box::pin(wave.run()).await?);
            failed_waves =
                if errors.iter().any(|error| earlier.contains(error)) { failed_waves + 1 } else { 1 };
        }
    }

    fn catch_up_step(&self, slot: &DatabaseSlot) -> CatchUpStep {
        CatchUpStep(CatchUp {
            node: self.params.node.clone(),
            publisher: self.params.publisher.clone(),
            publication: self.cluster.tag.clone(),
            subscription: self.cluster.tag.clone(),
            slots: vec![slot.clone()],
            publisher_node: self.primary.node.clone(),
            publisher_agent: self.primary.agent.clone(),
        })
    }

    async fn catch_up(&self, slot: &DatabaseSlot) -> Result<bool> {
        // The meter reports the progress.
        self.catch_up_step(slot)
            .between_waves(&Context { report: Reporter::default(), ..self.cx.clone() })
            .await
    }
}
