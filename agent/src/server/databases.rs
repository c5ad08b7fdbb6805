//! The service by which coordinators add, suspend and remove databases. A call ends when its caller disconnects.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use pgleap_host::state::fencing_tokens::FencingTokens;
use pgleap_proto::agent::databases_server::Databases;
use pgleap_proto::agent::{
    DatabaseAction, DatabaseReply, DatabaseRequest, ListDatabasesReply, ListDatabasesRequest,
};
use pgleap_system::error::StepError;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use super::callers::Callers;
use super::traffic::refused;
use crate::databases::{self, Database};
use crate::monitor::Monitor;
use crate::run::Runner;

pub(super) struct DatabaseService {
    pub(super) callers: Callers,
    pub(super) tokens: Arc<FencingTokens>,
    pub(super) runner: Arc<Runner>,
    pub(super) monitor: Arc<Monitor>,
    /// The calls in progress, by the slot on their node.
    pub(super) calls: Mutex<HashMap<String, CancellationToken>>,
}

fn failed(error: StepError) -> Status {
    error.into_status(Code::FailedPrecondition)
}

#[tonic::async_trait]
impl Databases for DatabaseService {
    async fn list_databases(
        &self,
        request: Request<ListDatabasesRequest>,
    ) -> Result<Response<ListDatabasesReply>, Status> {
        self.callers.acts(&request, "list databases").await?;
        let databases =
            databases::list(&request.into_inner().node.unwrap_or_default()).await.map_err(failed)?;
        Ok(Response::new(ListDatabasesReply { databases }))
    }

    async fn change_database(
        &self,
        request: Request<DatabaseRequest>,
    ) -> Result<Response<DatabaseReply>, Status> {
        self.callers.acts(&request, "change the replicated databases").await?;
        let (mut request, superseded) = (request.into_inner(), CancellationToken::new());
        let operation = request.cluster.as_ref().map(|cluster| cluster.operation.clone()).unwrap_or_default();
        let cx = self.runner.context(&(operation, "database".to_owned()), Default::default(), false);
        if let Some(login) = &mut request.upstream {
            crate::certificates::locate(&cx.config.state_dir, &cx.operation, login);
        }
        let database = Database::new(cx, &request, &self.monitor).map_err(failed)?;
        let _ended = superseded.clone().drop_guard();
        if request.action() != DatabaseAction::Check {
            self.tokens.admit(request.token.as_ref()).await.map_err(refused)?;
            let mut calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
            calls.retain(|_, call| !call.is_cancelled());
            if let Some(earlier) = calls.insert(database.own.slot.clone(), superseded.clone()) {
                earlier.cancel();
            }
        }
        let lsn = superseded.run_until_cancelled(Box::pin(database.run())).await;
        let lsn = lsn.ok_or_else(|| Status::aborted("the call has been superseded"))?.map_err(failed)?;
        Ok(Response::new(DatabaseReply { lsn: lsn.0 }))
    }
}
