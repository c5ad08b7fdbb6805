//! The replicated log: this member, its thread, its streams to other members, and the handle by which the
//! rest of the coordinator proposes and reads.
//!
//! One ordinary thread owns the member and its file, because every step of Raft ends in an fsync. That thread
//! may block; no asynchronous task ever waits for the disk. Tasks send inputs to the thread over a bounded
//! channel and read the latest [`View`] from a watch channel. The thread ticks every 50 milliseconds.

pub mod audit;
mod data_dir;
mod deliver;
mod engine;
mod error;
mod group;
mod join;
mod membership;
mod migrate;
mod node;
mod peers;
mod store;
mod transport;
mod wire;

#[cfg(test)]
mod group_tests;
#[cfg(test)]
pub(crate) mod simulated;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::raft::{Group, MemberStatus};
use raft::eraftpb::Message;
use tokio::sync::{oneshot, watch};

pub use data_dir::FILE_NAME;
pub use deliver::RaftService;
pub use error::{LEADER_KEY, LOST_DISK, Leader, MembershipError, ProposeError, RaftError};
pub use group::MembershipChange;
use group::{Origin, UnlistedMember};
pub use join::join;
pub use peers::Peers;
pub use transport::{Alone, Transport, Undelivered};

use crate::clock::Clock;
use engine::{Engine, Inbox};
use node::{Answer, BarrierSender, ELECTION_TICKS, Node};
use pgleap_core::state::{COMMAND_VERSION, Command, Envelope, Reply, State};

const TICK: Duration = Duration::from_millis(50);
/// How many inputs may wait. Further ones are refused as busy.
const QUEUE_CAPACITY: usize = 1024;
/// After this many entries a snapshot replaces the log.
const COMPACT_AFTER: usize = 1000;

/// Number, address and settings of this member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its Raft id. Ids begin at 1.
    pub id: u64,
    /// The address at which others reach it, host:port. Empty: it will never have other members.
    pub address: String,
    /// Ids of the first configuration, including its own. Used only if the data directory is new. Empty: the
    /// member waits until a group accepts it.
    pub voters: Vec<u64>,
    /// After this many entries a snapshot replaces the log.
    pub compact_after: usize,
    /// How many ticks without a message from the leader before the member calls an election. It draws a new
    /// number from this range each time.
    pub election: Range<usize>,
}

impl Member {
    /// The only member of its group: the default.
    pub fn alone(id: u64) -> Member {
        Member::first(id, "")
    }

    /// The first member of a group, reached by others at `address`.
    pub fn first(id: u64, address: &str) -> Member {
        Member {
            id,
            address: address.to_owned(),
            voters: vec![id],
            compact_after: COMPACT_AFTER,
            election: ELECTION_TICKS..2 * ELECTION_TICKS,
        }
    }

    /// A member that will join an existing group.
    pub fn joining(id: u64, address: &str) -> Member {
        Member { voters: vec![], ..Member::first(id, address) }
    }
}

/// What the member knows, as of one entry of the log.
#[derive(Debug, Clone)]
pub struct View {
    /// The state after `state.applied`.
    pub state: Arc<State>,
    /// The members, as of the same entry. Its id is empty while this member has not joined a group.
    pub group: Arc<Group>,
    /// This member.
    pub member: u64,
    /// The member that leads. None: this member does not know.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// The term in which this member leads, once it has applied every older entry. Only then may it decide.
    /// None: it does not lead.
    pub leading: Option<u64>,
    /// While this member leads: the first entry of its term, which holds no command.
    pub term_began: u64,
}

impl View {
    /// Why this member must not decide now. None: it leads.
    pub fn not_leading(&self) -> Option<ProposeError> {
        if self.leading.is_some() {
            return None;
        }
        let other = self.leader.filter(|leader| *leader != self.member);
        Some(ProposeError::NotLeader(other.map(|member| Leader { member, address: self.address_of(member) })))
    }

    /// A member's address. Empty: it is not known.
    pub fn address_of(&self, member: u64) -> String {
        group::find(&self.group, member).map(|member| member.address.clone()).unwrap_or_default()
    }
}

enum Input {
    Propose(Box<Envelope>, Answer),
    Barrier(BarrierSender),
    Step(Box<Message>),
    Change { change: MembershipChange, origin: Box<Origin>, answer: Answer },
    Transfer(u64, BarrierSender),
    Introduce(Group),
    AddUnlisted(UnlistedMember),
    Statuses(oneshot::Sender<Vec<MemberStatus>>),
    Unreachable { member: u64, why: String },
    SnapshotEnded { member: u64, arrived: bool },
    Removed,
    Stop,
}

/// Where a transport reports which messages did not arrive.
#[derive(Debug, Clone)]
pub struct Reports(Inbox);

impl Reports {
    #[cfg(test)]
    fn nowhere() -> Reports {
        Reports(Inbox::new().0)
    }

    /// Reports that a member cannot be reached. The report is lost if the thread is busy; the next failure
    /// reports it again.
    fn unreachable(&self, member: u64, why: &str) {
        let _ = self.0.put(Input::Unreachable { member, why: why.to_owned() });
    }

    /// Reports whether a snapshot has arrived. It is never lost while the thread lives, because Raft waits
    /// for it.
    async fn snapshot_ended(&self, member: u64, arrived: bool) {
        while let Err(TrySendError::Full(_)) = self.0.put(Input::SnapshotEnded { member, arrived }) {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Reports that another member says the group has removed this one.
    fn removed(&self) {
        let _ = self.0.put(Input::Removed);
    }
}

/// The handle to the member. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Raft {
    inputs: Inbox,
    view: watch::Receiver<View>,
    identity: Arc<str>,
    clock: Clock,
    /// How long proposals took.
    pub(crate) commits: pgleap_common::metrics::Durations,
}

/// The member's thread, for a caller that waits for its end.
#[derive(Debug)]
pub struct RaftThread(oneshot::Receiver<Result<(), RaftError>>);

impl RaftThread {
    /// Waits until the thread has ended: after [`Raft::stop`], or with the reason why it could not continue.
    ///
    /// # Errors
    /// An error of the disk, or of a log entry that this program cannot read.
    pub async fn ended(&mut self) -> Result<(), RaftError> {
        (&mut self.0).await.unwrap_or_else(|_| Err(RaftError::Thread("it exited without a result".into())))
    }
}

impl Raft {
    /// Opens (or creates) the data directory, replays the log and starts the member's thread. Blocks during
    /// the replay.
    ///
    /// # Errors
    /// When the directory is not private, or the file is in use, damaged, another member's, or written by a
    /// newer pgleap.
    pub fn open(
        data_dir: &Path,
        member: &Member,
        transport: impl Transport,
    ) -> Result<(Raft, RaftThread), RaftError> {
        let path = data_dir::prepare(data_dir)?;
        let (inbox, inputs) = Inbox::new();
        let node = Node::open(&path, member, transport, Reports(inbox.clone()))?;
        let identity = node.identity().into();
        let (engine, view) = Engine::new(node, inputs);
        let (ended, thread) = oneshot::channel();
        std::thread::Builder::new()
            .name("raft".into())
            .spawn(move || {
                let result = engine.run();
                if let Err(error) = &result {
                    tracing::error!(%error, "the Raft log failed");
                }
                let _ = ended.send(result);
            })
            .map_err(|e| RaftError::Thread(e.to_string()))?;
        Ok((
            Raft { inputs: inbox, view, identity, clock: Clock::system(), commits: Default::default() },
            RaftThread(thread),
        ))
    }

    /// Proposes a command and waits until this member has applied it. `by` names the caller.
    ///
    /// # Errors
    /// When this member does not lead, lost leadership meanwhile, is stopping or busy, or the state refused
    /// the command.
    pub async fn propose(
        &self,
        by: &str,
        request_id: Option<String>,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        let (by, at) = (by.to_owned(), self.clock.now());
        let envelope = Envelope { version: COMMAND_VERSION, at, by, request_id, command };
        let (answer, answered) = oneshot::channel();
        let proposed = tokio::time::Instant::now();
        self.input(Input::Propose(Box::new(envelope), answer))?;
        let reply = answered.await.unwrap_or(Err(ProposeError::Stopping))?;
        let member = self.view.borrow().member.to_string();
        self.commits.observe(&[("member", &member)], proposed.elapsed());
        Ok(reply)
    }

    /// Returns the view after everything that was committed before the call.
    ///
    /// # Errors
    /// When this member does not lead, or is stopping or busy.
    pub async fn read(&self) -> Result<View, ProposeError> {
        let (passed, wait) = oneshot::channel();
        self.input(Input::Barrier(passed))?;
        wait.await.unwrap_or(Err(ProposeError::Stopping))?;
        Ok(self.latest())
    }

    /// Changes the group and waits until its members have agreed on it.
    ///
    /// # Errors
    /// As [`Raft::propose`], or when the group cannot be changed like this.
    pub async fn change(
        &self,
        by: &str,
        request_id: &str,
        change: MembershipChange,
    ) -> Result<(), ProposeError> {
        let (answer, answered) = oneshot::channel();
        // Changes that members make on their own do not go into the audit log.
        let at = (!matches!(change, MembershipChange::Promote { .. } | MembershipChange::Moved { .. }))
            .then(|| self.clock.now());
        let origin = Origin { by: by.to_owned(), request_id: request_id.to_owned(), at };
        self.input(Input::Change { change, origin: Box::new(origin), answer })?;
        answered.await.unwrap_or(Err(ProposeError::Stopping)).map(drop)
    }

    /// Starts a leadership transfer to another voter. The view shows when it is complete.
    ///
    /// # Errors
    /// When this member does not lead, or the other one cannot.
    pub async fn transfer(&self, to: u64) -> Result<(), ProposeError> {
        let (passed, wait) = oneshot::channel();
        self.input(Input::Transfer(to, passed))?;
        wait.await.unwrap_or(Err(ProposeError::Stopping))
    }

    /// The state of each member, as far as this one knows it. The leader knows most.
    ///
    /// # Errors
    /// When it is stopping or busy.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.input(Input::Statuses(answer))?;
        answered.await.map_err(|_| ProposeError::Stopping)
    }

    /// Tells a member without a group which group has accepted it.
    ///
    /// # Errors
    /// When it is stopping or busy.
    pub fn introduce(&self, group: Group) -> Result<(), ProposeError> {
        self.input(Input::Introduce(group))
    }

    /// Reports a member that the log does not know yet.
    fn add_unlisted(&self, unlisted: UnlistedMember) -> Result<(), ProposeError> {
        self.input(Input::AddUnlisted(unlisted))
    }

    /// The wall clock that gives proposals their time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// The identity of the data directory.
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// The latest view. It may lag behind the log.
    pub fn latest(&self) -> View {
        self.view.borrow().clone()
    }

    /// A receiver of the view.
    pub fn watch(&self) -> watch::Receiver<View> {
        self.view.clone()
    }

    /// Passes on a message that came from another member.
    ///
    /// # Errors
    /// When the member is stopping or busy. Raft repeats lost messages.
    pub fn step(&self, message: Message) -> Result<(), ProposeError> {
        self.input(Input::Step(Box::new(message)))
    }

    /// Signals the thread to exit. [`RaftThread::ended`] waits for that.
    pub fn stop(&self) {
        // An error means a full queue or a thread that has ended. With a full queue the thread ends when the
        // last handle is dropped.
        let _ = self.input(Input::Stop);
    }

    fn input(&self, input: Input) -> Result<(), ProposeError> {
        self.inputs.put(input).map_err(|error| match error {
            TrySendError::Full(_) => ProposeError::Busy,
            TrySendError::Disconnected(_) => ProposeError::Stopping,
        })
    }
}
