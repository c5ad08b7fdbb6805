//! One wave: copies tables from one snapshot while the subscription is disabled, and builds their indexes.

use std::time::{Duration, Instant};

use futures::future::ready;
use futures::{StreamExt, TryStreamExt, stream};
use pgleap_proto::step::LogicalCopy;
use pgleap_proto::traffic::{CopySnapshot, TakeSnapshotRequest};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, required};
use pgleap_system::wait::Wait;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;
use tokio_postgres::types::Json;

use super::meter::Meter;
use super::source::Source;
use super::table::{Loader, Table};
use super::target::Target;
use super::{reader, wave_table};

/// How long to wait for the agent of a standby whose snapshot may still exist.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(60);

/// The limit bounds the agent's memory. The configuration tables of extensions get a wave of their own, because the
/// input of a value may read them, as PostGIS reads `spatial_ref_sys`. A table whose functions read others is left to
/// a later wave than those.
const WAITING: &str = "SELECT relation, task::text, of_schema, name, bytes, is_started FROM ( \
      SELECT *, bool_or(is_first) OVER () AS has_first FROM {copy}.waiting, \
        CAST(relation IN (SELECT unnest(extconfig) FROM pg_extension) AS boolean) AS is_first \
      WHERE is_started OR relation NOT IN (SELECT unnest({schema}.waiting_readers('{unloaded}'))) \
    ) AS due WHERE is_started OR is_first = has_first \
    ORDER BY is_started DESC, bytes DESC LIMIT 2000";

/// The work that follows the load, the largest first.
const BUILDS: &str = "SELECT relation, relation::regclass::text, activity, statement FROM {copy}.tables \
    JOIN pg_class ON oid = relation, LATERAL ( \
    SELECT 'building index ' || indexrelid::regclass, 'REINDEX INDEX ' || indexrelid::regclass FROM pg_index \
    WHERE indrelid = relation AND NOT indisvalid \
    UNION ALL SELECT 'checking constraints', format('SELECT {copy}.check_constraints(%s)', relation) \
    WHERE relchecks > 0 OR relispartition) AS work(activity, statement) \
    WHERE (activity = 'checking constraints') = $1 ORDER BY pg_relation_size(relation) DESC";

#[derive(Debug, Serialize, Deserialize)]
struct Snapshots {
    primary: CopySnapshot,
    standby: Option<CopySnapshot>,
}

pub struct Wave<'a> {
    pub cx: &'a Context,
    pub params: &'a LogicalCopy,
    pub target: &'a Target<'a>,
    pub meter: &'a Meter,
    pub primary: &'a Source,
}

impl Wave<'_> {
    /// Starts a wave, or resumes the interrupted one. Returns the errors of the tables that it had to leave out.
    pub async fn run(&self) -> Result<Vec<StepError>> {
        let Wave { target, meter, .. } = self;
        let is_loaded: bool = target
            .value("SELECT snapshots IS NULL AND EXISTS (TABLE {copy}.tables) FROM {copy}.state")
            .await?;
        let mut errors = if is_loaded { Vec::new() } else { self.load().await? };
        meter.set_activity(format!("indexing database \"{}\"", target.database));
        // A query would wait for the locks of the index builds.
        for is_check in [false, true] {
            let builds = stream::iter(target.query(BUILDS, &[&is_check]).await?)
                .map(|row| self.build(row))
                .buffer_unordered(self.jobs());
            let failed: Vec<_> = builds.try_filter_map(|failed| ready(Ok(failed))).try_collect().await?;
            for (relation, error) in failed {
                errors.extend(self.postpone(relation, error).await?);
            }
        }
        target.query("SELECT {copy}.end_wave()", &[]).await.map(|_| errors)
    }

    pub(super) fn jobs(&self) -> usize {
        self.params.jobs.max(1) as usize
    }

    async fn load(&self) -> Result<Vec<StepError>> {
        let &Wave { cx, params, target, meter, primary } = self;
        meter.set_activity(format!("taking a snapshot of database \"{}\"", target.database));
        let (snapshots, standby) = match self.surviving_snapshots().await? {
            Some(found) => found,
            None => self.take_snapshots().await?,
        };
        let (source, snapshot) =
            standby.as_ref().zip(snapshots.standby.as_ref()).unwrap_or((primary, &snapshots.primary));
        let activity = format!("reading database \"{}\" on node {}", target.database, source.node.name);
        cx.report.log("pgleap", format!("{activity} at {}", pgleap_proto::Lsn(snapshot.lsn)));
        meter.set_activity(activity);
        pgleap_common::failpoint::reach("copy.snapshot-taken")
            .await
            .map_err(|error| StepError::from_error(&error))?;
        target.query("SELECT {copy}.set_domain_checks(false)", &[]).await?;
        let (options, jobs) = (required(&params.options, "options")?, self.jobs());
        let loader = Loader::new(target, meter, (source, snapshot), jobs).await?;

        let (rows, end) =
            (target.query(WAITING, &[]).await?, Instant::now() + Duration::from_millis(options.wave_ms));
        let due = rows
            .into_iter()
            .enumerate()
            .take_while(move |(at, row)| *at < jobs || row.get("is_started") || Instant::now() < end);
        let loads = stream::iter(due).map(|(_, row)| self.load_table(&loader, row)).buffer_unordered(jobs);
        let errors = tokio::select! {
            errors = loads.try_filter_map(|error| ready(Ok(error))).try_collect() => errors?,
            Err(error) = primary.keep(&snapshots.primary) => return Err(error),
            Err(error) = source.keep(snapshot) => return Err(error),
        };
        source.release().await?;
        primary.release().await?;
        target
            .execute(
                &target
                    .fill("SELECT {copy}.set_domain_checks(true); UPDATE {copy}.state SET snapshots = NULL"),
            )
            .await
            .map(|()| errors)
    }

    async fn load_table(&self, loader: &Loader<'_>, row: Row) -> Result<Option<StepError>> {
        let table = Table::new(loader, row.get("of_schema"), row.get("name"));
        let range_size = required(&self.params.options, "options")?.range_size;
        let Err(error) = wave_table::load(&table, &row, range_size, &self.cx.report).await else {
            return Ok(None);
        };
        // The finished ranges are kept unless the table itself is the cause.
        if error.is_peer_unavailable() || error.is(Code::ServerDown) || error.sqlstate.starts_with("53") {
            return Err(error);
        }
        loader.source.renew(loader.snapshot).await?;
        self.postpone(row.get("relation"), error.context(&table.label)).await
    }

    async fn build(&self, row: Row) -> Result<Option<(u32, StepError)>> {
        let table: &str = row.get(1);
        let _line = self.meter.line(format!("{table}: {}", row.get::<_, &str>(2)), 0, (0, 0));
        match self.target.execute(row.get(3)).await {
            Ok(()) => Ok(None),
            // After a crash or a full disk, the rows are still valid.
            Err(error) if error.is_transient() || error.sqlstate.starts_with("53") => Err(error),
            Err(error) => Ok(Some((row.get(0), error.context(table)))),
        }
    }

    /// Returns the error, unless a later snapshot is all that the table needs.
    async fn postpone(&self, relation: u32, error: StepError) -> Result<Option<StepError>> {
        self.target.query("SELECT {copy}.postpone($1)", &[&relation]).await?;
        self.cx.report.log("pgleap", format!("postponed {}", error.message));
        Ok(Some(error).filter(|error| !error.has_sqlstate(&reader::CHANGED) && !error.is_transient()))
    }

    async fn standby(&self) -> Result<Source> {
        Source::connect(required(&self.params.standby, "standby")?, self.target.database, &self.cx.tls).await
    }

    async fn surviving_snapshots(&self) -> Result<Option<(Snapshots, Option<Source>)>> {
        let Some(Json::<Snapshots>(snapshots)) =
            self.target.value("SELECT snapshots FROM {copy}.state").await?
        else {
            return Ok(None);
        };
        let wait = Wait::of(STANDBY_TIMEOUT);
        loop {
            match self.primary.renew(&snapshots.primary).await {
                Err(error) if error.is(Code::CopyInterrupted) => return Ok(None),
                renewed => renewed?,
            }
            let Some(snapshot) = &snapshots.standby else { return Ok(Some((snapshots, None))) };
            let renewed = async {
                let standby = self.standby().await?;
                standby.renew(snapshot).await.map(|()| standby)
            };
            match renewed.await {
                Ok(standby) => return Ok(Some((snapshots, Some(standby)))),
                Err(error) if error.is_peer_unavailable() && wait.again().await => {}
                Err(_) => return Ok(None),
            }
        }
    }

    async fn take_snapshots(&self) -> Result<(Snapshots, Option<Source>)> {
        let (tag, plain) = (self.target.tag, TakeSnapshotRequest::default);
        let (mut snapshots, mut source) = (
            Snapshots {
                primary: self
                    .primary
                    .take(
                        tag,
                        TakeSnapshotRequest { protects_standby: self.params.standby.is_some(), ..plain() },
                    )
                    .await?,
                standby: None,
            },
            None,
        );
        if self.params.standby.is_some() {
            let taken = async {
                let standby = self.standby().await?;
                let request = TakeSnapshotRequest { min_lsn: snapshots.primary.lsn, ..plain() };
                standby.take(tag, request).await.map(|snapshot| (snapshot, standby))
            };
            match taken.await {
                Ok((snapshot, standby)) => (snapshots.standby, source) = (Some(snapshot), Some(standby)),
                Err(error) => {
                    self.cx
                        .report
                        .log("pgleap", format!("this wave reads from the primary: {}", error.message));
                    snapshots.primary = self.primary.take(tag, plain()).await?;
                }
            }
        }
        self.target.query("UPDATE {copy}.state SET snapshots = $1", &[&Json(&snapshots)]).await?;
        Ok((snapshots, source))
    }
}
