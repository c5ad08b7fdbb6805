//! Loads a large table with the code of the logical copy, while the subscription keeps running. `resync_load.sql` has
//! the state. A load outlives the caller that started it, and a node has one at a time. Its failure or panic fails
//! the next rounds of the task `resync`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use pgleap_common::statements::schema_of;
use pgleap_common::tls::TlsIdentity;
use pgleap_postgres::sql::literal;
use pgleap_postgres::{Server, ServerId};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{CopySnapshot, Leader, TakeSnapshotRequest};
use pgleap_system::error::{Code, Result, StepError, required};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::Resync;
use super::tasks::Task;
use crate::replication::copy::meter::{Amount, Meter};
use crate::replication::copy::reader;
use crate::replication::copy::source::Source;
use crate::replication::copy::table::{self, Loader, Piece, Table, Transaction};
use crate::replication::copy::target::Target;

/// Both servers have other work.
const MAX_JOBS: usize = 4;
/// Bounds a transaction, which the subscriber's own slots decode before version 16.
const MAX_RANGE_BYTES: u64 = 256 << 20;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failed load fails the task's rounds. That is too short to need attention, unless the next one fails too.
const FAILURE_TTL: Duration = Duration::from_secs(20);

/// By the subscriber's data directory.
static LOADS: Mutex<BTreeMap<ServerId, Latest>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Latest {
    load: Weak<Load>,
    /// Of the last load that has ended, with its table and time.
    error: Option<(String, StepError, Instant)>,
}

impl Latest {
    fn check(&self, now: Instant) -> Result<()> {
        match &self.error {
            Some((table, error, at)) if now < *at + FAILURE_TTL => {
                Err(error.clone().context(format!("could not load table {table}")))
            }
            _ => Ok(()),
        }
    }

    /// Loads are repeated automatically, so this includes why the previous one failed.
    fn describe(&self, task: &Task, activity: Option<String>) -> String {
        let activity = activity.unwrap_or_else(|| "taking a snapshot".to_owned());
        match &self.error {
            Some((table, error, _)) if *table == task.table => {
                format!("{activity}; the previous attempt failed: {}", error.message)
            }
            _ => activity,
        }
    }
}

struct Load {
    node: Node,
    publisher: Leader,
    tag: String,
    task: Task,
    operation: String,
    state_dir: PathBuf,
    tls: TlsIdentity,
    meter: Meter,
}

async fn caught<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    pgleap_host::task::catch_panic(work).await?
}

impl Resync<'_> {
    /// Fails if the node's last load has just failed.
    pub(super) fn check_loads(&self) -> Result<()> {
        let node = required(&self.params.node, "node")?;
        let loads = LOADS.lock().unwrap_or_else(PoisonError::into_inner);
        loads.get(&node.id()).map_or(Ok(()), |latest| latest.check(Instant::now()))
    }

    /// Starts to load the task's table, unless a load is in progress. Returns what is happening.
    pub(super) fn load(&self, task: &Task) -> Result<String> {
        let node = required(&self.params.node, "node")?;
        let mut loads = LOADS.lock().unwrap_or_else(PoisonError::into_inner);
        let latest = loads.entry(node.id()).or_default();
        match latest.load.upgrade() {
            Some(load) if load.task.token != task.token => {
                return Ok(format!("waiting for {}", load.task.table));
            }
            Some(load) => return Ok(latest.describe(task, load.meter.details().pop())),
            None => {}
        }
        let load = Arc::new(Load {
            node: node.clone(),
            publisher: Leader {
                node: self.params.publisher_node.clone(),
                agent: self.params.publisher_agent.clone(),
            },
            tag: schema_of(&self.params.subscription).to_owned(),
            task: task.clone(),
            operation: self.compare.operation.to_owned(),
            state_dir: self.compare.config.state_dir.clone(),
            tls: self.compare.tls.clone(),
            meter: Meter::new(Amount::default(), 0),
        });
        latest.load = Arc::downgrade(&load);
        tokio::spawn(async move {
            let error = caught(Box::pin(load.run())).await.err();
            let error = error.map(|error| (load.task.table.clone(), error, Instant::now()));
            let mut loads = LOADS.lock().unwrap_or_else(PoisonError::into_inner);
            loads.entry(load.node.id()).or_default().error = error;
        });
        Ok(latest.describe(task, None))
    }
}

/// Whether the table has a column that maintenance has marked. This works with every version of the installed SQL.
const HAS_OTHER_TYPES: &str = "SELECT FROM {schema}.local_changes \
    WHERE key LIKE format('maintenance %s %%\"column\"%%', to_regclass(format('%I.%I', $1::text, $2::text))::oid)";

impl Load {
    fn target(&self) -> Target<'_> {
        Target::new(&self.node, &self.task.database, &self.tag)
    }

    async fn run(&self) -> Result<()> {
        // Its first session is older than those of the pieces, so it notices every crash that may have lost one.
        let (control, token) = (self.target(), &self.task.token);
        let jobs = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_JOBS) as i32;
        let Some(begun) =
            control.query("SELECT * FROM {schema}.begin_load($1, $2)", &[token, &jobs]).await?.pop()
        else {
            return Ok(());
        };
        let outcome = async {
            let source = Source::connect(&self.publisher, &self.task.database, &self.tls).await?;
            let loaded = tokio::select! {
                loaded = caught(Box::pin(self.copy(&source, &begun))) => loaded,
                Err(error) = self.until_obsolete(&control) => Err(error),
                Err(error) = self.meter.run(&self.state_dir, &self.operation, &self.node.name, drop) => Err(error),
            };
            // Otherwise the snapshot ends with its slot or its lease.
            if let Err(error) = source.release().await {
                tracing::warn!(reason = %error, "could not release a snapshot");
            }
            control.query("SELECT {schema}.end_load($1, $2)", &[token, &Lsn(loaded?.lsn).to_string()]).await
        };
        let Err(error) = outcome.await else { return Ok(()) };
        let is_interruption = error.is_transient()
            || [reader::CHANGED, SqlState::LOCK_NOT_AVAILABLE].iter().any(|state| error.has_sqlstate(state));
        let reason = (!is_interruption).then_some(&error.message);
        let note = "UPDATE {schema}.ddl SET facts = facts || jsonb_build_object('interruption', $2::text) \
            WHERE id = (SELECT id FROM {schema}.load_task($1, 'started'))";
        let target = self.target();
        target.query(note, &[token, &error.message]).await?;
        target.query("SELECT {schema}.abort_load($1, $2)", &[token, &reason]).await?;
        Err(error)
    }

    /// Returns the snapshot whose rows the table has.
    async fn copy(&self, source: &Source, begun: &Row) -> Result<CopySnapshot> {
        let request = TakeSnapshotRequest { slot: begun.get("slot"), ..TakeSnapshotRequest::default() };
        let (snapshot, target) = (source.take(&self.tag, request).await?, self.target());
        let jobs = begun.get::<_, i32>("jobs").unsigned_abs();
        let loader = Loader::new(&target, &self.meter, (source, &snapshot), jobs as usize).await?;
        let (schema, name): (&str, &str) = (begun.get("of_schema"), begun.get("name"));
        let table = Table::new(&loader, schema.to_owned(), name.to_owned());
        let mut described = table.describe().await?;
        // The binary format needs equal types.
        described.is_binary_safe &= target.query(HAS_OTHER_TYPES, &[&schema, &name]).await?.is_empty();
        let pieces = match table::range_pages(
            &described,
            described.bytes.div_ceil(jobs.into()).min(MAX_RANGE_BYTES),
        ) {
            Some(pages) => table::first_pages(&described, pages)
                .map(|first_page| Piece::Range { first_page, pages })
                .collect(),
            None => vec![Piece::Whole],
        };
        let checked = Checked(format!(
            "SELECT {}.begin_piece({}, {}, {}, ARRAY[{}]::text[])",
            target.fill("{schema}"),
            literal(&self.task.token),
            literal(schema),
            literal(name),
            Vec::from_iter(described.columns.iter().map(|column| literal(column))).join(", ")
        ));
        let line = self.meter.line("copying rows".to_owned(), described.bytes, (0, described.rows));
        tokio::select! {
            copied = table.copy(&described, pieces, &checked, &line) => copied?,
            Err(error) = source.keep(&snapshot) => return Err(error),
        }
        Ok(snapshot.clone())
    }

    /// Fails when DDL, a gap or the end of the subscription has made the load useless.
    async fn until_obsolete(&self, control: &Target<'_>) -> Result<Infallible> {
        while !control
            .query("SELECT FROM {schema}.load_task($1, 'started')", &[&self.task.token])
            .await?
            .is_empty()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(StepError::new(Code::CopyInterrupted, "the table has to be copied again"))
    }
}

/// The call of `begin_piece`. An apply worker locks even the tables that it skips, so a piece cannot truncate.
struct Checked(String);

impl Transaction for Checked {
    fn truncates(&self, _: Piece) -> bool {
        false
    }

    fn before(&self, _: Piece) -> String {
        self.0.clone()
    }

    fn after(&self, _: Piece, _: u64) -> String {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use pgleap_system::error::retry::ATTENTION_DELAY;

    use super::*;

    #[tokio::test]
    async fn panic_of_a_load_fails_the_next_rounds() {
        let (error, now) = (caught::<()>(async { panic!("no rows") }).await.unwrap_err(), Instant::now());
        let latest = Latest { error: Some(("public.t".into(), error, now)), ..Latest::default() };
        let error = latest.check(now).unwrap_err();
        assert!(error.message.contains("public.t") && error.message.contains("no rows"), "{error}");
        assert!(latest.check(now + ATTENTION_DELAY).is_ok(), "one failure needs no attention");
    }
}
