//! Executes one request to compare rows: the step's, or a user's.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::schema_of;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::evidence;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Validate, ValidatedOutput};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, StepError, required};
use pgleap_system::report::Reporter;
use pgleap_system::wait::Wait;
use tokio_util::sync::CancellationToken;

use super::applied::SlotWait;
use super::record::{self, Progress};
use super::run::Comparison;
use super::scope::Scope;
use super::side::{Local, Remote, Side, Source, Throttle};
use super::standbys::Standbys;

/// Default if the request sets no value.
const DEFAULT_PARALLEL: u32 = 2;
/// Default if the request sets no value. A chunk of this size takes a tenth of a second.
const DEFAULT_CHUNK_ROWS: u32 = 100_000;
/// Default if the request sets no value.
const DEFAULT_MAX_SNAPSHOT: Duration = Duration::from_secs(60);
/// How long a comparison waits for one that its caller has just canceled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// What a request may use.
#[derive(Clone, Copy)]
pub struct Compare<'a> {
    /// The agent's configuration.
    pub config: &'a AgentConfig,
    /// For the connection to the publisher's agent.
    pub tls: &'a TlsIdentity,
    /// The operation.
    pub operation: &'a str,
    /// For progress and log lines.
    pub report: &'a Reporter,
}

impl Compare<'_> {
    /// Compares the rows, and keeps the result for the status and the keys of differing rows as evidence.
    pub async fn rows(&self, params: &Validate, progress: Progress) -> Result<ValidatedOutput> {
        let subscriber = required(&params.node, "node")?;
        let publisher = required(&params.publisher_node, "publisher_node")?;
        let remote = Remote::connect(&params.publisher_agent, &publisher.host, self.tls).await?;
        let side = |node: &Node, source: Box<dyn Source>| {
            let mut side = Side::new(node.clone(), source, params.rows_per_second);
            side.throttle = Some(Throttle {
                state_dir: self.config.state_dir.clone(),
                operation: self.operation.to_owned(),
                node: subscriber.name.clone(),
            });
            side
        };
        let mut publisher = side(publisher, Box::new(remote));
        publisher.standbys = Standbys::new(schema_of(&params.subscription));
        for standby in &params.standbys {
            let node = required(&standby.node, "node")?;
            // Otherwise a read could not give way to the replay of WAL, or would need the installed SQL.
            if PgVersion(node.major).has(Feature::RecoveryConflictWaits) && !node.pglogical {
                let remote = Remote::connect(&standby.agent, &node.host, self.tls).await;
                publisher.standbys.add(node, remote.map(|remote| Box::new(remote) as _));
            }
        }
        let publisher = Arc::new(publisher);
        let slots = params.slots.iter().map(|slot| (slot.database.clone(), slot.slot.clone()));
        let or = |given: u32, default: u32| if given == 0 { default } else { given };
        let is_background = progress.is_background;
        let mut applied = SlotWait::new(publisher.clone(), slots);
        applied.report = self.report.clone();
        let comparison = Comparison {
            applied: Arc::new(applied),
            publisher,
            subscriber: Arc::new(side(subscriber, Box::new(Local))),
            subscription: Some(params.subscription.clone()),
            databases: params.slots.iter().map(|slot| slot.database.clone()).collect(),
            parallel: or(params.parallel, DEFAULT_PARALLEL) as usize,
            chunk_rows: u64::from(or(params.chunk_rows, DEFAULT_CHUNK_ROWS)),
            max_snapshot: params.max_snapshot_ms.map_or(DEFAULT_MAX_SNAPSHOT, Duration::from_millis),
            progress: Arc::new(progress),
        };
        let output = comparison.run(self.report.clone()).await?;
        if !is_background || !output.differing.is_empty() {
            evidence::keep(&self.config.state_dir, self.operation, examples(&output).collect())?;
        }
        Ok(output)
    }

    /// Resumes the comparison that was interrupted, or starts the one that the request describes.
    ///
    /// # Errors
    /// When there is none to resume, or a record cannot be used.
    pub fn progress(&self, params: &Validate) -> Result<Progress> {
        let state_dir = &self.config.state_dir;
        if !params.resume {
            return Ok(Progress::begin(state_dir, self.operation, Scope::of(params)));
        }
        Progress::resume(state_dir, self.operation)?.ok_or_else(|| {
            StepError::unspecified("there is no interrupted validation to resume")
                .with_detail(
                    "The last one completed, found replication stopped, or was canceled by a switchover.",
                )
                .with_hint("Start a new one without --resume.")
        })
    }
}

/// PURE: the differences, each row with its key.
pub fn examples(output: &ValidatedOutput) -> impl Iterator<Item = String> {
    output.differing.iter().flat_map(|difference| {
        let rows = match difference.rows {
            0 => String::new(),
            rows => format!("{}: ", pgleap_common::units::count(rows, "row", "rows")),
        };
        let name = format!("{}: {}", difference.database, difference.table);
        difference.examples.iter().map(move |example| format!("{name}: {rows}{example}"))
    })
}

/// The comparisons that are running: at most one for each operation.
static RUNNING: Mutex<Vec<Running>> = Mutex::new(Vec::new());

struct Running {
    operation: String,
    is_background: bool,
    ended: CancellationToken,
}

/// An entry in [`RUNNING`].
struct Registration(String, CancellationToken);

impl Registration {
    /// `None` while another comparison runs. A user's request cancels a background comparison.
    fn take(operation: &str, is_background: bool) -> Option<Registration> {
        let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(other) = running.iter().find(|other| other.operation == operation) {
            if other.is_background && !is_background {
                other.ended.cancel();
            }
            return None;
        }
        let ended = CancellationToken::new();
        running.push(Running { operation: operation.to_owned(), is_background, ended: ended.clone() });
        Some(Registration(operation.to_owned(), ended))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        RUNNING.lock().unwrap_or_else(PoisonError::into_inner).retain(|running| running.operation != self.0);
    }
}

/// Runs the work until a user requests a comparison or a switchover starts.
pub async fn in_background(operation: &str, work: impl Future<Output = Result<()>>) -> Result<()> {
    let Some(registration) = Registration::take(operation, true) else { return Ok(()) };
    registration.1.run_until_cancelled(work).await.unwrap_or(Ok(()))
}

/// Runs work that a user requested, unless a switchover starts. There is only one such work for an operation
/// at a time.
pub async fn until_switchover<T>(operation: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    let wait = Wait::of(CANCEL_TIMEOUT);
    let registration = loop {
        if let Some(registration) = Registration::take(operation, false) {
            break registration;
        }
        if !wait.again().await {
            return Err(StepError::unspecified("a validation of this cluster is already in progress")
                .with_hint("Wait for it, or cancel it with Ctrl-C where it was started."));
        }
    };
    tokio::select! {
        outcome = work => outcome,
        () = registration.1.cancelled() => Err(StepError::new(
            pgleap_system::error::Code::ValidationInterrupted,
            "the validation was canceled because a switchover has started",
        )
        .with_hint("Validate again after the switchover.")),
    }
}

/// Cancels such work, so that it does not slow a switchover down, and does not compare with the wrong cluster. It
/// cannot be resumed later.
pub fn cancel_for_switchover(state_dir: &Path, operation: &str) {
    let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    running.iter().filter(|one| one.operation == operation).for_each(|one| one.ended.cancel());
    if let Err(error) = record::interrupt(state_dir, operation) {
        tracing::warn!(operation, %error, "could not remove the record of an interrupted validation");
    }
}
