//! A Raft member with its queue of inputs and its published view. One turn takes all waiting inputs, ticks if
//! that is due, and publishes the result. The member's thread decides when a turn is due; in a simulation,
//! the simulation does.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Instant;

use tokio::sync::watch;

use super::error::RaftError;
use super::node::Node;
use super::transport::Transport;
use super::{Input, QUEUE_CAPACITY, TICK, View};

/// The sending end of the queue of inputs.
#[derive(Debug, Clone)]
pub(super) struct Inbox {
    sender: SyncSender<Input>,
    /// Notified of every input, because a simulated member has no thread that blocks on the queue.
    #[cfg(test)]
    pub(super) wake: Arc<tokio::sync::Notify>,
}

impl Inbox {
    /// Creates a bounded queue with both its ends.
    pub(super) fn new() -> (Inbox, Receiver<Input>) {
        let (sender, inputs) = sync_channel(QUEUE_CAPACITY);
        let inbox = Inbox {
            sender,
            #[cfg(test)]
            wake: Arc::default(),
        };
        (inbox, inputs)
    }

    /// Puts an input into the queue. Never blocks.
    pub(super) fn put(&self, input: Input) -> Result<(), TrySendError<Input>> {
        let put = self.sender.try_send(input);
        #[cfg(test)]
        self.wake.notify_one();
        put
    }
}

/// A member that is driven by a thread or a simulation.
pub(super) struct Engine<T> {
    pub(super) node: Node<T>,
    inputs: Receiver<Input>,
    publish: watch::Sender<View>,
}

impl<T: Transport> Engine<T> {
    /// Returns the engine, which takes `inputs`, and a receiver of its view.
    pub(super) fn new(node: Node<T>, inputs: Receiver<Input>) -> (Engine<T>, watch::Receiver<View>) {
        let (publish, view) = watch::channel(node.view());
        (Engine { node, inputs, publish }, view)
    }

    /// Takes turns in real time until it gets [`Input::Stop`].
    pub(super) fn run(mut self) -> Result<(), RaftError> {
        let mut next_tick = Instant::now() + TICK;
        loop {
            let first = match self.inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let due = Instant::now() >= next_tick;
            if !self.turn(first, due)? {
                return Ok(());
            }
            if due {
                next_tick = Instant::now() + TICK;
            }
        }
    }

    /// Takes `first` and all waiting inputs in one write, ticks if `due`, publishes the view and sends the
    /// answers. False: it got [`Input::Stop`].
    pub(super) fn turn(&mut self, first: Option<Input>, due: bool) -> Result<bool, RaftError> {
        let node = &mut self.node;
        for input in first.into_iter().chain(self.inputs.try_iter()) {
            match input {
                Input::Propose(envelope, answer) => node.propose(&envelope, answer),
                Input::Barrier(passed) => node.barrier(passed),
                Input::Step(message) => node.step(*message),
                Input::Change { change, origin, answer } => node.change(&change, &origin, answer),
                // An error means that the caller has gone and does not need the response.
                Input::Transfer(to, passed) => drop(passed.send(node.transfer(to))),
                Input::Introduce(group) => node.introduce(group),
                Input::AddUnlisted(unlisted) => node.add_unlisted(unlisted),
                Input::Statuses(answer) => drop(answer.send(node.statuses())),
                Input::Unreachable { member, why } => node.unreachable(member, why),
                Input::SnapshotEnded { member, arrived } => node.snapshot_ended(member, arrived),
                Input::Removed => return Err(RaftError::Removed { member: node.view().member }),
                Input::Stop => return Ok(false),
            }
        }
        if due {
            node.tick();
        }
        if node.advance()? || !Arc::ptr_eq(&self.publish.borrow().group, &node.group) {
            let view = node.view();
            if view.leading != self.publish.borrow().leading {
                tracing::info!(
                    member = view.member,
                    term = view.term,
                    leads = view.leading.is_some(),
                    "leadership changed"
                );
            }
            self.publish.send_replace(view);
        }
        node.flush();
        Ok(true)
    }
}
