//! The service from which the agent of the other primary takes over what replication does not send.

use std::collections::HashMap;
use std::sync::Arc;

use pgleap_common::tls::Peer;
use pgleap_postgres::lease::{Lease, lease};
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{large_objects, neighbors, ranges, shared, unlogged};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::handover_source_server::HandoverSource;
use pgleap_proto::traffic::{
    ConsumersReply, LargeObjectPart, LargeObjectVersionsReply, LargeObjectsRequest, RangesReply,
    RangesRequest, RowBatch, SchemaReply, SchemaRequest, SourceRequest, SubscriptionsReply,
    UnloggedRowsRequest,
};
use pgleap_system::error::{Code, StepError, WithContext};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::peer::agent;
use super::rows::{failed, offered_secrets};
use super::{Host, ReplyStream};
use crate::replication::copy::schema;

pub(super) struct HandoverService {
    pub(super) host: Arc<Host>,
}

impl HandoverService {
    fn node(&self, peer: &Peer, source: &SourceRequest) -> Result<Node, Status> {
        offered_secrets(&self.host, peer, source.node.as_ref(), |database| *database == source.database)
    }

    /// For what every idle operation polls.
    async fn shared(&self, request: &Request<SourceRequest>, action: &str) -> Result<Arc<Session>, Status> {
        shared::session(&self.node(&agent(request, action)?, request.get_ref())?, &request.get_ref().database)
            .await
            .map_err(failed)
    }

    async fn session(&self, peer: Peer, source: SourceRequest) -> Result<Lease, Status> {
        lease(&self.node(&peer, &source)?, &source.database).await.map_err(failed)
    }
}

#[tonic::async_trait]
impl HandoverSource for HandoverService {
    type LargeObjectsStream = ReplyStream<LargeObjectPart>;
    type UnloggedRowsStream = ReplyStream<RowBatch>;

    async fn consumers(&self, request: Request<SourceRequest>) -> Result<Response<ConsumersReply>, Status> {
        let session = self.shared(&request, "list consumers").await?;
        let consumers = neighbors::consumers(&session).await.map_err(failed)?;
        let lsn = neighbors::wal_position(&session).await.map_err(failed)?.0;
        Ok(Response::new(ConsumersReply { consumers, lsn }))
    }

    async fn schema(&self, request: Request<SchemaRequest>) -> Result<Response<SchemaReply>, Status> {
        let peer = agent(&request, "dump a schema")?;
        let SchemaRequest { source, tag, major, added_members } = request.into_inner();
        let SourceRequest { node, database } = source.unwrap_or_default();
        let node = offered_secrets(&self.host, &peer, node.as_ref(), |offered| *offered == database)?;
        let wanted = schema::Wanted { tag: &tag, major, is_supplement: false, added_members: &added_members };
        let dumped = schema::dump(&node, &database, wanted, &self.host.config.state_dir).await;
        dumped.map(Response::new).map_err(failed)
    }

    async fn subscriptions(
        &self,
        request: Request<SourceRequest>,
    ) -> Result<Response<SubscriptionsReply>, Status> {
        let session = self.session(agent(&request, "read subscriptions")?, request.into_inner()).await?;
        let subscriptions = neighbors::definitions(&session).await.map_err(failed)?;
        session.release();
        Ok(Response::new(SubscriptionsReply { subscriptions }))
    }

    async fn ranges(&self, request: Request<RangesRequest>) -> Result<Response<RangesReply>, Status> {
        let peer = agent(&request, "read the ranges of keys")?;
        let RangesRequest { source, known_digest, wanted } = request.into_inner();
        let source = source.unwrap_or_default();
        let session = sql::connect(&self.node(&peer, &source)?, &source.database).await.map_err(failed)?;
        let digest = ranges::digest(&session).await.map_err(failed)?;
        let allowed = if digest == known_digest {
            Vec::new()
        } else {
            ranges::allowed(&session).await.map_err(failed)?
        };
        let used = ranges::used(&session, &wanted).await.map_err(failed)?;
        Ok(Response::new(RangesReply { digest, allowed, used }))
    }

    async fn large_object_versions(
        &self,
        request: Request<SourceRequest>,
    ) -> Result<Response<LargeObjectVersionsReply>, Status> {
        let shared = self.shared(&request, "list large objects").await?;
        // A former primary that was rewound may lack objects, which the caller would then remove.
        if sql::in_recovery(&shared).await.map_err(failed)? {
            return Err(failed(StepError::new(Code::NodeIsStandby, "it has become a standby")));
        }
        if !large_objects::exist(&shared).await.map_err(failed)? {
            return Ok(Response::new(LargeObjectVersionsReply::default()));
        }
        let session = self.session(agent(&request, "list large objects")?, request.into_inner()).await?;
        let versions = large_objects::versions(&session).await.map_err(failed)?;
        session.release();
        Ok(Response::new(LargeObjectVersionsReply { versions }))
    }

    async fn large_objects(
        &self,
        request: Request<LargeObjectsRequest>,
    ) -> Result<Response<Self::LargeObjectsStream>, Status> {
        let peer = agent(&request, "read large objects")?;
        let LargeObjectsRequest { source, digests, without_pages } = request.into_inner();
        let session = self.session(peer, source.unwrap_or_default()).await?;
        let (sender, parts) = mpsc::channel(4);
        tokio::spawn(async move {
            if let Err(error) = send_large_objects(session, &digests, without_pages, &sender).await {
                // This fails only if the caller is gone.
                let _ = sender.send(Err(failed(error))).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(parts))))
    }

    async fn unlogged_rows(
        &self,
        request: Request<UnloggedRowsRequest>,
    ) -> Result<Response<Self::UnloggedRowsStream>, Status> {
        let peer = agent(&request, "read unlogged tables")?;
        let UnloggedRowsRequest { node, table, digest, without_rows } = request.into_inner();
        let table = table.unwrap_or_default();
        let session = self.session(peer, SourceRequest { node, database: table.database.clone() }).await?;
        unlogged::within_limit(&session).await.map_err(failed)?;
        let mut contents = unlogged::read(&session, &table).await.map_err(failed)?;
        if without_rows {
            contents.batches.truncate(1);
        }
        session.release();
        let batches = if contents.digest == digest { Vec::new() } else { contents.batches };
        Ok(Response::new(Box::pin(futures::stream::iter(batches.into_iter().map(Ok)))))
    }
}

async fn send_large_objects(
    session: Lease,
    digests: &HashMap<u32, Vec<u8>>,
    without_pages: bool,
    sender: &mpsc::Sender<Result<LargeObjectPart, Status>>,
) -> Result<(), StepError> {
    let context = || "could not send large objects";
    session.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ").await.with_context(context)?;
    for object in large_objects::describe(&session, &Vec::from_iter(digests.keys().copied())).await? {
        let oid = object.oid;
        let mut last_page = (!without_pages && digests.get(&oid) != Some(&object.digest)).then_some(-1);
        let header = LargeObjectPart { object: Some(object), ..LargeObjectPart::default() };
        sender.send(Ok(header)).await.with_context(context)?;
        while let Some(after) = last_page {
            let part = large_objects::pages_after(&session, oid, after).await?;
            last_page = part.page_numbers.last().copied();
            if last_page.is_some() {
                sender.send(Ok(part)).await.with_context(context)?;
            }
        }
    }
    session.batch_execute("COMMIT").await.with_context(context)?;
    session.release();
    Ok(())
}
