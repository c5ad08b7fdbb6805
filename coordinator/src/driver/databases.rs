//! Notices new, renamed and dropped databases, and has the agents do what the state of a pending database requires.

use std::collections::BTreeMap;
use std::time::Duration;

use pgleap_core::plan::{OnHost, Phase, Side};
use pgleap_core::state::databases::{Change, Pending, candidates, observed_change};
use pgleap_core::state::{Command, Operation, Status as Lifecycle};
use pgleap_proto::agent::{DatabaseAction as Action, DatabaseRequest, ListDatabasesRequest, ListedDatabase};
use pgleap_proto::node::Node;
use pgleap_proto::states::DatabaseState as State;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::FencingToken;
use pgleap_proto::{Code, Diagnostic};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::agents::{Agents, DatabaseCalls};
use super::backoff::Backoff;
use super::errors::with_evidence;
use super::offers;
use super::task::TaskContext;
use crate::explain::no_response;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// For the calls that change nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a new database is copied, in which a script can still rename or drop it. It doubles with each
/// attempt, up to the second value.
const COPY_DELAY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(15));
/// A copy is given up after this many errors, which outlast the restart of a server.
const MAX_COPY_FAILURES: u32 = 5;

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Publisher,
    Subscriber,
}

/// The calls for a state, and the state that follows them.
fn calls(pending: &Pending) -> Option<(&'static [(Role, Action)], State)> {
    use Action::{Copy, Create, Enable, Monitor, Remove, Suspend};
    use Role::{Publisher as P, Subscriber as S};
    Some(match pending.state {
        State::Creating => (&[(S, Remove), (P, Remove), (P, Create), (S, Create)], State::Copying),
        State::Copying => (&[(S, Enable), (S, Copy), (S, Monitor), (P, Monitor)], State::Replicated),
        State::Suspending => (&[(S, Suspend), (P, Suspend)], State::Suspended),
        State::Resuming => (&[(S, Enable), (S, Monitor), (P, Monitor)], State::Replicated),
        State::Removing => (
            &[(S, Remove), (P, Remove)],
            if pending.error.as_ref().is_some_and(|error| !error.is(Code::OnlyCopy)) {
                State::Failed
            } else {
                State::Excluded
            },
        ),
        State::Replicated | State::Suspended | State::Failed | State::Excluded => return None,
    })
}

/// Otherwise the subscriber may not exist yet, and only the publisher's slot is removed.
pub(super) fn has_subscriber(operation: &Operation) -> bool {
    matches!(operation.status, Lifecycle::Ready | Lifecycle::Switching)
}

/// Proposes the changes that the write owner's databases call for.
pub(super) async fn watch(context: TaskContext) {
    let mut due: BTreeMap<u32, (Instant, Duration)> = BTreeMap::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(known) = context.known() else { return };
        // The status reports an unreachable primary, and a switchover the databases that are not replicated.
        let Ok(found) = context.agents.list_databases(&known).await else {
            sleep(RETRY_DELAY.1).await;
            continue;
        };
        if let Some(change) = observed_change(&known, &found, context.raft.now()) {
            propose(&context, &known, change).await;
            continue;
        }
        due.retain(|oid, _| found.iter().any(|database| database.oid == *oid));
        for mut change in candidates(&known, &found) {
            let (since, delay) = due.entry(change.after.oid).or_insert((Instant::now(), COPY_DELAY.0));
            if since.elapsed() < *delay {
                continue;
            }
            (*since, *delay) = (Instant::now(), (*delay * 2).min(COPY_DELAY.1));
            if let Err(error) = context.agents.check_database(&known, &change.after, true).await {
                (change.after.state, change.after.error) = (State::Failed, Some(error));
            }
            if change.before.as_ref() != Some(&change.after) {
                propose(&context, &known, change).await;
                break;
            }
        }
    }
}

/// Takes one database to its next state. The driver aborts this if its state or name changes.
pub(super) async fn advance(context: TaskContext, slot: String) {
    let read =
        || context.known().and_then(|known| Some((known.traffic.databases.get(&slot)?.clone(), known)));
    let Some((first, known)) = read() else { return };
    let Some((calls, next)) = calls(&first) else { return };
    // This issues a fencing token of this term.
    if !propose(&context, &known, first.to(first.state, first.error.clone())).await {
        return;
    }
    let (mut backoff, mut failures) = (Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1), 0);
    let current = || read().filter(|(pending, _)| pending.state == first.state && context.leads());
    while let Some((pending, known)) = current() {
        let run = async {
            for offered in offers::of_traffic(&known).iter().filter(|_| has_subscriber(&known)) {
                context.handshake().offer(&known.id, offered).await.map_err(Status::unavailable)?;
            }
            let (mut lsn, mut outcome) = (0, Ok(()));
            for call in calls.iter().filter(|(role, _)| *role == Role::Publisher || has_subscriber(&known)) {
                // Changes of other databases issue newer tokens.
                let (_, known) = current().ok_or_else(|| Status::aborted(""))?;
                let (at, request) = request(&known, &pending, *call)?;
                let reply =
                    context.agents.of(&at).await?.change_database(DatabaseRequest { lsn, ..request }).await;
                if let Err(status) = &reply {
                    context.handshake().again(&at.host, &at.agent, status).await;
                }
                match reply {
                    // The subscriber keeps its copy, but nothing reads the publisher's slots any more.
                    Err(status)
                        if pending.state == State::Removing && failure(&status).is(Code::OnlyCopy) =>
                    {
                        outcome = Err(status)
                    }
                    reply => lsn = reply?.into_inner().lsn,
                }
            }
            outcome
        };
        let change = match run.await {
            Ok(()) if !has_subscriber(&known) => std::future::pending().await,
            Ok(()) => pending.to(next, first.error.clone().filter(|_| next == State::Failed)),
            Err(status) if status.code() == tonic::Code::Aborted => {
                pending.to(pending.state, pending.error.clone())
            }
            Err(status) => {
                failures += u32::from(status.code() == tonic::Code::FailedPrecondition);
                let is_final = gives_up(pending.state, failures, &status);
                pending.to(if is_final { State::Removing } else { pending.state }, Some(failure(&status)))
            }
        };
        if change.after != pending {
            propose(&context, &known, change).await;
        }
        backoff.wait().await;
    }
}

/// A schema that cannot be restored fails in the same way every time, unlike a timeout or a terminated session.
fn gives_up(state: State, failures: u32, status: &Status) -> bool {
    let is_interrupted = Diagnostic::from_status(status).is_some_and(|error| {
        matches!(error.code(), Some(Code::PeerAgentUnreachable | Code::AgentTooOld))
            || error.sqlstate.starts_with("57")
    });
    match state {
        State::Creating if status.code() == tonic::Code::FailedPrecondition && !is_interrupted => true,
        State::Creating | State::Copying => failures >= MAX_COPY_FAILURES,
        _ => false,
    }
}

/// The log refuses a change if the state has moved on. The caller then reads it again.
async fn propose(context: &TaskContext, known: &Operation, change: Change) -> bool {
    context.propose(Command::change_database(known, change), RETRY_DELAY).await.is_ok()
}

fn failure(status: &Status) -> Diagnostic {
    let (error, evidence) = with_evidence(status);
    let code = if error.is(Code::OnlyCopy) { Code::OnlyCopy } else { Code::DatabaseNotChanged };
    error.with_code(code).with_detail(evidence.into_iter().take(3).collect::<Vec<_>>().join("; "))
}

fn request(
    known: &Operation,
    pending: &Pending,
    (role, action): (Role, Action),
) -> Result<(OnHost<Node>, DatabaseRequest), Status> {
    let (writer, token) = (known.traffic.writer, known.traffic.token);
    let side = if role == Role::Publisher { writer } else { writer.other() };
    let mut request = DatabaseRequest {
        token: Some(FencingToken { operation: known.id.clone(), term: token.term, attempt: token.attempt }),
        action: action.into(),
        cluster: known.plan.traffic_topology().map(|topology| topology.cluster),
        side: side.message(),
        writer: writer.message(),
        database: Some(pending.database.clone()),
        oid: pending.oid,
        is_clone: known.traffic.count == 0,
        epoch: pgleap_core::deletions::epoch(known),
        ..DatabaseRequest::default()
    };
    for step in &known.plan.steps {
        match &step.action.kind {
            Some(Kind::CreateMarker(create)) => request.manual_resync |= create.manual_resync,
            Some(Kind::CreateSlots(create)) => {
                (request.slot_timeout_ms, request.guard) =
                    (create.timeout_ms, known.plan.guard_of(&step.action));
            }
            Some(Kind::Subscribe(subscribe)) if (step.phase == Phase::Route) == (side == Side::Old) => {
                request.upstream.clone_from(&subscribe.publisher);
            }
            _ => {}
        }
    }
    Ok((primary(known, side)?, request))
}

fn primary(known: &Operation, side: Side) -> Result<OnHost<Node>, Status> {
    let topology =
        known.plan.traffic_topology().ok_or_else(|| Status::internal("the plan has no primaries"))?;
    Ok(topology.leader(side).clone())
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Diagnostic> {
    let late = |_| Err(Status::unavailable(no_response(READ_TIMEOUT)));
    timeout(READ_TIMEOUT, call).await.unwrap_or_else(late).map_err(|status| failure(&status))
}

impl Agents {
    async fn of(&self, at: &OnHost<Node>) -> Result<DatabaseCalls, Status> {
        self.databases(&at.host, &at.agent).await.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// The databases of the write owner.
    pub(crate) async fn list_databases(&self, known: &Operation) -> Result<Vec<ListedDatabase>, Diagnostic> {
        in_time(async {
            let at = primary(known, known.traffic.writer)?;
            let reply =
                self.of(&at).await?.list_databases(ListDatabasesRequest { node: Some(at.what) }).await?;
            Ok(reply.into_inner().databases)
        })
        .await
    }

    /// Tests that both primaries can replicate one more database.
    pub(crate) async fn check_database(
        &self,
        known: &Operation,
        pending: &Pending,
        is_automatic: bool,
    ) -> Result<(), Diagnostic> {
        in_time(async {
            for role in [Role::Publisher, Role::Subscriber] {
                let (at, request) = request(known, pending, (role, Action::Check))?;
                self.of(&at).await?.change_database(DatabaseRequest { is_automatic, ..request }).await?;
            }
            Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_schema_copy_is_retried() {
        let [timeout, rejected] = [Code::PeerAgentUnreachable, Code::DatabaseNotChanged]
            .map(|code| Diagnostic::new(code, "failed").into_status(tonic::Code::FailedPrecondition));
        assert!(!gives_up(State::Creating, 1, &timeout));
        assert!(gives_up(State::Creating, MAX_COPY_FAILURES, &timeout));
        assert!(gives_up(State::Creating, 1, &rejected));
        assert!(!gives_up(State::Removing, MAX_COPY_FAILURES, &rejected));
    }
}
