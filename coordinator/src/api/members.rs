//! `members`: shows and changes the group of coordinators. The module `raft` decides which changes are
//! allowed.

use std::time::Duration;

use pgleap_proto::raft::members_server::Members;
use pgleap_proto::raft::{AddRequest, ChangeReply, ListReply, ListRequest, RemoveRequest, TransferRequest};
use pgleap_proto::{Code, Diagnostic};
use tonic::{Request, Response, Status};

use super::error::{invalid, precondition, refused, stopping};
use crate::raft::audit::{Audited, Auditor, Authorized, CHANGE, READ};
use crate::raft::{MembershipChange, Raft, View};

/// Longest wait for a leadership transfer. Raft itself times out sooner.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest address: the longest host name and a port.
const ADDRESS_BYTES: usize = 300;

/// The members service of one coordinator.
#[derive(Debug, Clone)]
pub struct MembersApi {
    raft: Raft,
    audit: Auditor,
}

impl MembersApi {
    /// The service over this member.
    pub fn new(raft: Raft, audit: Auditor) -> MembersApi {
        MembersApi { raft, audit }
    }

    /// Authorizes a membership change. Only the Raft leader does that, so that the audit log has the result.
    async fn admit<T: Audited>(&self, request: Request<T>, what: &str) -> Result<(Authorized, T), Status> {
        match self.raft.latest().not_leading() {
            Some(error) => Err(refused(error)),
            None => self.audit.admit(request, CHANGE, what).await,
        }
    }

    async fn change(
        &self,
        caller: Authorized,
        request_id: &str,
        wish: MembershipChange,
    ) -> Result<Response<ChangeReply>, Status> {
        let by = caller.peer.to_string();
        tracing::info!(by, ?wish, "membership change requested");
        let changed = self.raft.change(&by, request_id, wish).await;
        caller.answer(changed.map(|()| reply(&self.raft.latest())).map_err(refused)).await
    }

    async fn move_to(&self, caller: &Authorized, to: u64) -> Result<ChangeReply, Status> {
        let mut view = self.raft.watch();
        // The request is repeated after leadership has moved: done.
        if view.borrow().leader != Some(to) {
            // A transfer of leadership is no entry of the log, so write the audit entry first.
            self.audit.done(caller).await?;
            self.raft.transfer(to).await.map_err(refused)?;
        }
        let moved =
            tokio::time::timeout(TRANSFER_TIMEOUT, view.wait_for(|view| view.leader == Some(to))).await;
        match moved {
            Ok(Ok(view)) => Ok(reply(&view)),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => {
                let message = format!(
                    "could not transfer leadership to member {to} within {} s",
                    TRANSFER_TIMEOUT.as_secs()
                );
                let error = Diagnostic::new(Code::MembershipChangeRefused, message);
                Err(precondition(error.with_hint("Run \"pgleap members list\" to see whether it is up.")))
            }
        }
    }
}

fn reply(view: &View) -> ChangeReply {
    ChangeReply { members: view.group.members.clone() }
}

#[tonic::async_trait]
impl Members for MembersApi {
    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
        self.audit.admit(request, READ, "list the members").await?;
        let members = self.raft.members().await.map_err(refused)?;
        let view = self.raft.latest();
        let leader = view.leader.unwrap_or_default();
        let leader_address = view.address_of(leader);
        let (member, term) = (view.member, view.term);
        Ok(Response::new(ListReply { member, leader, leader_address, term, members }))
    }

    async fn add(&self, request: Request<AddRequest>) -> Result<Response<ChangeReply>, Status> {
        let (caller, request) = self.admit(request, "add a member").await?;
        let AddRequest { member, address, request_id } = request;
        if let Err(status) = check_address(&address) {
            return caller.answer(Err(status)).await;
        }
        self.change(caller, &request_id, MembershipChange::Add { member, address }).await
    }

    async fn remove(&self, request: Request<RemoveRequest>) -> Result<Response<ChangeReply>, Status> {
        let (caller, request) = self.admit(request, "remove a member").await?;
        let RemoveRequest { member, request_id } = request;
        self.change(caller, &request_id, MembershipChange::Remove { member }).await
    }

    async fn transfer(&self, request: Request<TransferRequest>) -> Result<Response<ChangeReply>, Status> {
        let (caller, TransferRequest { to, .. }) = self.admit(request, "transfer leadership").await?;
        tracing::info!(by = %caller.peer, to, "leadership transfer requested");
        let moved = self.move_to(&caller, to).await;
        caller.answer(moved).await
    }
}

/// Checks that an address has the form host:port, which other members and the command line can dial.
fn check_address(address: &str) -> Result<(), Status> {
    let usable = address.len() <= ADDRESS_BYTES
        && address.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty()
                && port.parse::<u16>().is_ok_and(|port| port > 0)
                && !host.contains(['/', ' ', '@'])
        });
    if usable {
        return Ok(());
    }
    let error = Diagnostic::unspecified(format!("invalid address \"{address}\": expected host:port"));
    Err(invalid(error.with_hint("Specify the address at which other hosts reach the new member.")))
}
