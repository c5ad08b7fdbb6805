//! `pgleap ddl run`: runs SQL on the subscriber alone, and waits for the result.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pgleap_proto::agent::{DdlAction, DdlStatement};
use pgleap_proto::fleet::DdlRequest;
use pgleap_proto::{Code, Diagnostic};
use pgleap_system::text_file;

use super::output::Out;
use super::{Connection, Failure, Outcome};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_FAILURES: u32 = 60;

#[derive(Debug, Args)]
pub struct Run {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// The database in which the SQL runs
    #[arg(long, value_name = "NAME")]
    database: String,
    /// Read the SQL from this file
    #[arg(short, long, value_name = "FILE", required_unless_present = "command")]
    file: Option<PathBuf>,
    /// The SQL itself
    #[arg(short, long, value_name = "SQL", conflicts_with = "file", allow_hyphen_values = true)]
    command: Option<String>,
}

impl Run {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let Run { name, database, file, command } = self;
        let script = file.as_deref().map(text_file::read).transpose()?.or(command).unwrap_or_default();
        let request = DdlRequest { name: name.clone(), database, ..DdlRequest::default() };
        let id = call(connection, DdlAction::Run, DdlRequest { script, ..request.clone() }).await?.id;
        let request = DdlRequest { id: id.clone(), ..request };
        out.notice(&format!("running maintenance {id}; it continues after Ctrl-C"));
        let result = tokio::select! {
            result = wait(connection, out, &request) => result?,
            _ = tokio::signal::ctrl_c() => {
                let error = Diagnostic::new(Code::MaintenanceInProgress, "stopped waiting for the maintenance");
                let hint = format!("Follow it with \"pgleap status {name}\", or run \"pgleap ddl cancel {name} {id}\".");
                return Err(error.with_hint(hint).into());
            }
        };
        if result.outcome != "done" {
            // A failure blocks a switchover only until an operator has seen it.
            call(connection, DdlAction::Done, request).await?;
            let error =
                Diagnostic::new(Code::MaintenanceFailed, format!("the maintenance {}", result.outcome));
            return Err(error.with_detail(result.notes.join(" ")).into());
        }
        for note in &result.notes {
            out.notice(note);
        }
        Ok(if out.json { out.value(&result) } else { out.line("the maintenance is done") }?)
    }
}

/// Outlasts restarts of the agent and of the coordinators.
async fn wait(connection: &Connection, out: &Out, request: &DdlRequest) -> Result<DdlStatement, Failure> {
    let mut failures = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match call(connection, DdlAction::Poll, request.clone()).await {
            Ok(script) if script.outcome != "pending" => return Ok(script),
            Ok(_) => failures = 0,
            Err(_) if failures < MAX_FAILURES => failures += 1,
            Err(error) => {
                out.notice("the maintenance may continue; see \"pgleap status\"");
                return Err(error);
            }
        }
    }
}

async fn call(
    connection: &Connection,
    action: DdlAction,
    request: DdlRequest,
) -> Result<DdlStatement, Failure> {
    let reply = connection.open().await?.ddl(DdlRequest { action: action.into(), ..request }).await?;
    reply.into_inner().statements.pop().ok_or_else(|| {
        let error =
            Diagnostic::new(Code::MaintenanceFailed, "the subscriber has no record of the maintenance");
        error.with_hint("After a failover, run the command again.").into()
    })
}
