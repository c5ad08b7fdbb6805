//! `pgleap ddl`: the statements that have not run on the subscriber, and those that run there alone.

use clap::{Args, Subcommand};
use pgleap_proto::agent::{DdlAction, DdlStatement};
use pgleap_proto::fleet::DdlRequest;
use pgleap_proto::{Code, Diagnostic};

use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Subcommand)]
pub enum Ddl {
    /// Print the statements that are left, or the one with this id
    Show {
        /// Cluster or operation
        #[arg(value_parser = super::values::name)]
        name: String,
        /// The id from "pgleap status"
        id: Option<String>,
    },
    /// Replay a statement again, after you have fixed the cause
    Retry(Target),
    /// Mark a statement as done, after you have made the change on the subscriber
    Done(Target),
    /// Run maintenance on the subscriber alone, such as a wider key or a new index, and record it
    Run(super::maintenance::Run),
    /// Stop maintenance that is running, and roll back its open transaction
    Cancel(Target),
    /// Print the maintenance that has run on either cluster
    History {
        /// Cluster or operation
        #[arg(value_parser = super::values::name)]
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct Target {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// The id from "pgleap status"
    id: String,
}

impl Ddl {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let (action, Target { name, id }) = match self {
            Ddl::Show { name, id } => (DdlAction::Show, Target { name, id: id.unwrap_or_default() }),
            Ddl::Retry(target) => (DdlAction::Retry, target),
            Ddl::Done(target) => (DdlAction::Done, target),
            Ddl::Cancel(target) => (DdlAction::Cancel, target),
            Ddl::History { name } => (DdlAction::History, Target { name, id: String::new() }),
            Ddl::Run(run) => return run.run(connection, out).await,
        };
        let reply = connection
            .open()
            .await?
            .ddl(DdlRequest { name, action: action.into(), id, ..DdlRequest::default() })
            .await?
            .into_inner();
        let text = match (action, reply.statements.first().map(|one| one.outcome.as_str())) {
            (DdlAction::Show, None) => {
                "no statement is left; if replication has stopped at one, \"pgleap status\" has its id"
                    .to_owned()
            }
            (DdlAction::History, None) => "no maintenance has run".to_owned(),
            (DdlAction::Cancel, _) => "the maintenance is being canceled".to_owned(),
            (DdlAction::Done, _) if reply.statements.iter().any(|one| one.is_maintenance) => {
                "the maintenance no longer blocks a switchover".to_owned()
            }
            (DdlAction::Show | DdlAction::History, _) => {
                Vec::from_iter(reply.statements.iter().map(describe)).join("\n\n")
            }
            (_, None) => "replication will skip the statement".to_owned(),
            (_, Some("done" | "")) => "the statement is done".to_owned(),
            (_, Some("later")) => "the agent will run the statement beside replication".to_owned(),
            (_, Some(outcome)) => {
                let error =
                    Diagnostic::new(Code::DdlNotResolved, format!("the statement has not run: {outcome}"));
                return Err(error
                    .with_hint("Fix the cause, or make the change yourself and run \"pgleap ddl done\".")
                    .into());
            }
        };
        Ok(if out.json { out.value(&reply) } else { out.line(&text) }?)
    }
}

/// The operator decides from this what to run, so no control character may hide a part of it.
fn describe(one: &DdlStatement) -> String {
    let DdlStatement { id, database, role, search_path, statement, outcome, node, at, .. } = one;
    let state = match outcome.as_str() {
        "" => "not applied yet",
        "later" => "running beside replication",
        "pending" => "running",
        outcome => outcome,
    };
    let header = [
        ("id", id.as_str()),
        ("database", database),
        if one.is_maintenance { ("node", node) } else { ("role", role) },
        if one.is_maintenance { ("queued", at) } else { ("search_path", search_path) },
        ("state", state),
    ];
    let notes = one.notes.iter().map(|note| ("note", note.as_str()));
    let header = header
        .into_iter()
        .chain(notes)
        .map(|(name, value)| format!("-- {name}: {}\n", value.replace(char::is_control, " ")));
    String::from_iter(header)
        + &statement
            .replace("\r\n", "\n")
            .replace(|c: char| c.is_control() && !"\n\t".contains(c), "\u{fffd}")
}
