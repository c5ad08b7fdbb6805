//! `pgleap ddl`: the statements that have not run on the subscriber.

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
        name: String,
        /// The id from "pgleap status"
        id: Option<String>,
    },
    /// Replay a statement again, after you have fixed the cause
    Retry(Target),
    /// Mark a statement as done, after you have made the change on the subscriber
    Done(Target),
}

#[derive(Debug, Args)]
pub struct Target {
    /// Cluster or operation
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
        };
        let reply =
            connection.open().await?.ddl(DdlRequest { name, action: action.into(), id }).await?.into_inner();
        let text = match (action, reply.statements.first().map(|one| one.outcome.as_str())) {
            (DdlAction::Show, None) => {
                "no statement is left; if replication has stopped at one, \"pgleap status\" has its id"
                    .to_owned()
            }
            (DdlAction::Show, _) => Vec::from_iter(reply.statements.iter().map(describe)).join("\n\n"),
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
fn describe(DdlStatement { id, database, role, search_path, statement, outcome }: &DdlStatement) -> String {
    let state = match outcome.as_str() {
        "" => "not applied yet",
        "later" => "running beside replication",
        outcome => outcome,
    };
    let header = [
        ("id", id.as_str()),
        ("database", database),
        ("role", role),
        ("search_path", search_path),
        ("state", state),
    ];
    let header = header.map(|(name, value)| format!("-- {name}: {}\n", value.replace(char::is_control, " ")));
    header.concat()
        + &statement
            .replace("\r\n", "\n")
            .replace(|c: char| c.is_control() && !"\n\t".contains(c), "\u{fffd}")
}
