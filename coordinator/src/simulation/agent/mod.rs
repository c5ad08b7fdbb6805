//! A model of the real agent's contract. It makes a fencing token durable before acting on it, and rejects
//! older ones. A new call for a running step joins it, and an undo interrupts it. A switchover call runs to
//! completion even without a caller. The deadlines of pauses and of unsealed fences survive a crash.
//!
//! | file | content |
//! | --- | --- |
//! | `journal.rs` | what survives the agent's process |
//! | `steps.rs` | RunStep: probe, run, verify and undo on the simulated world |
//! | `primaries.rs` | the two primaries in a switchover |
//! | `poolers.rs` | poolers, and the deadline of their pauses |
//! | `service.rs` | the model as the backend of the fake agent |

mod journal;
mod poolers;
mod primaries;
mod service;
mod steps;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;

use super::sim::{Shared, Sim};
use journal::{Journal, Order};
use poolers::Slot;
use primaries::Armed;
use steps::{Job, Run};

/// Poolers, by operation and name.
type Slots = BTreeMap<(String, String), Arc<tokio::sync::Mutex<Slot>>>;

/// A machine: what survives the agent, and the process that runs on it.
pub(super) struct Host {
    pub(super) name: String,
    journal: Mutex<Journal>,
    /// An image of the journal, taken at some moment.
    image: Mutex<Option<Journal>>,
    /// Fencing tokens of fences that the agent may lift, by operation. They are in the machine's memory.
    memory: Mutex<BTreeMap<String, Order>>,
    process: Mutex<Option<Arc<Process>>>,
    lost: AtomicBool,
    incarnations: Mutex<u64>,
    /// Programs that survive the agent, by operation and step.
    jobs: Mutex<BTreeMap<(String, String), Job>>,
}

/// The state directory of an agent while a clone runs in its place.
pub(super) struct Original(Journal);

/// One incarnation of the agent, with its volatile state.
struct Process {
    incarnation: u64,
    died: Notify,
    tasks: Mutex<Tasks>,
    runs: Mutex<BTreeMap<(String, String), Run>>,
    armed: Mutex<BTreeMap<String, Arc<Armed>>>,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Tasks {
    dead: bool,
    handles: Vec<AbortHandle>,
}

/// One incarnation of the agent of one host.
#[derive(Clone)]
pub(super) struct AgentModel {
    sim: Weak<Sim>,
    host: String,
    process: Arc<Process>,
}

impl Host {
    pub(super) fn new(name: &str) -> Host {
        Host {
            name: name.to_owned(),
            journal: Mutex::new(Journal::new(name)),
            image: Mutex::default(),
            memory: Mutex::default(),
            process: Mutex::default(),
            lost: AtomicBool::new(false),
            incarnations: Mutex::default(),
            jobs: Mutex::default(),
        }
    }

    pub(super) fn incarnation(&self) -> Option<u64> {
        self.process.lock().unwrap().as_ref().map(|process| process.incarnation)
    }

    /// Kills the agent's process. False: it was not running.
    pub(super) fn crash(&self, sim: &Shared) -> bool {
        let Some(process) = self.process.lock().unwrap().take() else { return false };
        sim.count("agent crashes", format_args!("the agent of {} crashes", self.name));
        let mut tasks = process.tasks.lock().unwrap();
        tasks.dead = true;
        tasks.handles.drain(..).for_each(|task| task.abort());
        drop(tasks);
        process.died.notify_waiters();
        true
    }

    /// Crashes the machine. All programs of steps end with it.
    pub(super) fn crash_machine(&self, sim: &Shared) -> bool {
        self.jobs.lock().unwrap().values().for_each(Job::kill);
        self.memory.lock().unwrap().clear();
        self.crash(sim)
    }

    /// Takes an image of the state directory, to restore it later.
    pub(super) fn take_image(&self, sim: &Shared) {
        sim.note(format_args!("an image of {} is taken", self.name));
        *self.image.lock().unwrap() = Some(self.journal.lock().unwrap().clone());
    }

    /// Crashes the machine and restores the state directory from the image. False: there is no image.
    pub(super) fn restore(&self, sim: &Shared) -> bool {
        let Some(image) = self.image.lock().unwrap().clone() else { return false };
        self.crash_machine(sim);
        *self.journal.lock().unwrap() = image;
        sim.count("agents restored", format_args!("{} is restored from an image", self.name));
        true
    }

    /// Replaces the agent with a clone that starts from a copy of the state directory. Returns
    /// the original directory.
    pub(super) fn replace_with_clone(&self, sim: &Shared) -> Original {
        let copied = self.image.lock().unwrap().clone();
        self.crash(sim);
        let mut journal = self.journal.lock().unwrap();
        let copy = copied.unwrap_or_else(|| journal.clone());
        sim.count("agents copied", format_args!("a clone replaces {}", self.name));
        Original(std::mem::replace(&mut *journal, copy))
    }

    /// Removes the clone and reinstates the original.
    pub(super) fn reinstate(&self, sim: &Shared, original: Original) {
        self.crash(sim);
        sim.note(format_args!("the original of {} is back", self.name));
        *self.journal.lock().unwrap() = original.0;
    }

    /// Takes the machine down permanently.
    pub(super) fn lose(&self, sim: &Shared) {
        self.crash_machine(sim);
        self.lost.store(true, Ordering::Relaxed);
    }

    /// Starts the agent unless it runs or is lost. It takes over the fences and pauses that an earlier incarnation
    /// started.
    pub(super) fn start(&self, sim: &Shared) {
        if self.incarnation().is_some() || self.lost.load(Ordering::Relaxed) {
            return;
        }
        let incarnation = {
            let mut incarnations = self.incarnations.lock().unwrap();
            *incarnations += 1;
            *incarnations
        };
        sim.note(format_args!("the agent of {} starts, incarnation {incarnation}", self.name));
        let process = Arc::new(Process {
            incarnation,
            died: Notify::new(),
            tasks: Mutex::default(),
            runs: Mutex::default(),
            armed: Mutex::default(),
            slots: Mutex::default(),
        });
        *self.process.lock().unwrap() = Some(process.clone());
        self.journal.lock().unwrap().begin(incarnation);
        let agent = AgentModel { sim: Arc::downgrade(sim), host: self.name.clone(), process };
        agent.take_over_fences();
        agent.take_over_pauses();
    }
}

impl AgentModel {
    /// The agent that runs on a host now. None: it is down.
    pub(super) fn at(sim: &Shared, host: &str) -> Option<AgentModel> {
        let process = sim.hosts[host].process.lock().unwrap().clone()?;
        Some(AgentModel { sim: Arc::downgrade(sim), host: host.to_owned(), process })
    }

    fn sim(&self) -> Shared {
        self.sim.upgrade().expect("tasks end with the run")
    }

    /// Runs a task that ends with the process. Its result is None then.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Option<T>> + Send + 'static {
        let (send, receive) = oneshot::channel();
        let mut tasks = self.process.tasks.lock().unwrap();
        if !tasks.dead {
            let task = tokio::spawn(async move {
                // The caller may have gone.
                let _ = send.send(work.await);
            });
            tasks.handles.retain(|task| !task.is_finished());
            tasks.handles.push(task.abort_handle());
        }
        async move { receive.await.ok() }
    }

    /// Waits until the process has ended.
    pub(super) async fn died(&self) {
        let died = self.process.died.notified();
        if !self.process.tasks.lock().unwrap().dead {
            died.await;
        }
    }

    /// Reads or changes the tokens of fences that this agent may lift.
    fn memory<T>(&self, work: impl FnOnce(&mut BTreeMap<String, Order>) -> T) -> T {
        work(&mut self.sim().hosts[&self.host].memory.lock().unwrap())
    }

    /// Reads or changes the journal, which survives the process.
    fn journal<T>(&self, work: impl FnOnce(&mut Journal) -> T) -> T {
        work(&mut self.sim().hosts[&self.host].journal.lock().unwrap())
    }
}
