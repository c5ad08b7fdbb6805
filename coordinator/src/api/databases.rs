//! `database`: starts, suspends or ends the replication of one database.

use std::time::Duration;

use pgleap_core::state::databases::{Request, requested_change};
use pgleap_core::state::{Command, Operation, Status as Lifecycle};
use pgleap_proto::fleet::set_database_request::Goal;
use pgleap_proto::fleet::{DatabaseStatus, SetDatabaseReply, SetDatabaseRequest};
use pgleap_proto::states::DatabaseState;
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::Api;
use super::error::{find, invalid, precondition, refused, require_native_replication};
use crate::raft::audit::Authorized;

/// PostgreSQL's limit.
const MAX_NAME_BYTES: usize = 63;
const MAX_SUSPENSION_SECONDS: u32 = 24 * 3600;
const MAX_EXCLUSIONS: usize = 1000;

impl Api {
    pub(super) async fn change_database(
        &self,
        caller: &Authorized,
        request: SetDatabaseRequest,
    ) -> Result<SetDatabaseReply, Status> {
        let error = |message: &str| Diagnostic::new(Code::DatabaseNotChanged, message);
        let (name, seconds) = (&request.database, request.suspend_seconds);
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
            return Err(invalid(error("a database name must have 1 to 63 bytes, and no control characters")));
        }
        let wanted = match request.goal() {
            Goal::Replicate => Request::Replicate,
            Goal::Exclude => Request::Exclude,
            Goal::Suspend if (1..=MAX_SUSPENSION_SECONDS).contains(&seconds) => {
                Request::Suspend(self.raft.now() + Duration::from_secs(seconds.into()))
            }
            Goal::Suspend => {
                return Err(invalid(error("a suspension must last between one second and 24 hours")));
            }
            Goal::Unspecified => return Err(invalid(error("the request has no goal"))),
        };
        let state = self.raft.read().await.map_err(refused)?.state;
        let known = find(&state, &request.name)?;
        require_native_replication(known, Code::DatabaseNotChanged, "changes of databases")?;
        if !known.is_upgrading() || !known.plan.changes_databases() {
            return Err(precondition(error("the databases of this operation cannot change").with_detail(
                "It must be in progress and replicate DDL, and its plan must support changes of databases.",
            )));
        }
        let (excluded, is_excluded) = (&known.traffic.databases.excluded, wanted == Request::Exclude);
        if is_excluded && excluded.len() >= MAX_EXCLUSIONS {
            return Err(precondition(
                error("too many exclusions").with_hint("Replace some of them with a pattern."),
            ));
        }
        let found = self.agents.list_databases(known).await.map_err(precondition)?;
        let is_pattern = excluded.contains(name) && found.iter().all(|database| database.name != *name);
        let change = match wanted {
            Request::Replicate if is_pattern => None,
            _ => requested_change(known, &found, name, wanted).map_err(precondition)?,
        };
        let is_ready = known.status == Lifecycle::Ready;
        if let Some(change) =
            change.as_ref().filter(|change| is_ready && change.after.state == DatabaseState::Creating)
        {
            self.agents.check_database(known, &change.after, false).await.map_err(precondition)?;
        }
        let is_pending = change.is_some()
            || is_excluded
            || known.traffic.databases.pending.iter().any(|one| one.name() == name);
        let exclusion = (excluded.contains(name) != is_excluded).then(|| Command::ExcludeDatabases {
            operation: known.id.clone(),
            pattern: name.clone(),
            is_excluded,
        });
        let caller_name = caller.peer.to_string();
        if let Some(change) = change
            && let Err(refusal) =
                self.raft.propose(&caller_name, None, Command::change_database(known, change)).await
        {
            // The driver may have begun the same change while the agents were checking it.
            let state = self.raft.read().await.map_err(refused)?.state;
            if !matches!(requested_change(find(&state, &known.id)?, &found, name, wanted), Ok(None)) {
                return Err(refused(refusal));
            }
        }
        if let Some(exclusion) = exclusion {
            self.raft.propose(&caller_name, None, exclusion).await.map_err(refused)?;
        }
        self.audit.done(caller).await?;
        Ok(SetDatabaseReply { operation: known.id.clone(), is_pending })
    }
}

/// The pending databases, the replicated ones, and then the exclusions.
pub(super) fn present(operation: &Operation) -> Vec<DatabaseStatus> {
    let databases = &operation.traffic.databases;
    let pending = databases.pending.iter().map(|one| DatabaseStatus {
        name: one.name().to_owned(),
        state: one.state.to_string(),
        description: one.describe(),
        error: one.error.clone(),
    });
    let plain = |name: &String, state: DatabaseState| DatabaseStatus {
        name: name.clone(),
        state: state.to_string(),
        description: format!("it is {state}"),
        error: None,
    };
    let replicated =
        operation.plan.databases().iter().map(|one| plain(&one.database, DatabaseState::Replicated));
    let excluded = databases.excluded.iter().map(|pattern| plain(pattern, DatabaseState::Excluded));
    pending
        .chain(replicated)
        .chain(excluded)
        .filter(|_| operation.is_upgrading() && !databases.is_empty())
        .collect()
}
