//! `pgleap database`: starts, suspends or ends the replication of one database.

use std::time::Duration;

use clap::{Args, Subcommand};
use pgleap_common::units::parse_duration;
use pgleap_proto::fleet::set_database_request::Goal;
use pgleap_proto::fleet::{DatabaseStatus, HoldRequest, ProceedRequest, SetDatabaseRequest, StatusRequest};
use pgleap_proto::states::{DatabaseState, OperationState};
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::client::request_id;
use super::output::Out;
use super::{Connection, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum Database {
    /// Close pgleap's connections to a database, so that you can drop it, rename it or use it as a template
    Suspend {
        #[command(flatten)]
        target: Target,
        /// Resume replication after this time; the publisher retains WAL until then
        #[arg(long = "for", value_name = "DURATION", default_value = "5min", value_parser = parse_duration)]
        duration: Duration,
    },
    /// Resume a suspended database, or copy one that is not replicated
    Replicate(Target),
    /// Do not replicate a database, and drop its copy on the subscriber
    ///
    /// The name may contain * as a wildcard, which applies only to databases that are not replicated yet.
    Exclude {
        #[command(flatten)]
        target: Target,
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct Target {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Current name of the database on the cluster that accepts writes
    database: String,
}

impl Database {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let (Target { name, database }, goal, state, duration) = match self {
            Database::Suspend { target, duration } => {
                (target, Goal::Suspend, DatabaseState::Suspended, duration)
            }
            Database::Replicate(target) => {
                (target, Goal::Replicate, DatabaseState::Replicated, Duration::ZERO)
            }
            Database::Exclude { target, yes } => {
                if !yes {
                    let effect = "Its copy on the subscriber is dropped, so a switchover or rollback leaves it behind.";
                    out.confirm(&format!("exclude database \"{}\"", target.database), effect, true)?;
                }
                (target, Goal::Exclude, DatabaseState::Excluded, Duration::ZERO)
            }
        };
        let (mut client, suspend_seconds) =
            (connection.open().await?, duration.as_secs().try_into().unwrap_or(u32::MAX));
        let request =
            SetDatabaseRequest { name, database: database.clone(), goal: goal.into(), suspend_seconds };
        let waits_for_step = |status: &Status| {
            Diagnostic::from_status(status).is_some_and(|error| error.is(Code::DatabaseInUseByStep))
        };
        let (mut reply, name) = (client.set_database(request.clone()).await, request.name.clone());
        if reply.as_ref().is_err_and(waits_for_step) {
            let status = client.status(StatusRequest { name: name.clone(), brief: true }).await?.into_inner();
            // An operator's own hold is neither replaced nor released.
            let holds = status.operations.iter().all(|operation| operation.held.is_empty());
            if holds {
                client
                    .hold(HoldRequest { name: name.clone(), at: String::new(), request_id: request_id() })
                    .await?;
                out.notice(&format!(
                    "holding the operation; if you interrupt this command, run: pgleap proceed {name}"
                ));
            }
            out.notice("waiting for the steps in progress");
            while reply.as_ref().is_err_and(waits_for_step) {
                tokio::time::sleep(POLL_INTERVAL).await;
                reply = client.set_database(request.clone()).await;
            }
            if holds {
                client.proceed(ProceedRequest { name, request_id: request_id() }).await?;
            }
        }
        let reply = reply?.into_inner();
        if !reply.is_pending {
            out.notice(&format!("\"{database}\" is neither suspended nor excluded"));
            return if out.json { Ok(out.value(&reply)?) } else { Ok(()) };
        }
        let name = reply.operation;
        let mut shown = String::new();
        loop {
            let status = client.status(StatusRequest { name: name.clone(), brief: true }).await?.into_inner();
            let operation = status.operations.into_iter().next().unwrap_or_default();
            let is_ready = operation.is(OperationState::Waiting);
            let now = operation.databases.into_iter().find(|one| one.name == database).unwrap_or_else(|| {
                DatabaseStatus {
                    name: database.clone(),
                    description: "it is not replicated".to_owned(),
                    ..DatabaseStatus::default()
                }
            });
            let line = format!("database \"{database}\": {}", now.description);
            // The subscriber's copy is removed once the operation is ready.
            if now.is(state) || !is_ready && now.is(DatabaseState::Removing) && goal == Goal::Exclude {
                return Ok(if out.json { out.value(&now) } else { out.line(&line) }?);
            }
            let is_kept = now.error.as_ref().is_some_and(|error| error.is(Code::OnlyCopy));
            if is_kept || !is_ready || !now.state().is_some_and(DatabaseState::is_changing) {
                let error =
                    now.error.unwrap_or_else(|| Diagnostic::new(Code::DatabaseNotChanged, now.description));
                return Err(error.context(format!("database \"{database}\"")).into());
            }
            if line != std::mem::replace(&mut shown, line.clone()) {
                out.notice(&line);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
