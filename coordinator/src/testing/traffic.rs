//! The script for switchover calls. It records the order of calls and tokens, and injects failures.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use pgleap_proto::Diagnostic;
use pgleap_proto::traffic::*;
use tokio::sync::watch;
use tonic::Status;

use super::agent::FakeAgent;
use super::service::{SwitchoverCall, stale_token};

/// Numbers the calls to all agents of a process in their order.
static CLOCK: AtomicU64 = AtomicU64::new(0);

/// What the next call of a kind does.
#[derive(Debug, Clone)]
pub enum Answer {
    /// Fails with the first line as the message and the other lines as evidence.
    Fail(&'static str),
    /// Behaves as if the agent were unreachable.
    Away,
    /// Reports that these backends block a pause.
    Blocked(Vec<i32>),
    /// Succeeds and returns a note.
    Notes(&'static str),
    /// Replies when the sender sends true or is dropped.
    Hold(watch::Receiver<bool>),
}

/// One call that an agent received.
#[derive(Debug, Clone, PartialEq)]
pub struct Moved {
    pub at: u64,
    pub host: String,
    pub call: &'static str,
    /// The pooler, balancer or side concerned.
    pub what: String,
    pub token: (u64, u64),
}

#[derive(Debug, Default)]
pub(super) struct TrafficScript {
    calls: Mutex<Vec<Moved>>,
    script: Mutex<HashMap<&'static str, VecDeque<Answer>>>,
    newest_tokens: Mutex<BTreeMap<String, (u64, u64)>>,
    no_read_servers: Mutex<bool>,
    observed: Mutex<ObserveReply>,
}

impl FakeAgent {
    /// Adds the responses to the next calls of this kind.
    pub fn answer(&self, call: &'static str, answers: impl IntoIterator<Item = Answer>) {
        self.traffic().script.lock().unwrap().entry(call).or_default().extend(answers);
    }

    /// The switchover calls received.
    pub fn moved(&self) -> Vec<Moved> {
        self.traffic().calls.lock().unwrap().clone()
    }

    /// Pretends that a coordinator of a later term has called before.
    pub fn remember_traffic_token(&self, operation: &str, token: (u64, u64)) {
        self.traffic().newest_tokens.lock().unwrap().insert(operation.to_owned(), token);
    }

    /// Makes every server of this host report that it is in recovery.
    pub fn demote(&self) {
        self.traffic().observed.lock().unwrap().in_recovery = true;
    }

    /// Makes every server of this host report that it is a primary.
    pub fn promote(&self) {
        self.traffic().observed.lock().unwrap().in_recovery = false;
    }

    /// Makes every server of this host report that it accepts clients.
    pub fn let_in(&self) {
        self.traffic().observed.lock().unwrap().open = true;
    }

    /// Makes every server of this host report that it is fenced.
    pub fn keep_out(&self) {
        self.traffic().observed.lock().unwrap().fenced = true;
    }

    /// Sets the write owner that this agent reports.
    pub fn sees_writer(&self, side: i32) {
        self.traffic().observed.lock().unwrap().writer = side;
    }

    /// Sets the WAL that the operation's slots retain on every server of this host.
    pub fn keeps(&self, wal: KeptWal) {
        self.traffic().observed.lock().unwrap().wal = Some(wal);
    }

    /// Sets the apply state of every server of this host.
    pub fn applies(&self, state: ApplyState) {
        self.traffic().observed.lock().unwrap().apply = vec![state];
    }

    /// Sets the result of the latest validation on this host.
    pub fn validated(&self, result: Comparison) {
        self.traffic().observed.lock().unwrap().comparisons = vec![result];
    }

    /// Leaves this host's balancer without a usable server of the new cluster.
    pub fn keep_reads(&self) {
        *self.traffic().no_read_servers.lock().unwrap() = true;
    }
}

impl TrafficScript {
    /// A standby streams from its primary, and a primary has that standby.
    pub(super) fn neighbors(&self) -> Neighbors {
        let name = "standby".to_owned();
        if self.observed.lock().unwrap().in_recovery {
            Neighbors { receiver_name: name, ..Neighbors::default() }
        } else {
            let receiver = WalReceiver { application: name, ..WalReceiver::default() };
            Neighbors { receivers: vec![receiver], ..Neighbors::default() }
        }
    }

    pub(super) fn observe(&self, healthy: ObserveReply) -> ObserveReply {
        let ObserveReply { in_recovery, open, fenced, writer, wal, apply, comparisons, .. } =
            self.observed.lock().unwrap().clone();
        ObserveReply { in_recovery, open, fenced, writer, wal, apply, comparisons, ..healthy }
    }

    pub(super) async fn handle(
        &self,
        host: &str,
        token: FencingToken,
        call: &mut SwitchoverCall,
    ) -> Result<(), Status> {
        let FencingToken { operation, term, attempt } = token;
        let (token, method) = ((term, attempt), call.method());
        {
            let mut newest = self.newest_tokens.lock().unwrap();
            let newest = newest.entry(operation).or_default();
            if token < *newest {
                return Err(stale_token("the fencing token is stale"));
            }
            *newest = token;
        }
        let at = CLOCK.fetch_add(1, Ordering::SeqCst);
        self.calls.lock().unwrap().push(Moved {
            at,
            host: host.into(),
            call: method,
            what: subject(call),
            token,
        });
        let answer = if method == "route_reads" && *self.no_read_servers.lock().unwrap() {
            Some(Answer::Notes("no server is up"))
        } else {
            self.script.lock().unwrap().get_mut(method).and_then(VecDeque::pop_front)
        };
        match answer {
            Some(Answer::Fail(text)) => {
                let error = Diagnostic::unspecified(text.lines().next().unwrap_or_default());
                let status = error.into_status(tonic::Code::FailedPrecondition);
                return Err(Status::with_details(status.code(), text, status.details().to_vec().into()));
            }
            Some(Answer::Away) => return Err(Status::unavailable("connection refused")),
            Some(Answer::Hold(mut go)) => {
                let _ = go.wait_for(|go| *go).await;
                fill_reply(call, None);
            }
            other => fill_reply(call, other),
        }
        Ok(())
    }
}

/// The arguments of a call that tests assert.
fn subject(call: &SwitchoverCall) -> String {
    use SwitchoverCall as C;
    let side = |side: i32| Side::try_from(side).unwrap().as_str_name().to_lowercase();
    match call {
        C::ArmPooler(r, _) => r.pooler.as_ref().unwrap().name.clone(),
        C::CloseIdle(r, _) => r.pooler.clone(),
        C::WarmUp(r, _) => r.target.to_string(),
        C::InUse(r, _) => r.pooler.clone(),
        C::TerminateIdle(r, _) => format!("{:?}", Vec::from_iter(r.poolers.iter().flat_map(|it| &it.pids))),
        C::Pause(r, _) => r.pooler.clone(),
        C::Resume(r, _) => format!("{} to {}", r.pooler, side(r.to)),
        C::ArmSource(r, _) => side(r.side),
        C::ArmTarget(r, _) => format!("{} with {}", side(r.side), r.sequences.len()),
        C::Settle(r, _) => format!("{} at {}", r.mark, r.lsn),
        C::Seal(r, _) => r.lsn.to_string(),
        C::Lead(r, _) => side(r.side),
        C::Follow(r, _) => format!("{} from {}", side(r.side), r.positions[0].lsn),
        C::Abort(r, _) => {
            format!("{} for {}{}", side(r.side), side(r.writer), if r.unopened { ", unopened" } else { "" })
        }
        C::Blockers(r, _) => format!("{:?}", r.pids),
        C::RouteReads(r, _) => r.percent.to_string(),
        _ => String::new(),
    }
}

fn fill_reply(call: &mut SwitchoverCall, answer: Option<Answer>) {
    use SwitchoverCall as C;
    let notes = if let Some(Answer::Notes(note)) = answer { vec![note.to_owned()] } else { Vec::new() };
    match (call, answer) {
        (C::ArmPooler(_, reply), _) => reply.notes = notes,
        (C::ArmTarget(_, reply), _) => reply.notes = notes,
        (C::ArmSource(_, reply), _) => {
            reply.notes = notes;
            reply.sequences = vec![SequenceState { name: "s".into(), ..SequenceState::default() }];
        }
        (C::InUse(_, reply), Some(Answer::Blocked(pids))) => reply.pids = pids,
        (C::TerminateIdle(_, reply), _) => reply.terminated = 500,
        (C::Pause(_, reply), Some(Answer::Blocked(blocking_pids))) => {
            *reply = PauseReply { blocking_pids, reason: "in use".into(), ..PauseReply::default() };
        }
        (C::Fence(_, reply), _) => {
            (reply.lsn, reply.mark) = (500, 42);
            reply.timings = vec![Timing { name: "clients".into(), us: 3 }];
        }
        (C::Settle(_, reply), _) => {
            reply.positions = vec![SlotAt { database: "app".into(), slot: "slot".into(), lsn: 900 }];
        }
        (C::Blockers(request, reply), _) => reply.blockers.extend(request.pids.iter().map(|pid| Blocker {
            pid: *pid,
            database: "app".into(),
            user: "u".into(),
            age_ms: 60_000,
            query: "SELECT pg_sleep(60)".into(),
            ..Blocker::default()
        })),
        (C::RouteReads(_, reply), Some(Answer::Notes(reason))) => {
            *reply = RouteReadsReply { reason: reason.into(), ..RouteReadsReply::default() };
        }
        _ => {}
    }
}
