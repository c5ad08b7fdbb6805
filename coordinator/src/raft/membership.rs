//! How a member changes its group: one change at a time. The leader proposes it, and the members agree on it
//! like on a command. Learners become voters automatically when they have caught up.

use std::sync::Arc;

use pgleap_proto::raft::{Change, Group, MemberStatus};
use raft::eraftpb::{ConfChange, ConfChangeType};
use raft::{ProgressState, SnapshotStatus, StateRole};

use super::error::{Leader, MembershipError, ProposeError, RaftError};
use super::group::{self, MembershipChange, Origin, UnlistedMember};
use super::node::{Answer, Node};
use super::transport::{Transport, Undelivered};
use pgleap_core::state::Reply;

/// A learner becomes a voter when it is at most this many entries behind.
const MAX_PROMOTION_LAG: u64 = 64;

impl<T: Transport> Node<T> {
    /// Proposes a membership change. The response is sent when the change is applied.
    pub(super) fn change(&mut self, request: &MembershipChange, origin: &Origin, answer: Answer) {
        if let Some(result) = self.try_change(request, origin, answer) {
            let (answer, result) = result;
            self.answers.push((answer, result));
        }
    }

    fn try_change(
        &mut self,
        request: &MembershipChange,
        origin: &Origin,
        answer: Answer,
    ) -> Option<(Answer, Result<Reply, ProposeError>)> {
        if self.leading().is_none() {
            let refusal = self.not_leader();
            return Some((answer, Err(refusal)));
        }
        let Origin { by, request_id, at } = origin;
        if !request_id.is_empty() && self.group.requests.contains(request_id) {
            return Some((answer, Ok(Reply::Accepted)));
        }
        let (kind, member) = match group::change(&self.group, self.member, &self.alive(), request) {
            Ok(Some(change)) => change,
            Ok(None) => return Some((answer, Ok(Reply::Accepted))),
            Err(error) => return Some((answer, Err(error.into()))),
        };
        // Raft would silently replace the change by an empty entry.
        if self.raw.raft.has_pending_conf() {
            return Some((answer, Err(MembershipError::InProgress.into())));
        }
        let at = at.map(|at| at.to_string()).unwrap_or_default();
        let change = Change { member: Some(member), request_id: request_id.clone(), by: by.clone(), at };
        let id = self.new_id();
        match self.raw.propose_conf_change(id.clone(), group::entry(kind, &change)) {
            Ok(()) => {
                self.pending.insert(id, answer);
                None
            }
            Err(raft::Error::ProposalDropped) => Some((answer, Err(ProposeError::Busy))),
            Err(error) => Some((answer, Err(ProposeError::Unwritable(error.to_string())))),
        }
    }

    /// Applies a committed configuration change.
    pub(super) fn changed(&mut self, index: u64, entry: &ConfChange) -> Result<(), RaftError> {
        self.conf = self.raw.apply_conf_change(entry)?;
        let known = group::find(&self.group, entry.node_id).is_some();
        let mut group = Group::clone(&self.group);
        group::apply(&mut group, index, entry);
        self.set_group(group);
        let kind = entry.get_change_type();
        if kind == ConfChangeType::RemoveNode {
            self.heard.remove(&entry.node_id);
            self.problems.remove(&entry.node_id);
            if entry.node_id == self.member {
                self.removed = true;
            }
        }
        // A new member can only begin with a snapshot that contains it.
        self.compact_now |= kind == ConfChangeType::AddLearnerNode && !known;
        tracing::info!(member = entry.node_id, change = ?kind, voters = ?self.conf.voters,
            learners = ?self.conf.learners, "membership changed");
        Ok(())
    }

    /// Stores the new group and tells the transport about it.
    pub(super) fn set_group(&mut self, group: Group) {
        if *self.group != group {
            self.group = Arc::new(group);
            self.transport.members(&self.known());
        }
    }

    /// Remembers a member that the log does not know yet.
    pub(super) fn add_unlisted(&mut self, unlisted: UnlistedMember) {
        group::add_unlisted(&mut self.unlisted_members, &self.group, unlisted);
        self.transport.members(&self.known());
    }

    /// All members that this one replies to.
    pub(super) fn known(&self) -> Group {
        group::with(&self.group, &self.unlisted_members)
    }

    /// Takes the group that the leader sent to a member without one, so that it accepts messages. The log
    /// will bring the group again.
    pub(super) fn introduce(&mut self, group: Group) {
        if self.group.id.is_empty() {
            self.set_group(group);
        }
    }

    /// Begins to move leadership to another member. `Ok`: the transfer has started.
    pub(super) fn transfer(&mut self, to: u64) -> Result<(), ProposeError> {
        if self.leading().is_none() {
            return Err(self.not_leader());
        }
        if !self.alive().contains(&to) {
            return Err(MembershipError::CannotLead(to).into());
        }
        self.raw.transfer_leader(to);
        Ok(())
    }

    /// Proposes the leader's automatic changes. Called at every tick.
    pub(super) fn maintain_membership(&mut self) {
        if self.leading().is_none() || self.raw.raft.has_pending_conf() {
            return;
        }
        let me = group::find(&self.group, self.member);
        let moved = me.is_some_and(|me| me.address != self.address) && !self.address.is_empty();
        let committed = self.raw.raft.raft_log.committed;
        let caught_up = |id: u64| {
            self.raw.raft.prs().get(id).is_some_and(|progress| {
                progress.state == ProgressState::Replicate
                    && progress.matched + MAX_PROMOTION_LAG >= committed
            })
        };
        let learner =
            self.group.members.iter().find(|m| !m.voter && !m.identity.is_empty() && caught_up(m.id));
        let request = match learner {
            _ if moved => MembershipChange::Moved { member: self.member, address: self.address.clone() },
            Some(learner) => MembershipChange::Promote { member: learner.id },
            None => return,
        };
        // The response is not needed: if the change is refused, the next tick retries it.
        let (answer, _) = tokio::sync::oneshot::channel();
        self.change(&request, &Origin::automatic("the leader"), answer);
    }

    /// Voters that this member heard from lately, including itself.
    fn alive(&self) -> Vec<u64> {
        let recent = |id: &u64| {
            *id == self.member
                || self.heard.get(id).is_some_and(|at| self.ticks - at <= self.election_ticks())
        };
        self.conf.voters.iter().copied().filter(recent).collect()
    }

    /// The members, on the leader with their replication progress.
    pub(super) fn statuses(&self) -> Vec<MemberStatus> {
        let leads = self.raw.raft.state == StateRole::Leader;
        let status = |member: &pgleap_proto::raft::Member| {
            let id = member.id;
            let progress = self.raw.raft.prs().get(id).filter(|_| leads);
            let heard = self.heard.get(&id).map(|at| (self.ticks - at) as f64 * super::TICK.as_secs_f64());
            let role = match member {
                _ if id == self.raw.raft.leader_id => "leader",
                m if m.voter => "voter",
                m if m.identity.is_empty() => "added",
                _ => "learner",
            };
            MemberStatus {
                id,
                address: member.address.clone(),
                role: role.to_owned(),
                matched: progress.map(|progress| progress.matched).unwrap_or_default(),
                seconds_since_contact: match heard {
                    _ if id == self.member => 0.0,
                    Some(heard) if leads || id == self.raw.raft.leader_id => heard,
                    _ => -1.0,
                },
                problem: self.problems.get(&id).cloned().unwrap_or_default(),
            }
        };
        self.group.members.iter().map(status).collect()
    }

    /// Tells Raft that a message did not arrive.
    pub(super) fn undelivered(&mut self, lost: Undelivered) {
        self.raw.report_unreachable(lost.to);
        if lost.snapshot {
            self.snapshot_ended(lost.to, false);
        }
    }

    /// Records that a member cannot be reached, and why.
    pub(super) fn unreachable(&mut self, member: u64, why: String) {
        self.raw.report_unreachable(member);
        self.problems.insert(member, why);
    }

    /// Tells Raft whether a snapshot has arrived at a member.
    pub(super) fn snapshot_ended(&mut self, member: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(member, status);
    }

    pub(super) fn not_leader(&self) -> ProposeError {
        let leader = self.raw.raft.leader_id;
        let other = leader != raft::INVALID_ID && leader != self.member;
        let address = group::find(&self.group, leader).map(|member| member.address.clone());
        let leader = Leader { member: leader, address: address.unwrap_or_default() };
        ProposeError::NotLeader(other.then_some(leader))
    }
}
