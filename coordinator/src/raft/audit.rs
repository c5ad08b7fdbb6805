//! Authorizes requests, and writes refusals to the audit log before they are returned.
//!
//! The state itself records commands (`state::audit`). This module records requests that never become
//! commands: the role was wrong, the request was invalid, or the cluster was not ready. Only the leader writes
//! these entries, and followers redirect callers to it before they check a request. For the few requests that
//! any member serves, a follower's refusal is only a warning in its own log.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgleap_common::tls::{Peer, Role};
use pgleap_proto::bounds;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use super::{LEADER_KEY, Raft};
use pgleap_core::state::audit::{self, Note};
use pgleap_core::state::{Command, Rejection};

/// The roles that may change things.
pub const CHANGE: &[Role] = &[Role::Operator];
/// The roles that may read.
pub const READ: &[Role] = &[Role::Operator, Role::Viewer];

/// After the first refusal of one user and command, further ones are only counted for this time.
const AGGREGATION_WINDOW: Duration = Duration::from_secs(50);
/// How often the counted refusals are checked.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// How many pairs of user and command are counted separately. Further ones are counted together.
const MAX_COUNTERS: usize = 256;
/// How long a refusal waits for its audit entry to be committed. After that it is returned anyway.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The name of a caller whose certificate has no role.
const UNKNOWN_CALLER: &str = "a certificate without a role";

/// A request that the audit log can describe.
pub trait Audited {
    /// The audit entry's verb, subject and details, as if the request were accepted.
    fn note(&self) -> Note;

    /// The request's id. Empty: it has none.
    fn request_id(&self) -> &str {
        ""
    }
}

/// Checks callers and records refusals. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Auditor {
    raft: Raft,
    counted: Arc<Mutex<HashMap<Refused, Counted>>>,
}

/// The user and the command.
type Refused = (String, String);

/// Refusals of one user and command since the last audit entry.
#[derive(Debug)]
struct Counted {
    since: Instant,
    latest: Note,
    more: u64,
}

/// An authorized request.
#[derive(Debug)]
pub struct Authorized {
    /// The caller.
    pub peer: Peer,
    auditor: Auditor,
    note: Note,
    request_id: String,
}

impl Auditor {
    /// An auditor that writes into this log.
    pub fn new(raft: Raft) -> Auditor {
        Auditor { raft, counted: Arc::default() }
    }

    /// Accepts a request, or refuses it because of the caller's role. `what` completes "may not". Refusals
    /// are recorded.
    ///
    /// # Errors
    /// `permission_denied` or `unauthenticated`, or `invalid_argument` if a text in the request is too long.
    pub async fn admit<T: Audited>(
        &self,
        request: Request<T>,
        roles: &[Role],
        what: &str,
    ) -> Result<(Authorized, T), Status> {
        let note = request.get_ref().note();
        let peer = self.require(&request, roles, what, note.clone()).await?;
        let request = request.into_inner();
        let request_id = request.request_id().to_owned();
        if let Err(status) = within_bounds(&note, &request_id) {
            self.refused(&peer.to_string(), "", note.refused(status.message())).await;
            return Err(status);
        }
        Ok((Authorized { peer, auditor: self.clone(), note, request_id }, request))
    }

    /// The same for a request that is not [`Audited`] itself.
    ///
    /// # Errors
    /// As [`Auditor::admit`].
    pub async fn require<T>(
        &self,
        request: &Request<T>,
        roles: &[Role],
        what: &str,
        note: Note,
    ) -> Result<Peer, Status> {
        let peer = Peer::of(request);
        let by = peer.as_ref().map_or_else(|_| UNKNOWN_CALLER.to_owned(), Peer::to_string);
        match peer.and_then(|peer| peer.require(roles, what)) {
            Ok(peer) => Ok(peer),
            Err(status) => {
                let from = request.remote_addr().map(|address| format!("from {}", address.ip()));
                let detail = [note.detail.clone(), from.unwrap_or_default()];
                let detail =
                    detail.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ");
                self.refused(&by, "", Note { detail, ..note }.refused(status.message())).await;
                Err(status)
            }
        }
    }

    /// Records an action that is not a command of the log.
    ///
    /// # Errors
    /// The entry could not be written, so the caller must not perform the action.
    pub async fn done(&self, request: &Authorized) -> Result<(), Status> {
        let command = Command::Audit { note: request.note.clone() };
        let request_id = (!request.request_id.is_empty()).then(|| request.request_id.clone());
        self.raft.propose(&request.peer.to_string(), request_id, command).await?;
        Ok(())
    }

    /// Records a refusal. The first one of a user and command gets its entry now; those that follow soon are
    /// counted and recorded later.
    async fn refused(&self, by: &str, request_id: &str, note: Note) {
        let mut note = note.shortened();
        if note.cluster.is_empty()
            && let Some(operation) = self.raft.latest().state.find(&note.subject)
        {
            note.cluster = operation.plan.cluster.clone();
        }
        let Some(by) = self.first(by, &note) else { return };
        self.write(&by, request_id, note).await;
    }

    /// The name for the audit entry. None: the refusal was only counted.
    fn first(&self, by: &str, note: &Note) -> Option<String> {
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        let mut key = (by.to_owned(), note.verb.clone());
        if !counted.contains_key(&key) && counted.len() >= MAX_COUNTERS {
            key = ("others".to_owned(), "several".to_owned());
        }
        if let Some(known) = counted.get_mut(&key) {
            known.more += 1;
            known.latest = note.clone();
            return None;
        }
        let by = key.0.clone();
        counted.insert(key, Counted { since: Instant::now(), latest: note.clone(), more: 0 });
        Some(by)
    }

    async fn write(&self, by: &str, request_id: &str, note: Note) {
        let Note { verb, subject, detail, refused, count, .. } = &note;
        tracing::warn!(
            by,
            verb,
            subject,
            detail,
            count,
            why = refused.as_deref().unwrap_or_default(),
            "refused"
        );
        if self.raft.latest().leading.is_none() {
            return;
        }
        // Leave the request's id out of the envelope: the request may come again and be accepted.
        let mut note = note;
        if !request_id.is_empty() {
            note.detail = format!("{} (request {request_id})", note.detail).trim_start().to_owned();
        }
        let noted = timeout(COMMIT_TIMEOUT, self.raft.propose(by, None, Command::Audit { note })).await;
        match noted {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(by, %error, "could not write the refusal to the audit log"),
            Err(_) => {
                tracing::warn!(by, "timed out waiting for the refusal's audit entry to be committed")
            }
        }
    }

    /// Writes entries for counted refusals, until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut ticks = interval(FLUSH_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            self.flush(AGGREGATION_WINDOW).await;
        }
        self.flush(Duration::ZERO).await;
    }

    /// Writes entries for refusals that have been counted for at least `age`.
    async fn flush(&self, age: Duration) {
        let due: Vec<_> = {
            let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
            counted.extract_if(|_, counted| counted.since.elapsed() >= age).collect()
        };
        for ((by, _), Counted { latest, more, .. }) in due {
            if more > 0 {
                self.write(&by, "", Note { count: more, ..latest }).await;
            }
        }
    }
}

/// Refuses a request with a name or id that is longer than any real one.
fn within_bounds(note: &Note, request_id: &str) -> Result<(), Status> {
    let parts = [
        ("the request id", request_id, bounds::MAX_REQUEST_ID_BYTES),
        ("the name in the request", &note.subject, bounds::MAX_NAME_BYTES),
        ("the request", &note.detail, bounds::MAX_VALUE_BYTES),
    ];
    match parts.into_iter().find(|(_, text, max)| text.len() > *max) {
        None => Ok(()),
        Some((what, text, max)) => Err(Status::invalid_argument(format!(
            "{what} has {} bytes, but the maximum is {max}; nothing was changed",
            text.len()
        ))),
    }
}

/// Shortens the message so that it fits into the headers that a client accepts.
fn shortened(status: Status) -> Status {
    if status.message().len() <= bounds::MAX_REFUSAL_BYTES {
        return status;
    }
    let text = audit::shortened(status.message().to_owned(), bounds::MAX_REFUSAL_BYTES);
    let details = status.details().to_vec().into();
    Status::with_details_and_metadata(status.code(), text, details, status.metadata().clone())
}

impl Authorized {
    /// Turns the result into the response. Records a refusal unless the log has done so, or the client only
    /// has to retry, perhaps on another member.
    pub async fn answer<T>(self, result: Result<T, Status>) -> Result<Response<T>, Status> {
        use std::error::Error as _;
        let status = match result {
            Ok(reply) => return Ok(Response::new(reply)),
            Err(status) => shortened(status),
        };
        let again = matches!(status.code(), Code::Unavailable | Code::Aborted | Code::Cancelled)
            || status.metadata().contains_key(LEADER_KEY);
        let noted = status.source().is_some_and(|source| source.is::<Rejection>());
        if !again && !noted {
            let Authorized { peer, auditor, note, request_id } = self;
            auditor.refused(&peer.to_string(), &request_id, note.refused(status.message())).await;
        }
        Err(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::open_raft;

    #[tokio::test]
    async fn repeated_refusals_are_counted_in_few_entries() {
        let dir = tempfile::tempdir().unwrap();
        let (raft, _thread) = open_raft(&dir.path().join("data"));
        let auditor = Auditor::new(raft.clone());
        let before = raft.read().await.unwrap().state.applied;
        for n in 0..1000 {
            let note = Note::new("cancel", "", &format!("op-{n}"), "").refused("no such operation");
            auditor.refused("operator alice", "", note).await;
        }
        let note = Note::new("retry", "", "op", "").refused("no such operation");
        auditor.refused("operator alice", "", note).await;
        auditor.flush(Duration::ZERO).await;
        let state = raft.read().await.unwrap().state;
        let entries: Vec<(String, u64)> =
            state.audit.entries().map(|entry| (entry.note.verb.clone(), entry.note.count)).collect();
        assert_eq!(entries, [("cancel".to_owned(), 1000), ("retry".to_owned(), 1)]);
        assert_eq!(state.applied - before, 3);
    }

    #[tokio::test]
    async fn many_names_are_counted_together() {
        let dir = tempfile::tempdir().unwrap();
        let (raft, _thread) = open_raft(&dir.path().join("data"));
        let auditor = Auditor::new(raft.clone());
        for n in 0..MAX_COUNTERS + 50 {
            assert_eq!(
                auditor.first(&format!("viewer v{n}"), &Note::new("cancel", "", "x", "")).is_some(),
                n <= MAX_COUNTERS
            );
        }
        assert_eq!(auditor.counted.lock().unwrap().len(), MAX_COUNTERS + 1);
    }
}
