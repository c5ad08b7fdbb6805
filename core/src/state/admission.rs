//! Which queued operations may start now, and what the others wait for. The driver proposes what this
//! module returns. The state checks it again when it applies the entry, so neither a race nor an old leader
//! can put two operations on one host or exceed a limit.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use jiff::Timestamp;
use pgleap_common::units::count;
use pgleap_proto::{Code, Diagnostic};

use super::State;
use super::operation::{Operation, Status};
use super::rollout::{Front, WaveWait};
use super::scheduling::Hold;
use crate::fleet::{Limits, Opening, Policy};

/// The policy without a fleet file: no limits.
static UNBOUNDED: Policy = Policy {
    limits: Limits { operations: None, per_rack: None },
    racks: BTreeMap::new(),
    windows: Vec::new(),
};

/// Why an operation may not begin now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// An operator holds the operation or its rollout.
    Held {
        /// The cluster or rollout to name in `pgleap proceed`.
        name: String,
        /// Who holds it, and since when.
        by: String,
    },
    /// An earlier wave of its rollout is not passed yet.
    Wave {
        /// The rollout.
        rollout: String,
        /// The wave it waits for, counted from 1.
        wave: usize,
        /// How many waves there are.
        of: usize,
        /// Why that wave is not passed.
        why: WaveWait,
    },
    /// It is outside its maintenance window.
    Window(Opening),
    /// Another operation has one of its hosts.
    Host {
        /// The host.
        host: String,
        /// The other operation.
        operation: String,
    },
    /// This many operations of the fleet are in progress, and that is the limit.
    Limit(u32),
    /// As many operations with a host in this rack are in progress as the limit allows.
    Rack {
        /// The rack.
        rack: String,
        /// The limit.
        most: u32,
    },
}

/// Which operations may start, and when to check again although nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Next {
    /// Operations that may all be admitted now, in this order.
    pub operations: Vec<String>,
    /// The earliest time at which another operation may begin without any other change.
    pub again: Option<Timestamp>,
}

/// Which operation has which host at one moment, and how many work in the fleet and in each rack.
#[derive(Debug)]
pub struct Admission<'s> {
    policy: &'s Policy,
    at: Timestamp,
    hosts: HashMap<&'s str, &'s str>,
    working: u32,
    racks: HashMap<&'s str, u32>,
    fronts: HashMap<&'s str, (Front, usize, Option<&'s Hold>)>,
}

impl<'s> Admission<'s> {
    /// Counts hosts, limits and waves as they are at `at`.
    pub fn of(state: &'s State, at: Timestamp) -> Admission<'s> {
        let policy = state.policy();
        let fronts = state.rollouts.values().map(|rollout| {
            let front = rollout.front(&state.operations, at);
            (rollout.id.as_str(), (front, rollout.waves.len(), rollout.hold.as_ref()))
        });
        let (hosts, racks) = (HashMap::new(), HashMap::new());
        let mut admission = Admission { policy, at, hosts, working: 0, racks, fronts: fronts.collect() };
        for operation in state.operations.values().filter(|operation| operation.has_hosts()) {
            admission.take(operation, operation.plan.own_hosts(), operation.counts());
        }
        admission
    }

    /// The number of operations that are not yet ready for switchover.
    pub fn working(&self) -> u32 {
        self.working
    }

    fn take(&mut self, operation: &'s Operation, hosts: BTreeSet<&'s str>, counts: bool) {
        if counts {
            self.working += 1;
            for rack in self.racks_of(&hosts) {
                *self.racks.entry(rack).or_default() += 1;
            }
        }
        self.hosts.extend(hosts.into_iter().map(|host| (host, operation.id.as_str())));
    }

    fn racks_of(&self, hosts: &BTreeSet<&str>) -> BTreeSet<&'s str> {
        let policy = self.policy;
        hosts.iter().filter_map(|host| policy.racks.get(*host).map(String::as_str)).collect()
    }

    /// What a queued operation waits for. None: it may begin.
    pub fn wait(&self, state: &State, operation: &Operation) -> Option<Wait> {
        self.turn(state, operation).or_else(|| self.room(&operation.plan.cluster, &queued_hosts(operation)))
    }

    /// Whether the operation must wait because of a hold or an earlier wave. None: it is its turn.
    pub(super) fn turn(&self, state: &State, operation: &Operation) -> Option<Wait> {
        let held = |name: &str, hold: &Hold| {
            let by = format!("{} since {:.0}", hold.by, hold.since);
            Wait::Held { name: name.to_owned(), by }
        };
        if let Some(hold) = operation.held() {
            return Some(held(&operation.plan.cluster, hold));
        }
        let rollout = state.rollouts.get(operation.place.rollout.as_ref()?)?;
        let (front, of, hold) = self.fronts.get(rollout.id.as_str())?;
        if let Some(hold) = hold {
            return Some(held(&rollout.id, hold));
        }
        let why =
            front.wait.clone().filter(|_| rollout.wave_of(&operation.id).is_some_and(|n| n > front.open))?;
        Some(Wait::Wave { rollout: rollout.id.clone(), wave: front.open + 1, of: *of, why })
    }

    /// What an operation of this cluster on these hosts waits for: its window, a host or a limit. None: it
    /// may begin.
    pub(super) fn room(&self, cluster: &str, hosts: &BTreeSet<&str>) -> Option<Wait> {
        if let Some(opening) = self.policy.closed(cluster, self.at) {
            return Some(Wait::Window(opening));
        }
        if let Some((host, other)) = hosts.iter().find_map(|host| Some((*host, *self.hosts.get(*host)?))) {
            return Some(Wait::Host { host: host.to_owned(), operation: other.to_owned() });
        }
        if let Some(most) = self.policy.limits.operations.filter(|most| self.working >= *most) {
            return Some(Wait::Limit(most));
        }
        let most = self.policy.limits.per_rack?;
        let full = |rack: &&str| self.racks.get(*rack).is_some_and(|working| *working >= most);
        let rack = self.racks_of(hosts).into_iter().find(full)?;
        Some(Wait::Rack { rack: rack.to_owned(), most })
    }
}

/// The hosts that a queued operation will need.
fn queued_hosts(operation: &Operation) -> BTreeSet<&str> {
    operation.place.queue.iter().flat_map(|queue| queue.hosts.iter().map(String::as_str)).collect()
}

impl State {
    /// The limits, racks and windows of the active fleet file.
    pub fn policy(&self) -> &Policy {
        self.fleet.as_ref().map_or(&UNBOUNDED, |fleet| &fleet.policy)
    }

    /// The queued operations that may all begin now. Each is checked as if those before it had started. An
    /// operation that has to wait delays none behind it.
    pub fn admissible(&self, at: Timestamp) -> Next {
        let waiting = self.operations.values().filter(|operation| operation.status == Status::Queued);
        let mut waiting: Vec<&Operation> = waiting.map(AsRef::as_ref).collect();
        let mut next = Next::default();
        if waiting.is_empty() {
            return next;
        }
        waiting.sort_by_key(|operation| operation.place.queue.as_ref().map(|queue| queue.order));
        let mut admission = Admission::of(self, at);
        for operation in waiting {
            match admission.wait(self, operation) {
                None => {
                    admission.take(operation, queued_hosts(operation), true);
                    next.operations.push(operation.id.clone());
                }
                Some(Wait::Window(Opening { at: Some(moment), .. }))
                | Some(Wait::Wave { why: WaveWait::Soaks(moment), .. }) => {
                    next.again = Some(next.again.map_or(moment, |other| other.min(moment)));
                }
                Some(_) => {}
            }
        }
        next
    }
}

impl Wait {
    /// The wait as users see it.
    pub fn diagnostic(&self) -> Diagnostic {
        let in_progress = |most: u32| count(most, "operation is in progress", "operations are in progress");
        match self {
            Wait::Held { name, by } => Diagnostic::new(Code::OnHold, format!("held by {by}"))
                .with_hint(format!("Run \"pgleap proceed {name}\" to resume.")),
            Wait::Wave { rollout, wave, of, why } => {
                wave_wait(rollout, why).context(format!("waiting for wave {wave} of {of} of {rollout}"))
            }
            Wait::Window(Opening { at: Some(_), shown }) => Diagnostic::new(
                Code::QueuedForWindow,
                format!("outside the maintenance window, which opens {shown}"),
            ),
            Wait::Window(_) => {
                Diagnostic::new(Code::QueuedForWindow, "outside the maintenance window, which never opens")
                    .with_hint("Correct the fleet file.")
            }
            Wait::Host { host, operation } => Diagnostic::new(
                Code::QueuedForHost,
                format!("host \"{host}\" is in use by operation \"{operation}\" until that ends"),
            ),
            Wait::Limit(most) => Diagnostic::new(
                Code::QueuedForLimit,
                format!("{}, and limits.operations = {most}", in_progress(*most)),
            ),
            Wait::Rack { rack, most } => Diagnostic::new(
                Code::QueuedForLimit,
                format!("{} in rack \"{rack}\", and limits.per_rack = {most}", in_progress(*most)),
            ),
        }
    }
}

fn wave_wait(rollout: &str, why: &WaveWait) -> Diagnostic {
    let wait = |message: String| Diagnostic::new(Code::QueuedForWave, message);
    match why {
        WaveWait::Failed(failed) => {
            let first = failed.first().map_or("", String::as_str);
            let others = match failed.len() {
                0 | 1 => String::new(),
                all => format!(" and {}", count(all - 1, "other", "others")),
            };
            wait(format!("{first}{others} failed")).with_hint(format!(
                "Fix the cause and run \"pgleap retry {first}\", or run \"pgleap proceed {rollout}\" to \
                 continue regardless."
            ))
        }
        WaveWait::InProgress(number) => {
            wait(format!("{} not yet ready for switchover", count(*number, "operation is", "operations are")))
        }
        WaveWait::Soaks(until) => wait(format!("its soak time ends at {until:.0}")),
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnostic().fmt(f)
    }
}
