//! The same member without thread, socket or file, for simulations. Handle, turns and log are the real ones.
//! The simulation decides when to take turns, carries the messages and stores the bytes.

use std::path::Path;
use std::sync::Arc;

use pgleap_proto::raft::{Group, Hello};
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, Message, MessageType};
use redb::StorageBackend;
use tokio::sync::Notify;

use super::engine::{Engine, Inbox};
use super::node::Node;
use super::store::Store;
use super::{Member, MembershipError, Raft, RaftError, Reports, TICK, Transport, Undelivered, group, wire};
use crate::clock::Clock;
use pgleap_core::state::State;

/// How often a member takes a turn that ticks.
pub(crate) const EVERY: std::time::Duration = TICK;

/// A message on its way, and where to report to its sender what became of it.
pub(crate) struct Letter {
    message: Message,
    /// The first packet of the stream that carries the message. The message reaches the data directory that
    /// it is meant for, or none.
    hello: Option<Hello>,
    reports: Reports,
}

impl Letter {
    pub(crate) fn from(&self) -> u64 {
        self.message.from
    }

    pub(crate) fn to(&self) -> u64 {
        self.message.to
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.message.get_msg_type() == MessageType::MsgSnapshot
    }

    /// Type, term and index of the message, for people and for the trace.
    pub(crate) fn what(&self) -> (i32, u64, u64) {
        (protobuf::ProtobufEnum::value(&self.message.get_msg_type()), self.message.term, self.message.index)
    }

    /// Encodes the message as for the network and puts it into the receiver's queue. The sender also gets a
    /// report about a snapshot that arrived.
    pub(crate) fn arrive(self, at: &Raft) -> Receipt {
        let receipt = self.lost();
        let (message, data) = wire::encode(self.message).unwrap();
        let arrived = at.step(wire::decode(message, data.to_vec()).unwrap()).is_ok();
        Receipt { arrived, ..receipt }
    }

    /// Whether the receiver accepts the stream that carries the message. It tells a removed member about its
    /// removal.
    pub(crate) fn is_admitted(&self, receiver: &Raft) -> bool {
        let Some(hello) = &self.hello else { return false };
        match group::admit(&receiver.latest().group, self.to(), receiver.identity(), hello) {
            Ok(unlisted) => unlisted.is_none_or(|unlisted| receiver.add_unlisted(unlisted).is_ok()),
            Err(MembershipError::Removed(_)) => {
                self.reports.removed();
                false
            }
            Err(_) => false,
        }
    }

    /// The report for the sender if the message does not arrive.
    pub(crate) fn lost(&self) -> Receipt {
        Receipt { to: self.to(), snapshot: self.is_snapshot(), arrived: false, reports: self.reports.clone() }
    }
}

/// The report to a sender about one message.
pub(crate) struct Receipt {
    to: u64,
    snapshot: bool,
    arrived: bool,
    reports: Reports,
}

impl Receipt {
    /// Reports as the real stream does: failures, and every snapshot.
    pub(crate) async fn report(self) {
        if !self.arrived {
            self.reports.unreachable(self.to, "the simulated stream broke");
        }
        if self.snapshot {
            self.reports.snapshot_ended(self.to, self.arrived).await;
        }
    }
}

/// A transport that passes every message to a function.
pub(crate) struct Post {
    deliver: Arc<dyn Fn(Letter) + Send + Sync>,
    identity: String,
    group: Group,
    reports: Option<Reports>,
}

impl Post {
    pub(crate) fn new(deliver: impl Fn(Letter) + Send + Sync + 'static) -> Post {
        Post { deliver: Arc::new(deliver), identity: String::new(), group: Group::default(), reports: None }
    }
}

impl Transport for Post {
    fn attach(&mut self, identity: &str, reports: Reports) {
        self.identity = identity.to_owned();
        self.reports = Some(reports);
    }

    fn members(&mut self, group: &Group) {
        self.group = group.clone();
    }

    fn send(&mut self, messages: Vec<Message>) -> Vec<Undelivered> {
        let reports = self.reports.as_ref().expect("it was attached");
        for message in messages {
            let to = group::others(&self.group, message.from).find(|other| other.id == message.to);
            let hello = to.map(|to| group::hello(&self.group, message.from, &self.identity, "", to));
            (self.deliver)(Letter { message, hello, reports: reports.clone() });
        }
        Vec::new()
    }
}

/// A committed entry that a member applied.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Applied {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The command's bytes. None: the entry has no command.
    pub(crate) command: Option<Vec<u8>>,
    /// The bytes of a change of the group.
    change: Option<Vec<u8>>,
}

impl Applied {
    /// Adds the audit entry that a change of the group leaves in the state.
    pub(crate) fn note_change(&self, state: &mut State) {
        let change = self.change.as_ref().map(|bytes| ConfChange::parse_from_bytes(bytes).unwrap());
        if let Some((origin, note)) = change.and_then(|change| group::audited(&change)) {
            let at = origin.at.unwrap_or_default();
            state.audit.record(self.index, at, &origin.by, &origin.request_id, note);
        }
    }
}

/// A member that takes a turn when the simulation says so.
pub(crate) struct Simulated {
    engine: Engine<Post>,
    wake: Arc<Notify>,
}

impl Simulated {
    /// Opens and replays the log on this storage.
    pub(crate) fn open(
        disk: impl StorageBackend,
        member: &Member,
        clock: Clock,
        post: Post,
    ) -> Result<(Raft, Simulated), RaftError> {
        let (inbox, inputs) = Inbox::new();
        let store = Store::on(disk, Path::new("simulated"), member)?;
        let node = Node::over(store, member, post, Reports(inbox.clone()))?;
        let identity = node.identity().into();
        let (engine, view) = Engine::new(node, inputs);
        let wake = inbox.wake.clone();
        Ok((
            Raft { inputs: inbox, view, identity, clock, commits: Default::default() },
            Simulated { engine, wake },
        ))
    }

    /// Notified whenever an input waits.
    pub(crate) fn wake(&self) -> Arc<Notify> {
        self.wake.clone()
    }

    /// Takes one turn. False: the member was stopped.
    pub(crate) fn turn(&mut self, tick: bool) -> Result<bool, RaftError> {
        self.engine.turn(None, tick)
    }

    /// The member's state.
    pub(crate) fn state(&self) -> &State {
        self.engine.node.state()
    }

    /// The term in which the member leads and may decide. None: it does not lead.
    pub(crate) fn leading(&self) -> Option<u64> {
        self.engine.node.leading()
    }

    /// The index up to which its snapshot reaches.
    pub(crate) fn compacted(&mut self) -> u64 {
        self.engine.node.store().covered()
    }

    /// The entries that it applied since the last call.
    pub(crate) fn applied(&mut self) -> Vec<Applied> {
        std::mem::take(&mut self.engine.node.applied_entries).into_iter().map(applied_entry).collect()
    }
}

fn applied_entry(entry: Entry) -> Applied {
    let is_command = entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
    let is_change = entry.get_entry_type() == EntryType::EntryConfChange;
    Applied {
        index: entry.index,
        term: entry.term,
        command: is_command.then(|| entry.data.to_vec()),
        change: is_change.then(|| entry.data.to_vec()),
    }
}
