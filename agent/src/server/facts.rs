//! Passes `Inspect` and `Lag` on to the modules that read facts.

use pgleap_proto::agent::{InspectReply, InspectRequest, LagReply, LagRequest, OnlyCopies};
use tonic::Status;

use super::Host;

/// Facts about this host and the nodes on it.
pub(super) async fn inspect(host: &Host, request: InspectRequest) -> Result<InspectReply, Status> {
    if let Some(query) = &request.only_copies {
        let found = Box::pin(crate::switchover::only_copies(&host.config, query)).await;
        let found = found.map_err(|error| error.into_status(tonic::Code::FailedPrecondition))?;
        return Ok(InspectReply { only_copies: Some(OnlyCopies { found }), ..InspectReply::default() });
    }
    Ok(crate::inspect::inspect(&host.config, &request).await)
}

/// Replication figures of one node.
pub(super) async fn lag(request: LagRequest) -> Result<LagReply, Status> {
    crate::inspect::lag::lag(&request).await.map_err(|error| error.into_status(tonic::Code::Internal))
}
