//! Takes steps through probe, act and verify, or undoes them. Each (operation, step) has one run at a time.
//!
//! A run belongs to the agent and not to the stream that requested it. It continues when the stream is dropped,
//! and a caller that requests the same step again joins it. Runs of *different* steps are concurrent, even on
//! one data directory: the coordinator orders the steps, and the agent does not check that order.
//!
//! An undo of a step cancels the step's run at its next await, and so does another action for it after a
//! failover. Work in `spawn_blocking` cannot be cancelled, so it must be short or read-only. Long work belongs
//! into jobs, which the undo stops.

mod execute;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use pgleap_common::failpoint;
use pgleap_common::service;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::journal::{Accepted, Journal, JournalError, Start, is_undo};
use pgleap_postgres::orphans;
use pgleap_proto::agent::{FencingToken, Finished, StepEvent, StepRequest, finished};
use pgleap_proto::step::{Action, Rehearse, action};
use pgleap_proto::traffic::WalGuard;
use pgleap_system::config::AgentConfig;
use pgleap_system::context::{Context, REHEARSAL};
use pgleap_system::error::{Code, Diagnostic, StepError};
use pgleap_system::jobs::Jobs;
use pgleap_system::program::in_flight::InFlight;
use pgleap_system::report::Reporter;
use tokio::sync::{Mutex, broadcast, oneshot, watch};
use tokio::task::AbortHandle;
use tracing::Instrument as _;

use crate::step::Step;

/// Finds the step that performs an action: [`crate::step::of`], or a fake in tests.
pub type StepTable = Arc<dyn Fn(Action) -> Option<Box<dyn Step>> + Send + Sync>;

/// Why a run was not started.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(Diagnostic),
    /// The step with this id is still being undone.
    #[error("{}", self.diagnostic())]
    Busy(String),
    /// The journal rejected the run or cannot be written.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The agent is shutting down.
    #[error("{}", self.diagnostic())]
    ShuttingDown,
    /// A test made the run fail here.
    #[error(transparent)]
    Failpoint(#[from] failpoint::InjectedFailure),
}

impl RunError {
    /// The error as the coordinator receives it.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            RunError::Invalid(diagnostic) => diagnostic.clone(),
            RunError::Busy(step) => Diagnostic::unspecified(format!("step {step} is still being undone"))
                .with_hint("Wait until the undo has finished, then start the step again."),
            RunError::Journal(error) => error.diagnostic(),
            RunError::ShuttingDown => Diagnostic::unspecified("the agent of this host is shutting down")
                .with_hint("Repeat the request when the agent is running again."),
            RunError::Failpoint(error) => Diagnostic::unspecified(error.to_string()),
        }
    }

    fn invalid(message: String) -> RunError {
        RunError::Invalid(Diagnostic::unspecified(message))
    }
}

/// The events and the outcome of a run.
#[derive(Debug)]
pub struct Watch {
    /// The newest events so far.
    pub recent: Vec<StepEvent>,
    /// Future events.
    pub events: broadcast::Receiver<StepEvent>,
    /// The outcome, once it is on disk. If the agent shuts down, the sender is dropped without an outcome.
    pub finished: watch::Receiver<Option<Finished>>,
}

type Key = (String, String);

struct RunOptions {
    action: Option<Action>,
    undo: bool,
    finishing: bool,
    guard: Option<WalGuard>,
}

/// The registry of runs. Each agent has one.
pub struct Runner {
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    journal: Arc<Journal>,
    steps: StepTable,
    /// Another executable that supervises jobs, instead of this one. Only tests set it.
    supervisor: Option<PathBuf>,
    runs: Mutex<Registry>,
}

#[derive(Default)]
struct Registry {
    runs: HashMap<Key, Run>,
    last_id: u64,
    closed: bool,
}

/// A run in progress.
struct Run {
    action: Option<Action>,
    undo: bool,
    report: Reporter,
    finished: watch::Receiver<Option<Finished>>,
    /// Distinguishes this run from a later one of the same step.
    id: u64,
    /// Cancels the step at its next await.
    step: AbortHandle,
    /// Resolves when the step's future is dropped, always with an error, since no value is ever sent.
    ended: oneshot::Receiver<()>,
    /// The task that records the outcome on disk and then removes the run from the registry.
    monitor: AbortHandle,
    in_flight: InFlight,
}

impl Runner {
    /// Runs the steps of this table, and records them in this journal.
    pub fn new(
        config: Arc<AgentConfig>,
        tls: TlsIdentity,
        journal: Arc<Journal>,
        steps: StepTable,
    ) -> Arc<Runner> {
        Arc::new(Runner { config, tls, journal, steps, supervisor: None, runs: Mutex::default() })
    }

    /// As [`Runner::new`], with another executable that supervises jobs. Tests need it, because their own
    /// executable cannot.
    pub fn with_supervisor(
        config: Arc<AgentConfig>,
        tls: TlsIdentity,
        journal: Arc<Journal>,
        steps: StepTable,
        supervisor: PathBuf,
    ) -> Arc<Runner> {
        let supervisor = Some(supervisor);
        Arc::new(Runner { config, tls, journal, steps, supervisor, runs: Mutex::default() })
    }

    /// Runs a step, or joins its current run. If exactly this attempt has already finished, returns its outcome.
    /// After an error the step has done nothing.
    pub async fn run(self: &Arc<Self>, request: StepRequest) -> Result<Watch, RunError> {
        let StepRequest { operation, step, token, verb, action, finishing, guard } = request;
        check_name("operation", &operation)?;
        check_name("step", &step)?;
        if operation == REHEARSAL {
            return Err(RunError::invalid(format!("operation name \"{REHEARSAL}\" is reserved")));
        }
        let invalid = |what: &str| RunError::invalid(format!("the request for step {step} {what}"));
        let token = token.ok_or_else(|| invalid("has no fencing token"))?;
        let undo = is_undo(verb).ok_or_else(|| invalid("specifies neither do nor undo"))?;
        let implementation = action.clone().and_then(|action| (self.steps)(action)).ok_or_else(|| {
            let message = format!("this agent does not support the action of step {step}");
            RunError::Invalid(Diagnostic::new(Code::IncompatibleRequest, message))
        })?;

        let mut registry = self.runs.lock().await;
        if registry.closed {
            return Err(RunError::ShuttingDown);
        }
        let key = (operation.clone(), step.clone());
        let start = Start { operation: &operation, step: &step, token, undo };
        // Rejects a stale fencing token before any other reply. Every rejection precedes the recording of the
        // token.
        self.journal.check(start)?;
        let running = registry.runs.get(&key);
        if running.is_some_and(|run| run.undo && !undo) {
            return Err(RunError::Busy(step));
        }
        failpoint::reach_of(failpoint::step_failpoint(undo, 0), &step).await?;
        if let Accepted::Ended(outcome) = self.accept(&operation, &step, token, undo).await? {
            return Ok(Watch::ended(*outcome));
        }
        // No await from here on: a caller that disconnects must not leave half a change in the registry.
        let is_same = |run: &&Run| run.undo == undo && (undo || run.action == action);
        if let Some(run) = registry.runs.get(&key).filter(is_same) {
            return Ok(run.watch());
        }
        let options = RunOptions { action, undo, finishing, guard };
        Ok(self.start(&mut registry, key, token, options, implementation))
    }

    /// Restores the schema into a scratch cluster before an operation exists. The journal does not record
    /// this, since it changes nothing. A second call for the same node joins the first.
    pub async fn rehearse(self: &Arc<Self>, rehearse: Rehearse) -> Result<Watch, RunError> {
        let node = rehearse.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
        check_name("node", &node)?;
        let action = Action { kind: Some(action::Kind::Rehearse(rehearse)) };
        let unknown = || RunError::invalid("this agent does not support rehearsals".to_owned());
        let step = (self.steps)(action).ok_or_else(unknown)?;
        let mut registry = self.runs.lock().await;
        if registry.closed {
            return Err(RunError::ShuttingDown);
        }
        let key = (REHEARSAL.to_owned(), node);
        if let Some(run) = registry.runs.get(&key) {
            return Ok(run.watch());
        }
        let options = RunOptions { action: None, undo: false, finishing: false, guard: None };
        Ok(self.start(&mut registry, key, FencingToken::default(), options, step))
    }

    /// Resolves once a new task has run and has locked the registry of runs. The service manager takes this
    /// as a sign of life.
    pub async fn answers(self: Arc<Self>) -> bool {
        tokio::spawn(async move { drop(self.runs.lock().await) }).await.is_ok()
    }

    /// Rejects new runs and interrupts the current ones. Jobs keep running, and the next attempt joins them. Short
    /// programs may finish. The journal records no outcome of these runs, so the coordinator repeats them.
    pub async fn shut_down(&self) {
        let mut registry = self.runs.lock().await;
        registry.closed = true;
        let runs: Vec<Run> = registry.runs.drain().map(|(_, run)| run).collect();
        drop(registry);
        futures::future::join_all(runs.into_iter().map(execute::abandon)).await;
    }

    async fn accept(
        &self,
        operation: &str,
        step: &str,
        token: FencingToken,
        undo: bool,
    ) -> Result<Accepted, RunError> {
        let name = step;
        let (journal, operation, step) = (self.journal.clone(), operation.to_owned(), step.to_owned());
        let accept = move || journal.accept(Start { operation: &operation, step: &step, token, undo });
        let accepted = tokio::task::spawn_blocking(accept).await;
        let accepted =
            accepted.map_err(|e| RunError::invalid(format!("the journal write was interrupted: {e}")))??;
        failpoint::reach_of(failpoint::step_failpoint(undo, 1), name).await?;
        Ok(accepted)
    }

    pub(crate) fn context(&self, key: &Key, token: FencingToken, finishing: bool) -> Context {
        let (operation, step) = key.clone();
        let report = Reporter::default();
        let directory = self.config.state_dir.join("jobs").join(&operation).join(&step);
        let mut jobs = Jobs::new(directory, report.clone());
        if let Some(supervisor) = &self.supervisor {
            jobs = jobs.with_supervisor(supervisor);
        }
        let (config, tls) = (self.config.clone(), self.tls.clone());
        Context { operation, step, token, finishing, guard: None, config, tls, report, jobs }
    }

    /// Starts a run. Cancels an earlier run of the same step first; the caller has checked that this is allowed.
    fn start(
        self: &Arc<Self>,
        registry: &mut Registry,
        key: Key,
        token: FencingToken,
        RunOptions { action, undo, finishing, guard }: RunOptions,
        step: Box<dyn Step>,
    ) -> Watch {
        registry.last_id += 1;
        let id = registry.last_id;
        let cx = Context { guard, ..self.context(&key, token, finishing) };
        let in_flight = InFlight::default();
        let (sender, finished) = watch::channel(None);
        let (guard, ended) = oneshot::channel::<()>();
        let report = cx.report.clone();
        let earlier = registry.runs.remove(&key);
        let performed = orphans::scope(&cx, execute::perform(earlier, step, cx.clone(), undo));
        let performed = in_flight.clone().scope(performed);
        let (operation, step) = (key.0.as_str(), key.1.as_str());
        let span =
            tracing::info_span!("run", operation, step, cluster = service::cluster_of(operation), undo);
        let task = async move {
            let _guard = guard;
            tracing::info!("started");
            performed.await
        };
        let task = tokio::spawn(task.instrument(span.clone()));
        let abort = task.abort_handle();
        let monitor =
            tokio::spawn(execute::monitor(self.clone(), cx, (id, undo), task, sender).instrument(span))
                .abort_handle();
        let run = Run { action, undo, report, finished, id, step: abort, ended, monitor, in_flight };
        let watch = run.watch();
        registry.runs.insert(key, run);
        watch
    }

    /// Writes an outcome to disk and removes the run from the registry. Returns `None` if the run was cancelled
    /// meanwhile.
    async fn finish(&self, cx: &Context, id: u64, outcome: Finished) -> Option<Finished> {
        // Holds the lock, so that no caller can join a run whose outcome is already written.
        let mut registry = self.runs.lock().await;
        let key = (cx.operation.clone(), cx.step.clone());
        registry.runs.get(&key).filter(|run| run.id == id)?;
        let outcome = match cx.operation.as_str() {
            REHEARSAL => outcome,
            _ => self.journal_outcome(cx, outcome).await,
        };
        if let Some(finished::Outcome::Done(_)) = &outcome.outcome
            && let Err(error) = cx.jobs.remove_all()
        {
            // A leftover record is no reason to fail a step that is done.
            cx.report.log("pgleap", format!("could not remove job records: {error}"));
        }
        registry.runs.remove(&key);
        Some(outcome)
    }

    async fn journal_outcome(&self, cx: &Context, outcome: Finished) -> Finished {
        let (journal, operation, step) = (self.journal.clone(), cx.operation.clone(), cx.step.clone());
        let written = outcome.clone();
        let finish = move || journal.finish(&operation, &step, &written);
        let error = match tokio::task::spawn_blocking(finish).await {
            Ok(Ok(())) => return outcome,
            Ok(Err(error)) => StepError::from(error.diagnostic()),
            Err(error) => StepError::from_error(&error),
        };
        // The work is done, and the next probe will notice that. But the agent must not report it as done
        // without a record.
        let context = format!("step {} has finished, but its outcome could not be recorded", cx.step);
        failed(error.with_code(Code::OutcomeNotRecorded).context(context))
    }
}

impl Run {
    fn watch(&self) -> Watch {
        let (recent, events) = self.report.watch();
        Watch { recent, events, finished: self.finished.clone() }
    }
}

impl Watch {
    /// A run that finished earlier: it has only its outcome.
    fn ended(outcome: Finished) -> Watch {
        let (recent, events) = Reporter::default().watch();
        let (_, finished) = watch::channel(Some(outcome));
        Watch { recent, events, finished }
    }
}

fn failed(error: StepError) -> Finished {
    Finished { outcome: Some(finished::Outcome::Failed(error.into())) }
}

/// Refuses names that are not one plain path component, because names become directories.
fn check_name(what: &str, name: &str) -> Result<(), RunError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | ':' | '@');
    if !name.is_empty() && name.len() <= 200 && !name.starts_with('.') && name.chars().all(plain) {
        return Ok(());
    }
    Err(RunError::Invalid(Diagnostic::unspecified(format!("invalid {what} name \"{name}\"")).with_detail(
        "A name has at most 200 letters, digits and the characters _ - . : @, and does not start with a dot.",
    )))
}
