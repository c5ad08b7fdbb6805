//! The service by which coordinators follow the background tasks, and resolve the DDL that these have left.

use std::sync::Arc;

use pgleap_proto::agent::tasks_server::Tasks;
use pgleap_proto::agent::{DdlReply, NodeDdlRequest, TasksReply, TasksRequest};
use tonic::{Code, Request, Response, Status};

use super::callers::Callers;
use crate::monitor::Monitor;

pub(super) struct TaskService {
    pub(super) callers: Callers,
    pub(super) monitor: Arc<Monitor>,
}

#[tonic::async_trait]
impl Tasks for TaskService {
    async fn report(&self, request: Request<TasksRequest>) -> Result<Response<TasksReply>, Status> {
        self.callers.acts(&request, "start background tasks").await?;
        let reply = self.monitor.report(request.into_inner());
        reply.map(Response::new).map_err(|error| error.into_status(Code::FailedPrecondition))
    }

    async fn ddl(&self, request: Request<NodeDdlRequest>) -> Result<Response<DdlReply>, Status> {
        self.callers.acts(&request, "show or resolve DDL").await?;
        let reply = self.monitor.resolve_ddl(request.into_inner()).await;
        reply.map(Response::new).map_err(|error| error.into_status(Code::FailedPrecondition))
    }
}
