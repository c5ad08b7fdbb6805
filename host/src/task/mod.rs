//! The driver of the agent's background work. A task is one round of work. The driver decides when it runs, restarts it
//! after a panic, and keeps its results for the status.

mod history;
pub mod table;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use pgleap_common::failpoint;
use pgleap_proto::agent::TaskState;
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Diagnostic, Result, StepError, WithContext, retry};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::history::History;
use self::table::Spec;
use crate::fence::pause_window;
use crate::state::records::{self, Record};

/// How soon a task notices that its node has the role for it, or that a pause has ended.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The state that a task keeps between its rounds. A panic or a change of role discards it.
#[async_trait]
pub trait Task: Send + 'static {
    /// Does what is due now.
    async fn round(&mut self) -> Result<()>;

    /// The time until the next round. `None`: the task is complete.
    fn next(&self, period: Duration) -> Option<Duration> {
        Some(period)
    }
}

/// What a node does in an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The old primary, from the first subscription until the phase `route`.
    EarlyPublisher,
    /// The new primary, likewise.
    EarlySubscriber,
    /// A primary that is not known to be fenced.
    Publisher,
    /// A fenced primary.
    Subscriber,
    /// Any other node.
    Standby,
}

/// A node whose role and pauses decide which tasks run.
pub trait Subject: std::fmt::Debug + Send + Sync {
    /// The node.
    fn node(&self) -> &Node;
    /// Its present role.
    fn role(&self) -> Role;
}

/// A task that is due in the present role of its node.
#[derive(Debug)]
struct Entry {
    spec: &'static Spec,
    /// Identifies the agent.
    state_dir: PathBuf,
    operation: String,
    name: String,
    history: Mutex<History>,
}

static ENTRIES: Mutex<Vec<Weak<Entry>>> = Mutex::new(Vec::new());

/// The host, or something on it, for which tasks run.
#[derive(Debug, Clone)]
pub struct Scope {
    /// The agent's configuration.
    pub config: Arc<AgentConfig>,
    /// Empty for the host.
    pub operation: String,
    /// The name of the node, pooler or balancer.
    pub name: String,
    subject: Option<Arc<dyn Subject>>,
    /// Interrupts the rounds in progress.
    aborted: CancellationToken,
    /// Lets them complete.
    stopped: CancellationToken,
}

/// Locks a value that stays valid if a task panics.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Scope {
    /// The scope of the host.
    pub fn host(config: Arc<AgentConfig>, aborted: CancellationToken) -> Scope {
        Scope {
            config,
            operation: String::new(),
            name: String::new(),
            subject: None,
            aborted,
            stopped: CancellationToken::new(),
        }
    }

    /// A scope whose tasks run until they are complete.
    pub fn detached(config: Arc<AgentConfig>, operation: &str, name: &str) -> Scope {
        Scope {
            operation: operation.to_owned(),
            name: name.to_owned(),
            ..Scope::host(config, CancellationToken::new())
        }
    }

    /// A scope whose tasks are interrupted when the guard is dropped.
    pub fn child(
        &self,
        operation: &str,
        name: &str,
        subject: Option<Arc<dyn Subject>>,
    ) -> (Scope, DropGuard) {
        let aborted = self.aborted.child_token();
        let guard = aborted.clone().drop_guard();
        (
            Scope {
                operation: operation.to_owned(),
                name: name.to_owned(),
                subject,
                aborted,
                ..self.clone()
            },
            guard,
        )
    }

    /// The scope's record of one kind.
    pub fn load<R: Record>(&self) -> Result<Option<R>> {
        records::load(&self.config.state_dir, &self.operation, &self.name)
    }

    /// Runs a task, whose initial state `new` returns.
    pub fn spawn<T: Task>(&self, spec: &'static Spec, new: impl Fn(Scope) -> T + Send + Sync + 'static) {
        self.spawn_boxed(spec, Box::new(move |scope| Box::new(new(scope))));
    }

    /// Runs a task without a state.
    pub fn repeat<F>(&self, spec: &'static Spec, round: impl Fn(Scope) -> F + Clone + Send + Sync + 'static)
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.spawn(spec, move |scope| Stateless(scope, round.clone()));
    }

    /// Repeats a round until it succeeds.
    pub async fn complete<F>(
        self,
        spec: &'static Spec,
        round: impl Fn(Scope) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let round = move |scope: Scope| {
            let stopped = scope.stopped.clone();
            round(scope).map(move |result| result.inspect(|()| stopped.cancel()))
        };
        let scope = Scope { stopped: self.stopped.child_token(), ..self };
        scope.drive(spec, Box::new(move |scope| Box::new(Stateless(scope, round.clone())))).await;
    }

    /// Calls `start` for each record of one kind. The tasks that it spawns end after the record has been removed.
    pub fn for_each<R: Record>(&self, start: impl Fn(&Scope) + Send + Sync + 'static) {
        let start: Start = Arc::new(start);
        let scan: Scan = records::scan::<R>;
        let scope = Scope { name: R::DIRECTORY.to_owned(), ..self.clone() };
        scope.spawn(&table::RECORDS, move |scope| Records {
            scope,
            scan,
            start: start.clone(),
            running: HashMap::new(),
        });
    }

    /// The tasks of an operation, and those of the host that have ever failed.
    pub fn states(&self, operation: &str) -> Vec<TaskState> {
        let entries = Vec::from_iter(lock(&ENTRIES).iter().filter_map(Weak::upgrade));
        let state = |entry: &Arc<Entry>| {
            let state = lock(&entry.history).state(entry.spec);
            let is_wanted =
                entry.operation == operation || entry.operation.is_empty() && state.last_error.is_some();
            (is_wanted && entry.state_dir == self.config.state_dir).then(|| TaskState {
                host: self.config.host.clone(),
                subject: entry.name.clone(),
                ..state
            })
        };
        let mut states = Vec::from_iter(entries.iter().filter_map(state));
        states.sort_by_cached_key(|state| (state.subject.clone(), state.name.clone()));
        states
    }

    /// The error of a task's last round.
    pub fn failure(&self, spec: &Spec, operation: &str, name: &str) -> Option<Diagnostic> {
        let mut states = self.states(operation).into_iter();
        states
            .find(|state| state.name == spec.name && state.subject == name && state.failures > 0)?
            .last_error
    }

    fn spawn_boxed(&self, spec: &'static Spec, new: New) {
        tokio::spawn(self.aborted.clone().run_until_cancelled_owned(self.clone().drive(spec, new)));
    }

    fn register(&self, spec: &'static Spec) -> Arc<Entry> {
        let entry = Entry {
            spec,
            state_dir: self.config.state_dir.clone(),
            operation: self.operation.clone(),
            name: self.name.clone(),
            history: Mutex::default(),
        };
        let entry = Arc::new(entry);
        let mut entries = lock(&ENTRIES);
        entries.retain(|entry| entry.strong_count() > 0);
        entries.push(Arc::downgrade(&entry));
        entry
    }

    async fn drive(self, spec: &'static Spec, new: New) {
        if self.subject.as_ref().is_some_and(|subject| subject.node().lacks(spec.needs)) {
            return;
        }
        let mut active = None;
        let mut delay = if spec.starts_late { spec.period } else { Duration::ZERO };
        while self.stopped.run_until_cancelled(sleep(delay)).await.is_some() {
            delay = spec.period.min(IDLE_INTERVAL);
            let subject = self.subject.as_deref();
            if subject.is_some_and(|subject| !spec.roles.is_empty() && !spec.roles.contains(&subject.role()))
            {
                active = None;
                continue;
            }
            if subject.is_some_and(|subject| spec.avoids_pause && pause_window::is_active(subject.node())) {
                continue;
            }
            let (entry, task) = active.get_or_insert_with(|| (self.register(spec), new(self.clone())));
            lock(&entry.history).running = Some(Instant::now());
            let round = async {
                failpoint::reach_of("task", spec.name).await.with_context(|| "could not start a round")?;
                task.round().await
            };
            let result =
                catch_panic(round).await.inspect_err(|_| *task = new(self.clone())).and_then(|result| result);
            let mut history = lock(&entry.history);
            if history.record(&result) {
                let Scope { operation, name: subject, .. } = &self;
                match &result {
                    Ok(()) => tracing::info!(operation, subject, "task {} has recovered", spec.name),
                    Err(error) => {
                        tracing::warn!(operation, subject, reason = %error, "task {} failed", spec.name)
                    }
                }
            }
            let Some(period) = task.next(spec.period) else { return };
            delay = result.err().map_or(period, |error| retry::delay(period, history.failures, &error));
        }
    }
}

type New = Box<dyn Fn(Scope) -> Box<dyn Task> + Send + Sync>;
type Start = Arc<dyn Fn(&Scope) + Send + Sync>;
type Scan = fn(&Path) -> (Vec<(String, String)>, Result<()>);

struct Stateless<R>(Scope, R);

#[async_trait]
impl<F: Future<Output = Result<()>> + Send + 'static, R: Fn(Scope) -> F + Send + 'static> Task
    for Stateless<R>
{
    async fn round(&mut self) -> Result<()> {
        (self.1)(self.0.clone()).await
    }
}

/// See [`Scope::for_each`].
struct Records {
    scope: Scope,
    scan: Scan,
    start: Start,
    running: HashMap<(String, String), DropGuard>,
}

#[async_trait]
impl Task for Records {
    async fn round(&mut self) -> Result<()> {
        let (keys, result) = (self.scan)(&self.scope.config.state_dir);
        self.running.retain(|key, _| result.is_err() || keys.contains(key));
        for key in keys {
            self.running.entry(key).or_insert_with_key(|key| {
                let (operation, name) = key.clone();
                let scope =
                    Scope { operation, name, stopped: CancellationToken::new(), ..self.scope.clone() };
                (self.start)(&scope);
                scope.stopped.drop_guard()
            });
        }
        result
    }
}

/// Turns a panic into an error.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T> {
    AssertUnwindSafe(work).catch_unwind().await.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        StepError::new(Code::Internal, format!("it panicked: {}", text.unwrap_or("unknown reason")))
    })
}
