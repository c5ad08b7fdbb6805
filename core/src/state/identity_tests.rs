//! Agents that lose their journal or are duplicated. Each case stops the operations that had started on that
//! host, and no others.

use std::sync::Arc;

use pgleap_proto::Code;
use pgleap_proto::agent::AgentIdentity;

use super::samples::{done, envelope, movable, plan, start_step, step};
use super::*;

const OP: &str = "c-1";

struct World(State);

impl World {
    /// An operation with steps a and b on host h, and c on host g.
    fn new() -> World {
        let steps =
            vec![step("a", "h", "x:1", &[]), step("b", "h", "x:1", &["a"]), step("c", "g", "y:1", &[])];
        World::with(steps)
    }

    fn with(steps: Vec<crate::plan::PlannedStep>) -> World {
        let mut world = World(State::default());
        let start = Command::StartOperation { id: OP.into(), plan: plan("c", steps), generation: 0 };
        world.apply(start).unwrap();
        world
    }

    fn apply(&mut self, command: Command) -> Result<Reply, Rejection> {
        let index = self.0.applied + 1;
        let before = self.0.clone();
        let reply = self.0.apply(Position { index, term: 1 }, &envelope(index, command));
        if reply.is_err() {
            assert_eq!(State { applied: index, ..before }, self.0, "a refused command changed something");
        }
        reply
    }

    fn start(&mut self, step: &str, verb: Verb) -> u64 {
        let Ok(Reply::Started { attempt, .. }) = self.apply(start_step(OP, step, verb)) else {
            panic!("{step}")
        };
        attempt
    }

    fn end(&mut self, step: &str, attempt: u64, agent: Option<AgentIdentity>) -> Result<Reply, Rejection> {
        let (operation, step, outcome) = (OP.into(), step.into(), done());
        self.apply(Command::StepFinished { operation, step, attempt, outcome, agent })
    }

    fn rest(&mut self) {
        while let Some(StepToRun { id, verb }) = runnable(self.operation()).into_iter().next() {
            let attempt = self.start(&id, verb);
            self.end(&id, attempt, None).unwrap();
        }
    }

    fn seen(&mut self, host: &str, seen: AgentIdentity, remembers: bool) -> Result<Reply, Rejection> {
        let known = self.0.agents.get(host).cloned();
        self.apply(Command::AgentSeen { host: host.into(), known, seen, remembers })
    }

    fn operation(&self) -> &Operation {
        &self.0.operations[OP]
    }

    fn stop(&self) -> Option<&operation::Stop> {
        match &self.operation().status {
            Status::Stopped(stop) => Some(stop),
            _ => None,
        }
    }

    fn retry(&mut self) {
        self.apply(Command::Retry { operation: OP.into() }).unwrap();
    }
}

fn agent(journal: &str, incarnation: &str, generation: u64) -> AgentIdentity {
    AgentIdentity { journal: journal.into(), incarnation: incarnation.into(), generation }
}

#[test]
fn a_fresh_agent_and_a_restart_stop_nothing() {
    let mut world = World::new();
    world.seen("h", agent("j", "1", 1), false).unwrap();
    let attempt = world.start("a", Verb::Do);
    world.seen("h", agent("j", "2", 3), true).unwrap();
    world.end("a", attempt, Some(agent("j", "2", 4))).unwrap();
    assert_eq!(world.0.agents["h"], agent("j", "2", 4));
    assert_eq!(world.operation().status, Status::Running);
    let kinds: Vec<&str> = world.operation().events.iter().map(|event| event.kind.as_str()).collect();
    assert_eq!(kinds, ["operation-started", "started", "done"]);
}

#[test]
fn writes_of_an_earlier_start_are_accepted() {
    let mut world = World::new();
    world.seen("h", agent("j", "1", 1), false).unwrap();
    let attempt = world.start("a", Verb::Do);
    world.seen("h", agent("j", "2", 5), true).unwrap();
    world.end("a", attempt, Some(agent("j", "1", 9))).unwrap();
    assert_eq!(world.0.agents["h"], agent("j", "2", 5));
}

#[test]
fn stale_handshake_is_rejected() {
    let mut world = World::new();
    world.seen("h", agent("j", "1", 1), false).unwrap();
    let late =
        Command::AgentSeen { host: "h".into(), known: None, seen: agent("j", "0", 1), remembers: false };
    let refused = world.apply(late).unwrap_err();
    assert!(matches!(refused, Rejection::OtherAgentKnown { .. }), "{refused}");
}

#[test]
fn each_mismatch_is_reported_with_evidence_and_the_next_command() {
    for (seen, code, kind) in [
        (agent("k", "2", 1), Code::JournalReplaced, "journal-lost"),
        (agent("j", "2", 4), Code::JournalRolledBack, "agent-forked"),
        // The whole host, processes and all, went back in time.
        (agent("j", "1", 2), Code::JournalRolledBack, "agent-forked"),
    ] {
        let mut world = World::new();
        world.seen("h", agent("j", "1", 1), false).unwrap();
        // Nothing has started on g: no harm.
        world.seen("g", agent("j", "1", 1), false).unwrap();
        world.seen("g", agent("j", "9", 1), false).unwrap();
        let first = world.start("a", Verb::Do);
        world.end("a", first, Some(agent("j", "1", 3))).unwrap();
        let second = world.start("b", Verb::Do);
        world.seen("h", seen.clone(), false).unwrap();
        let stop = world.stop().unwrap().clone();
        assert!(stop.reason.is(code) && stop.reason.text().contains("\"h\""), "{}", stop.reason);
        let hint = stop.reason.diagnostic().hint;
        assert!(hint.contains("pgleap retry c-1") && hint.contains("pgleap cancel c-1"), "{hint}");
        assert_eq!(stop.evidence[0], "expected: journal j, start 1, record 3");
        assert!(stop.evidence[1].starts_with("found: journal"), "{:?}", stop.evidence);
        assert_eq!(world.operation().events.iter().last().unwrap().kind, kind);
        let late = world.end("b", second, None).unwrap_err();
        assert!(matches!(late, Rejection::StaleAttempt { .. }), "{late}");
        assert!(runnable(world.operation()).is_empty());
        // After a retry it continues with the agent as it is, and only what was not done is run.
        assert_eq!(world.0.agents["h"], seen);
        world.retry();
        world.rest();
        assert_eq!(world.operation().status, Status::Ready);
    }
}

/// Tries every sequence of six events on two copies of one agent that may diverge: restarts, writes that the
/// coordinators learn of, writes that they do not, and handshakes with the copy that currently responds. The
/// operation must stop exactly when that copy lacks the last point that the coordinators know.
#[test]
fn images_and_copies_in_every_order() {
    const EVENTS: u32 = 6;
    const TURNS: u32 = 6;
    let (mut stops, mut restarts) = (0, 0);
    for code in 0..EVENTS.pow(TURNS) {
        let mut world = World::new();
        let first = agent("j", "0", 1);
        world.seen("h", first.clone(), false).unwrap();
        world.start("a", Verb::Do);
        // Each copy is the list of its points. The second one is an image until it is started.
        let mut lives = [vec![first.clone()], vec![first]];
        let (mut answers, mut starts) = (0, 0);
        for turn in 0..TURNS {
            let mut write = |life: &mut Vec<AgentIdentity>, restart: bool| {
                let mut next = life.last().unwrap().clone();
                next.generation += 1;
                if restart {
                    starts += 1;
                    next.incarnation = starts.to_string();
                }
                life.push(next);
            };
            match code / EVENTS.pow(turn) % EVENTS {
                0 => write(&mut lives[answers], false),
                1 => write(&mut lives[answers], true),
                // An image is taken of the one that responds: a backup, or a clone of the host.
                2 => lives[1 - answers] = lives[answers].clone(),
                // The other one is started, and answers from now on: a restored image, or a second copy.
                3 => {
                    answers = 1 - answers;
                    write(&mut lives[answers], true);
                }
                // The other copy, which was never stopped, responds again.
                4 => answers = 1 - answers,
                _ => {
                    let seen = lives[answers].last().unwrap().clone();
                    let known = world.0.agents["h"].clone();
                    let remembers = lives[answers].contains(&known);
                    world.seen("h", seen.clone(), remembers).unwrap();
                    assert_eq!(world.stop().is_some(), !remembers, "{code}: {known:?} {seen:?}");
                    assert_eq!(world.0.agents["h"], seen);
                    if world.stop().is_some() {
                        stops += 1;
                        world.retry();
                        world.start("a", Verb::Do);
                    } else if known.incarnation != seen.incarnation {
                        restarts += 1;
                    }
                }
            }
        }
    }
    assert!(stops > 1000 && restarts > 1000, "{stops} {restarts}");
}

/// Everything that an operation can be doing when one of its agents turns out to be another one.
#[test]
fn mismatch_stops_in_every_state_and_retry_resumes() {
    type Prepare = fn(&mut World);
    let ready: Prepare = |world| world.rest();
    let cases: [(&str, Prepare); 5] = [
        ("running", |world| {
            world.start("o", Verb::Do);
        }),
        ("waiting", ready),
        ("cancelling", |world| {
            world.rest();
            world.apply(Command::Cancel { operation: OP.into() }).unwrap();
            world.start("b", Verb::Undo);
        }),
        ("finishing", |world| {
            world.rest();
            world
                .apply(Command::Finish {
                    operation: OP.into(),
                    takeover: Default::default(),
                    decommission: false,
                })
                .unwrap();
            world.start("b", Verb::Undo);
        }),
        ("stopped", |world| {
            world.rest();
            let (reason, evidence) = (samples::reason("the first reason"), Vec::new());
            world
                .apply(Command::Disturbed { operation: OP.into(), reason, evidence, failover: true })
                .unwrap();
        }),
    ];
    for (name, prepare) in cases {
        let mut world = World::with(movables());
        world.seen("h", agent("j", "1", 1), false).unwrap();
        prepare(&mut world);
        assert_eq!(world.operation().status_name(), name);
        world.seen("h", agent("j", "2", 1), false).unwrap();
        let stop = world.stop().unwrap_or_else(|| panic!("{name} did not stop")).clone();
        assert_eq!((stop.cancelling, stop.finishing), (name == "cancelling", name == "finishing"));
        match name {
            "stopped" => {
                assert_eq!(stop.reason.text(), "the first reason");
                assert!(stop.evidence[0].contains("older image"), "{:?}", stop.evidence);
            }
            _ => assert!(stop.reason.is(Code::JournalRolledBack), "{}", stop.reason),
        }
        assert_eq!(
            stop.reason.text().contains("pgleap cancel"),
            matches!(name, "running" | "waiting"),
            "{name}"
        );
        assert!(runnable(world.operation()).is_empty(), "{name}");
        world.retry();
        world.rest();
        let end = world.operation().status_name();
        let expected = match name {
            "cancelling" => "cancelled",
            "finishing" => "finished",
            _ => "waiting",
        };
        assert_eq!(end, expected, "{name}");
    }
}

fn movables() -> Vec<crate::plan::PlannedStep> {
    let steps = [("o", Some(Side::Old)), ("n", Some(Side::New)), ("b", None)];
    steps.map(|(id, side)| movable(step(id, "h", "x:1", &[]), side)).into()
}

#[test]
fn switchover_ends_as_decided_before_the_operation_stops() {
    let attempt = |world: &mut World| {
        let started = Command::SwitchoverStarted { operation: OP.into() };
        let Ok(Reply::Started { attempt, .. }) = world.apply(started) else { panic!() };
        attempt
    };
    let decide = |attempt| Command::Decide { operation: OP.into(), attempt, positions: Vec::new() };
    for stage in [Stage::Waiting, Stage::Trying, Stage::Undoing, Stage::Decided] {
        let mut world = World::with(movables());
        world.rest();
        world.seen("h", agent("j", "1", 1), false).unwrap();
        let begin = Command::BeginSwitchover { operation: OP.into(), to: Side::New, accepted: Vec::new() };
        world.apply(begin).unwrap();
        let number = if stage == Stage::Waiting { 0 } else { attempt(&mut world) };
        match stage {
            Stage::Undoing => {
                let failed = Command::SwitchoverFailed {
                    operation: OP.into(),
                    attempt: number,
                    reason: samples::reason("late"),
                    evidence: Vec::new(),
                    again: true,
                };
                world.apply(failed).unwrap();
            }
            Stage::Decided => {
                world.apply(decide(number)).unwrap();
            }
            Stage::Waiting | Stage::Trying => {}
        }
        world.seen("h", agent("j", "2", 1), false).unwrap();
        if stage != Stage::Waiting {
            assert_eq!(world.operation().status, Status::Switching, "clients wait");
        }
        assert!(world.apply(decide(number)).is_err(), "{stage:?}: decided after the doubt");
        match stage {
            Stage::Waiting => {}
            Stage::Trying | Stage::Undoing => {
                let undone =
                    Command::SwitchoverUndone { operation: OP.into(), attempt: number, waited_us: None };
                world.apply(undone).unwrap();
            }
            Stage::Decided => {
                let (timings, pause_us) = (Vec::new(), None);
                let done =
                    Command::SwitchoverDone { operation: OP.into(), attempt: number, pause_us, timings };
                world.apply(done).unwrap();
            }
        }
        let stop = world.stop().unwrap_or_else(|| panic!("{stage:?} did not stop"));
        assert!(stop.reason.is(Code::JournalRolledBack), "{}", stop.reason);
        let writer = if stage == Stage::Decided { Side::New } else { Side::Old };
        assert_eq!(world.operation().traffic.writer, writer);
        assert_eq!(world.operation().doubted, None);
        world.retry();
        assert_eq!(world.operation().status, Status::Ready);
    }
}

#[test]
fn ended_operation_is_not_affected() {
    let mut world = World::new();
    world.seen("h", agent("j", "1", 1), false).unwrap();
    world.rest();
    world.apply(Command::Cancel { operation: OP.into() }).unwrap();
    world.rest();
    assert_eq!(world.operation().status, Status::Cancelled);
    let before: Arc<Operation> = world.0.operations[OP].clone();
    world.seen("h", agent("j", "2", 1), false).unwrap();
    assert_eq!(*before, *world.0.operations[OP]);
}
