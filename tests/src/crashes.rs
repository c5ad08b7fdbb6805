//! Kills processes at every step of an operation.
//!
//! The failpoints of the crashes come from the plan, so that new steps are covered without changes here.
//!
//! Agents, coordinators and old servers are restarted immediately, as systemd does. New servers are restarted
//! only after the operation has stopped because of them, as an operator would do it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use pgleap_common::failpoint::{STEP_FAILPOINTS, UNDO_FAILPOINTS};
use pgleap_core::plan::Finish;
use pgleap_core::plan::table::rows;
use pgleap_proto::Code;
use pgleap_proto::fleet::{OperationStatus, PlanReply, PlanStep};
use pgleap_proto::states::OperationState;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::harness::pgleap::describe;
use crate::harness::{Fleet, Server};
use crate::scenario::LIMIT;

/// Environment variable that limits the crashes to steps whose id contains its value.
const STEP_FILTER_VARIABLE: &str = "PGLEAP_CRASH_STEP";

/// How often an operation may stop and be retried.
const MAX_STOPS: u32 = 40;

/// What to kill. The signal is always SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The agent that runs the step.
    Agent,
    /// The leading coordinator.
    Leader,
    /// Every PostgreSQL server on the step's host.
    Postgres,
}

/// What to kill, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Crash {
    /// What to kill.
    pub victim: Victim,
    /// When to kill it: an index into the failpoints that each step reaches.
    pub failpoint: usize,
}

/// Returns every way to crash in a step. For PostgreSQL only three failpoints differ: before, during and after
/// the act, because servers do not know about the agent's journal.
pub fn all() -> Vec<Crash> {
    let every = |victim: Victim, failpoints: &[usize]| {
        failpoints.iter().map(|failpoint| Crash { victim, failpoint: *failpoint }).collect::<Vec<_>>()
    };
    [
        every(Victim::Agent, &[0, 1, 2, 3, 4]),
        every(Victim::Leader, &[1, 2, 4]),
        every(Victim::Postgres, &[1, 2, 3]),
    ]
    .concat()
}

/// Returns a function that chooses a crash for each step. The seed determines the choices.
pub fn mixed(seed: u64) -> impl FnMut(&str) -> Crash {
    let (mut rng, all) = (StdRng::seed_from_u64(seed), all());
    move |_| all.choose(&mut rng).copied().unwrap_or(Crash { victim: Victim::Agent, failpoint: 0 })
}

/// What an operation does while processes are killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashScope {
    /// It runs its steps.
    Upgrade,
    /// It undoes every step.
    Cancel,
    /// It undoes only the steps that were needed for two clusters. The old cluster stays.
    Finish,
}

impl CrashScope {
    /// Whether the operation reaches a step of the plan, according to the step table.
    fn reaches(self, phase: &str, step: &str) -> bool {
        let name = step.trim_start_matches(phase).trim_start_matches('.').split('/').next();
        let mut named = rows().filter(|row| row.phase.to_string() == phase && Some(row.name) == name);
        self != CrashScope::Finish || named.any(|row| row.finish == Finish::TakeBack)
    }
}

/// A crash that is prepared for one step.
#[derive(Debug, Clone)]
struct Armed {
    /// Id of the step.
    step: String,
    host: String,
    crash: Crash,
    /// Name of the failpoint.
    failpoint: String,
    met: bool,
}

/// Crashes at the steps of one operation.
#[derive(Debug)]
pub struct CrashInjector {
    armed: Vec<Armed>,
    /// The reason of each time that the operation stopped and was retried.
    pub stops: Vec<String>,
    /// Killed servers of the new cluster that have not been restarted.
    killed: Vec<Server>,
}

impl CrashInjector {
    /// Prepares a crash for every step that the operation will run or undo. Call this before the operation
    /// begins to do so.
    pub async fn arm(
        fleet: &Fleet,
        course: CrashScope,
        choose: impl FnMut(&str) -> Crash,
    ) -> Result<CrashInjector> {
        CrashInjector::arm_some(fleet, course, |_| true, choose).await
    }

    /// Like [`CrashInjector::arm`], only for the steps whose id is selected.
    pub async fn arm_some(
        fleet: &Fleet,
        course: CrashScope,
        selects: impl Fn(&str) -> bool,
        mut choose: impl FnMut(&str) -> Crash,
    ) -> Result<CrashInjector> {
        let printed = fleet.pgleap_ok(&["plan", &fleet.name, "--json"]).await?;
        let plan: PlanReply = serde_json::from_str(&printed)?;
        ensure!(!plan.steps.is_empty(), "the plan has no steps");
        let failpoints = if course == CrashScope::Upgrade { STEP_FAILPOINTS } else { UNDO_FAILPOINTS };
        let only = std::env::var(STEP_FILTER_VARIABLE).unwrap_or_default();
        let mut armed = Vec::new();
        let met = |step: &PlanStep| course.reaches(&step.phase, &step.id) && step.id.contains(&only);
        for step in plan.steps.into_iter().filter(met).filter(|step| selects(&step.id)) {
            let crash = choose(&step.id);
            let failpoint = format!("{}@{}", failpoints[crash.failpoint], step.id.replace('/', ":"));
            match crash.victim {
                Victim::Agent => fleet.abort(&step.host, &failpoint)?,
                Victim::Leader | Victim::Postgres => fleet.hold(&step.host, &failpoint)?,
            }
            armed.push(Armed { step: step.id, host: step.host, crash, failpoint, met: false });
        }
        ensure!(armed.len() > 2 || !only.is_empty(), "{course:?} reaches {armed:?} only");
        Ok(CrashInjector { armed, stops: Vec::new(), killed: Vec::new() })
    }

    /// Kills and restarts processes until the operation satisfies `over`. Retries the operation when it
    /// stops.
    pub async fn run_with_crashes(
        &mut self,
        fleet: &mut Fleet,
        over: impl Fn(&OperationStatus) -> bool,
    ) -> Result<OperationStatus> {
        let name = fleet.name.clone();
        let (began, mut polled) = (Instant::now(), None::<Instant>);
        loop {
            self.kill_and_restart(fleet).await?;
            if polled.is_none_or(|at| at.elapsed() > Duration::from_millis(300)) {
                polled = Some(Instant::now());
                let status = fleet.status(&name).await?.context("no operation in the status")?;
                if over(&status) {
                    self.start_killed_servers(fleet).await?;
                    return Ok(status);
                }
                ensure!(began.elapsed() < 2 * LIMIT, "it did not complete: {}", describe(&status));
                if status.is(OperationState::Stopped) {
                    self.retry(fleet, &status).await?;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Restarts agents that have died, and kills every other process whose failpoint is held.
    async fn kill_and_restart(&mut self, fleet: &mut Fleet) -> Result<()> {
        for host in fleet.host_names() {
            if fleet.has_ended(&host) {
                fleet.start_agent(&host).await?;
            }
        }
        for armed in self.armed.iter_mut().filter(|armed| !armed.met) {
            match armed.crash.victim {
                Victim::Agent => armed.met = !fleet.is_set(&armed.host, &armed.failpoint, "abort")?,
                _ if !fleet.is_held(&armed.host, &armed.failpoint)? => {}
                Victim::Leader => {
                    let killed = fleet.kill_leader().await?;
                    fleet.leading_member().await?;
                    fleet.release(&armed.host, &armed.failpoint)?;
                    fleet.revive_member(killed).await?;
                    armed.met = true;
                }
                Victim::Postgres => {
                    for server in servers(fleet, &armed.host).into_iter().filter(Server::is_running) {
                        server.kill().await?;
                        if fleet.old.nodes.iter().any(|node| node.name == server.name) {
                            server.start(&fleet.base).await?;
                        } else {
                            self.killed.push(server);
                        }
                    }
                    fleet.release(&armed.host, &armed.failpoint)?;
                    armed.met = true;
                }
            }
        }
        Ok(())
    }

    /// Acts like an operator who reads `status`: starts a dead server if the status names one, and
    /// retries the operation.
    async fn retry(&mut self, fleet: &Fleet, status: &OperationStatus) -> Result<()> {
        ensure!(!status.reason.is_empty() && status.next.contains("retry"), "{}", describe(status));
        let code = status.diagnostic().code();
        let names = |data: String| status.reason.contains(&data);
        // The server's own agent reports the dead server, or the agent of a node that connects to it. A seed has
        // the name and the port of its new node, and can no longer start after pg_upgrade.
        let missed = |server: &Server| {
            let node = names(format!("node {} ", server.name));
            server.data_dir.join("global/pg_control").exists()
                && match code {
                    Some(Code::ServerDown | Code::ConnectionFailed) => node,
                    Some(Code::UpstreamConnectionFailed) => names(format!("port {} ", server.port)),
                    Some(Code::CleanupServerDown) => {
                        node && names(format!("\"{}\"", server.data_dir.display()))
                    }
                    // A step may give a failed connection a code of its own.
                    _ => names(format!("node {} (port {},", server.name, server.port)),
                }
        };
        // A server that seems to run may belong to pg_upgrade. If a crash has left a postmaster.pid,
        // pg_upgrade starts the server on trial and stops it again.
        if let Some(at) = self.killed.iter().rposition(missed)
            && !self.killed[at].is_running()
        {
            self.killed.remove(at).start(&fleet.base).await?;
        }
        self.stops.push(status.reason.clone());
        if self.stops.len() as u32 > MAX_STOPS {
            bail!("it stopped {MAX_STOPS} times:\n{}", self.stops.join("\n"));
        }
        fleet.pgleap_ok(&["retry", &fleet.name]).await.map(drop)
    }

    /// Starts the killed servers of the new cluster that no later step needed, as an operator would.
    async fn start_killed_servers(&mut self, fleet: &Fleet) -> Result<()> {
        let is_new = |server: &Server| fleet.new.iter().any(|node| node.data_dir == server.data_dir);
        for server in self.killed.drain(..).filter(|server| is_new(server) && !server.is_running()) {
            server.start(&fleet.base).await?;
        }
        Ok(())
    }

    /// Reports how many crashes of each kind happened, why the operation stopped, and which prepared crashes
    /// did not happen.
    ///
    /// # Errors
    /// When a crash did not happen although it should have. Two kinds may be missing:
    /// - A crash during an act, because an act that never waits does not reach that failpoint.
    /// - A crash after an act, if the step was found done already and so had no act. That happens because
    ///   only one of relink and clone is needed, and because an act may have ended while its agent died of
    ///   the crash of another step.
    pub async fn report(&self, fleet: &Fleet) -> Result<String> {
        let mut met: BTreeMap<String, usize> = BTreeMap::new();
        for armed in self.armed.iter().filter(|armed| armed.met) {
            *met.entry(format!("{:?}", armed.crash.victim)).or_default() += 1;
        }
        let missed: Vec<&Armed> = self.armed.iter().filter(|armed| !armed.met).collect();
        let events = fleet.events().await?;
        // A standby that was killed, and so stopped at another checkpoint, is not relinked, nor compared.
        let skipped = |message: &str| message == "already done" || message.contains("not relinked");
        let found_done =
            |step: &str| events.iter().any(|e| e.step == step && e.kind == "done" && skipped(&e.message));
        let excused = |armed: &Armed| {
            armed.failpoint.contains("during-act")
                || armed.failpoint.contains("after-act") && found_done(&armed.step)
        };
        let spared = missed.iter().find(|armed| !excused(armed)).map(|armed| &armed.failpoint);
        let missed: Vec<&String> = missed.iter().map(|armed| &armed.failpoint).collect();
        let text = format!("reached {met:?}; stopped: {:#?}; not reached: {missed:?}", self.stops);
        ensure!(spared.is_none(), "{spared:?} was never reached: {text}");
        Ok(text)
    }
}

/// Returns all servers that can run on a host: an old node, or a seed and a new node.
fn servers(fleet: &Fleet, host: &str) -> Vec<Server> {
    let old = fleet.old.nodes.iter().cloned();
    let new = fleet.new.iter().flat_map(|node| [fleet.seed(node), node.clone()]);
    old.chain(new).filter(|server| server.name == host).collect()
}
