//! The stages of a comparison of reads, and the service from which the agents that run them get the samples.

use std::sync::Arc;

use pgleap_common::tls::{Peer, Role, TlsIdentity};
use pgleap_host::state::records;
use pgleap_proto::workload::reads_request::Stage;
use pgleap_proto::workload::sample_source_server::SampleSource;
use pgleap_proto::workload::{ReadsReply, ReadsRequest, Samples, SamplesRequest};
use pgleap_system::error::{Diagnostic, Result, required};
use tonic::{Request, Response, Status};

use super::Host;
use crate::workload::reads::{self, Place};
use crate::workload::samples::{self, Sampled};

pub(super) async fn reads(host: &Host, tls: &TlsIdentity, request: ReadsRequest) -> Result<ReadsReply> {
    let ReadsRequest { node, operation, schema, stage } = &request;
    let node = required(node, "node")?;
    let mut reply = ReadsReply::default();
    match required(stage, "stage")? {
        Stage::Sample(sample) => {
            reply.sampled = samples::take(&host.config.state_dir, operation, node, sample.clone()).await?
        }
        Stage::Provide(provide) => reply.lsn = reads::provide(node, schema, provide).await?.0,
        Stage::Run(run) => {
            reply.measurements = reads::run(Place { node, operation, schema }, run, tls).await?
        }
        Stage::Analyze(analyze) => reply.lsn = reads::analyze(node, analyze).await?.0,
    }
    Ok(reply)
}

pub(super) struct SampleService {
    pub(super) host: Arc<Host>,
}

#[tonic::async_trait]
impl SampleSource for SampleService {
    async fn samples(&self, request: Request<SamplesRequest>) -> Result<Response<Samples>, Status> {
        let peer = Peer::of(&request)?.require(&[Role::Agent], "read sampled statements")?;
        let SamplesRequest { operation, node } = request.get_ref();
        let stored = records::load::<Sampled>(&self.host.config.state_dir, operation, node);
        match stored.map_err(|error| error.into_status(tonic::Code::Internal))? {
            Some(Sampled(samples)) if samples.readers.contains(&peer.name) => Ok(Response::new(samples)),
            _ => Err(Diagnostic::unspecified(format!("no samples of node {node} are offered to {peer}"))
                .into_status(tonic::Code::PermissionDenied)),
        }
    }
}
