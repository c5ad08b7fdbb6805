//! How a member with an empty data directory finds its group.

use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::raft::{JoinReply, JoinRequest};
use tonic::{Code, Status};

use super::{LEADER_KEY, Raft, peers};
use crate::explain::explain_status;

const RETRY_DELAY: Duration = Duration::from_millis(500);
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls these coordinators, and the leader that they name, until one of them accepts this member.
///
/// # Errors
/// The reason, if the group refuses the member permanently.
pub async fn join(
    raft: &Raft,
    tls: &TlsIdentity,
    member: u64,
    address: &str,
    via: &[String],
) -> Result<(), String> {
    let request = JoinRequest { member, identity: raft.identity().to_owned(), address: address.to_owned() };
    let mut logged = String::new();
    loop {
        let mut candidates = via.to_vec();
        let mut problems = Vec::new();
        while let Some(candidate) = candidates.pop() {
            let status = match request_join(&candidate, tls, request.clone()).await {
                Ok(JoinReply { group: Some(group) }) => {
                    tracing::info!(member, via = candidate, "joined the group");
                    let _ = raft.introduce(group);
                    return Ok(());
                }
                Ok(_) => Status::unavailable("empty response"),
                Err(status) => status,
            };
            let leader = status.metadata().get(LEADER_KEY).and_then(|value| value.to_str().ok());
            match (status.code(), leader) {
                (_, Some(leader)) if !leader.is_empty() && leader != candidate && problems.len() < 10 => {
                    candidates.push(leader.to_owned());
                }
                (Code::FailedPrecondition | Code::PermissionDenied | Code::InvalidArgument, _) => {
                    return Err(format!("{candidate}: {}", status.message()));
                }
                _ => {}
            }
            problems.push(format!("{candidate}: {}", explain_status(&status)));
        }
        let why = problems.join("; ");
        if why != logged {
            tracing::warn!(why, "could not join the group; retrying");
            logged = why;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn request_join(address: &str, tls: &TlsIdentity, request: JoinRequest) -> Result<JoinReply, Status> {
    let call = async {
        let mut client = peers::client(address, tls).await.map_err(Status::unavailable)?;
        client.join(request).await.map(tonic::Response::into_inner)
    };
    tokio::time::timeout(RPC_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(Status::unavailable("the request timed out")))
}
