//! The service of [`crate::replication::throughput`]. A call ends when its caller disconnects.

use std::sync::Arc;

use pgleap_host::state::records;
use pgleap_proto::node::Node;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::throughput_server::Throughput;
use pgleap_proto::traffic::{
    AnalyzeTablesReply, ApplyRatesReply, ChangeBatch, ChangesRequest, Cluster, DecodingReply,
    DecodingRequest, HotPages, LimitCopyReply, LimitCopyRequest, NodeRequest, PrewarmReply, PrewarmRequest,
};
use pgleap_system::error::{Code, StepError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::callers::Callers;
use super::peer::agent;
use super::rows::{failed, offered_secrets};
use super::{Host, ReplyStream};
use crate::monitor::Monitor;
use crate::replication::copy::meter::MaxRate;
use crate::replication::throughput::{prewarm, publisher};

pub(super) struct ThroughputService {
    pub(super) host: Arc<Host>,
    pub(super) callers: Callers,
    pub(super) monitor: Arc<Monitor>,
}

impl ThroughputService {
    fn monitored(&self, NodeRequest { operation, node }: &NodeRequest) -> Result<(Node, Cluster), Status> {
        let record =
            records::load::<KeepTraffic>(&self.host.config.state_dir, operation, node).map_err(failed)?;
        let missing = || {
            failed(StepError::new(
                Code::NodeRecordMissing,
                format!("node {node} is not monitored by this agent"),
            ))
        };
        record.and_then(|record| record.node.zip(record.cluster)).ok_or_else(missing)
    }
}

#[tonic::async_trait]
impl Throughput for ThroughputService {
    type ChangesStream = ReplyStream<ChangeBatch>;

    async fn decoding(&self, request: Request<DecodingRequest>) -> Result<Response<DecodingReply>, Status> {
        let node = offered_secrets(
            &self.host,
            &agent(&request, "read slot positions")?,
            request.get_ref().node.as_ref(),
            |_| true,
        )?;
        publisher::decoding(&node).await.map(Response::new).map_err(failed)
    }

    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let (peer, request) = (agent(&request, "read changes")?, request.into_inner());
        let node = offered_secrets(&self.host, &peer, request.node.as_ref(), |offered| {
            *offered == request.database
        })?;
        let (sender, batches) = mpsc::channel(2);
        tokio::spawn(async move {
            if let Err(error) = publisher::changes(&node, &request, &sender).await {
                // This fails only if the caller is gone.
                let _ = sender.send(Err(failed(error))).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(batches))))
    }

    async fn limit_copy(
        &self,
        request: Request<LimitCopyRequest>,
    ) -> Result<Response<LimitCopyReply>, Status> {
        self.callers.acts(&request, "limit a copy").await?;
        let LimitCopyRequest { target, bytes_per_second } = request.into_inner();
        let NodeRequest { operation, node } = target.unwrap_or_default();
        records::save(&self.host.config.state_dir, &operation, &node, &MaxRate(bytes_per_second))
            .map_err(failed)?;
        Ok(Response::new(LimitCopyReply {}))
    }

    async fn apply_rates(&self, request: Request<NodeRequest>) -> Result<Response<ApplyRatesReply>, Status> {
        self.callers.reads(&request, "read the apply rates")?;
        Ok(Response::new(ApplyRatesReply { rates: self.monitor.apply_rates(request.into_inner()) }))
    }

    async fn list_hot_pages(&self, request: Request<NodeRequest>) -> Result<Response<HotPages>, Status> {
        self.callers.acts(&request, "list the shared buffers").await?;
        let (node, cluster) = self.monitored(request.get_ref())?;
        prewarm::hot_pages(&node, &cluster).await.map(Response::new).map_err(failed)
    }

    async fn prewarm(&self, request: Request<PrewarmRequest>) -> Result<Response<PrewarmReply>, Status> {
        self.callers.acts(&request, "load pages").await?;
        let PrewarmRequest { target, pages } = request.into_inner();
        let (node, cluster) = self.monitored(&target.unwrap_or_default())?;
        Ok(Response::new(PrewarmReply {
            blocks: prewarm::load(&node, &cluster, &pages.unwrap_or_default()).await.map_err(failed)?,
        }))
    }

    async fn analyze_tables(
        &self,
        request: Request<NodeRequest>,
    ) -> Result<Response<AnalyzeTablesReply>, Status> {
        self.callers.acts(&request, "analyze tables").await?;
        let (node, cluster) = self.monitored(request.get_ref())?;
        Ok(Response::new(AnalyzeTablesReply {
            tables: prewarm::analyze(&node, &cluster).await.map_err(failed)?,
        }))
    }
}
