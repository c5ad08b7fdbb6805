//! The service from which the new primary's agent reads a logical copy.

use std::sync::Arc;

use pgleap_common::tls::Peer;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::copy_source_server::CopySource;
use pgleap_proto::traffic::{
    ConfigurationReply, CopyData, CopySnapshot, DatabaseDump, DumpRequest, LargeObjectList,
    ListLargeObjectsRequest, PieceRequest, RowCount, SchemaRequest, SnapshotRequest, SourceRequest,
    SourceTable, TakeSnapshotRequest,
};
use tonic::{Request, Response, Status};

use super::peer::agent;
use super::rows::{failed, offered_secrets};
use super::{Host, ReplyStream, task_failure};
use crate::replication::copy::snapshot::{self, Snapshot};
use crate::replication::copy::{configuration, large_objects, publisher, reader, schema};

type Reply<T> = Result<Response<T>, Status>;

pub(super) struct CopyService {
    pub(super) host: Arc<Host>,
}

fn split<T>(request: Request<T>) -> Result<(Peer, T), Status> {
    Ok((agent(&request, "copy a cluster")?, request.into_inner()))
}

impl CopyService {
    fn offered(&self, peer: &Peer, source: Option<SourceRequest>) -> Result<(Node, String), Status> {
        let SourceRequest { node, database } = source.unwrap_or_default();
        Ok((offered_secrets(&self.host, peer, node.as_ref(), |offered| *offered == database)?, database))
    }

    async fn snapshot(&self, peer: &Peer, request: SnapshotRequest) -> Result<Arc<Snapshot>, Status> {
        let (node, database) = self.offered(peer, request.source)?;
        snapshot::find(&node, &database, &request.id).await.map_err(failed)
    }

    async fn table(
        &self,
        request: Request<PieceRequest>,
    ) -> Result<(Arc<Snapshot>, PieceRequest, SourceTable), Status> {
        let (peer, mut request) = split(request)?;
        let snapshot = self.snapshot(&peer, request.snapshot.take().unwrap_or_default()).await?;
        // A caller that disconnects must not leave the snapshot's transaction aborted.
        let described = tokio::spawn(async move {
            reader::describe(&snapshot, &request).await.map(|table| (snapshot, request, table))
        });
        described.await.map_err(task_failure)?.map_err(failed)
    }
}

#[tonic::async_trait]
impl CopySource for CopyService {
    type ReadPieceStream = ReplyStream<CopyData>;

    async fn configuration(&self, request: Request<SourceRequest>) -> Reply<ConfigurationReply> {
        let (peer, source) = split(request)?;
        configuration::pack(&self.offered(&peer, Some(source))?.0, &self.host.config.state_dir)
            .await
            .map(Response::new)
            .map_err(failed)
    }

    async fn dump_database(&self, request: Request<DumpRequest>) -> Reply<DatabaseDump> {
        let (peer, request) = split(request)?;
        let SchemaRequest { source, tag, major, added_members } = request.schema.unwrap_or_default();
        let (node, database) = self.offered(&peer, source)?;
        schema::dump_for_copy(
            &node,
            &database,
            schema::Wanted {
                tag: &tag,
                major,
                is_supplement: request.is_supplement,
                added_members: &added_members,
            },
            &self.host.config.state_dir,
            request.is_replicated,
        )
        .await
        .map(Response::new)
        .map_err(failed)
    }

    async fn count_ddl(&self, request: Request<SchemaRequest>) -> Reply<RowCount> {
        let (peer, SchemaRequest { source, tag, .. }) = split(request)?;
        let (node, database) = self.offered(&peer, source)?;
        let session = publisher::connect(&node, &database, &tag).await.map_err(failed)?;
        Ok(Response::new(RowCount { rows: schema::count_ddl(&session, &tag).await.map_err(failed)? }))
    }

    async fn take_snapshot(&self, request: Request<TakeSnapshotRequest>) -> Reply<CopySnapshot> {
        let (peer, mut request) = split(request)?;
        let (node, database) = self.offered(&peer, request.source.take())?;
        snapshot::take(node, database, &request).await.map(Response::new).map_err(failed)
    }

    async fn renew_snapshot(&self, request: Request<SnapshotRequest>) -> Reply<CopySnapshot> {
        let (peer, request) = split(request)?;
        Ok(Response::new(self.snapshot(&peer, request).await?.exported.clone()))
    }

    async fn release_snapshot(&self, request: Request<SourceRequest>) -> Reply<CopySnapshot> {
        let (peer, source) = split(request)?;
        snapshot::release(&self.offered(&peer, Some(source))?.0).await.map_err(failed)?;
        Ok(Response::new(CopySnapshot::default()))
    }

    async fn describe_table(&self, request: Request<PieceRequest>) -> Reply<SourceTable> {
        Ok(Response::new(self.table(request).await?.2))
    }

    async fn read_piece(&self, request: Request<PieceRequest>) -> Reply<Self::ReadPieceStream> {
        let (snapshot, request, table) = self.table(request).await?;
        let wire = reader::read(&snapshot, &request, &table).await.map_err(failed)?;
        // The snapshot's watcher has to run for as long as the reader.
        let batches = futures::stream::try_unfold((wire, snapshot), |(mut wire, snapshot)| async move {
            Ok(wire.copy_data().await.map_err(failed)?.map(|batch| (batch, (wire, snapshot))))
        });
        // The empty batch proves that the stream was not cut.
        Ok(Response::new(Box::pin(futures::StreamExt::chain(
            batches,
            futures::stream::iter([Ok(CopyData::default())]),
        ))))
    }

    async fn count_unchanged(&self, request: Request<PieceRequest>) -> Reply<RowCount> {
        let (snapshot, request, table) = self.table(request).await?;
        Ok(Response::new(RowCount {
            rows: reader::count_unchanged(&snapshot, &request, &table).await.map_err(failed)?,
        }))
    }

    async fn list_large_objects(&self, request: Request<ListLargeObjectsRequest>) -> Reply<LargeObjectList> {
        let (peer, request) = split(request)?;
        let (node, database) = self.offered(&peer, request.source)?;
        large_objects::list(&node, &database, request.after).await.map(Response::new).map_err(failed)
    }
}
