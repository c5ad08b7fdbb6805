//! Passes `Rsync` and `Manifest` on to the serving side of [`crate::relink`].

use futures::TryStreamExt as _;
use pgleap_common::tls::Peer;
use pgleap_proto::agent::{ManifestEntry, ManifestRequest, RsyncFrame};
use pgleap_system::error::Diagnostic;
use tonic::{Status, Streaming};

use super::{Host, ReplyStream};
use crate::relink;

/// Input and output of an rsync sender. It only reads, and only files that were offered to this peer.
pub(super) async fn rsync(
    host: &Host,
    peer: &Peer,
    input: Streaming<RsyncFrame>,
) -> Result<ReplyStream<RsyncFrame>, Status> {
    with_diagnostics(relink::serve_rsync(&host.config, peer, input).await)
}

/// Lists every file that was offered to this peer.
pub(super) async fn manifest(
    host: &Host,
    peer: &Peer,
    request: ManifestRequest,
) -> Result<ReplyStream<ManifestEntry>, Status> {
    with_diagnostics(relink::serve_manifest(&host.config, peer, request).await)
}

/// Gives every status of a call a diagnostic, so that the caller can tell it from a transport error.
fn with_diagnostics<T: 'static>(reply: Result<ReplyStream<T>, Status>) -> Result<ReplyStream<T>, Status> {
    let complete = |status: Status| match Diagnostic::from_status(&status) {
        Some(_) => status,
        None => Diagnostic::unspecified(status.message()).into_status(status.code()),
    };
    Ok(Box::pin(reply.map_err(complete)?.map_err(complete)))
}
