//! The operator's command line, with one file for each verb.
//!
//! Data goes to stdout, everything else to stderr (`output`). The command line decides nothing: every verb
//! sends a request to the coordinator, except `serve`, `pki`, `explain` and `fleet import`.

mod abandon;
mod audit;
mod cancel;
mod check;
mod client;
mod completions;
mod context;
mod diff;
mod events;
mod evidence;
mod explain;
mod finish;
mod fleet;
mod hold;
mod import;
mod import_postgres;
mod manual;
mod members;
mod output;
mod pki;
mod plan;
mod rehearse;
mod rehearse_command;
mod resync;
mod retry;
mod screen;
mod serve;
mod start;
mod statements;
mod status;
mod summary;
mod switch_reads;
mod switchover;
mod text_file;
mod traffic;
mod validate;
mod watch;
mod web;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::codes::{Occasion, code};
use crate::format;
use context::Environment;
use output::Out;
use pgleap_proto::traffic::Side;

/// Why a verb did not succeed. Each reason has an exit code, listed in `--help`.
#[derive(Debug)]
pub enum Failure {
    /// Exit code 1: the request was refused or failed. The message says what, where and why, and what to do.
    Refused(String),
    /// Exit code 3: the check found errors.
    CheckFailed,
    /// Exit code 4: no coordinator could be reached.
    Unreachable(String),
    /// Exit code 5: the operation stopped and waits for the operator.
    Stopped,
    /// Exit code 6: the switchover was tried and rolled back. Clients are where they were.
    TakenBack,
    /// Exit code 7: the operation waits at the gate, and one side does not follow the other, or lacks its
    /// definitions, or rows differ.
    NeedsAttention,
}

impl Failure {
    fn code(&self) -> u8 {
        match self {
            Failure::Refused(_) => 1,
            Failure::CheckFailed => 3,
            Failure::Unreachable(_) => 4,
            Failure::Stopped => 5,
            Failure::TakenBack => 6,
            Failure::NeedsAttention => 7,
        }
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            tonic::Code::Unavailable => Failure::Unreachable(format!(
                "the coordinator went away: {}; the operation goes on without this terminal, ask again",
                status.message()
            )),
            _ => Failure::Refused(status.message().to_owned()),
        }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Failure::Refused(format!("writing output: {error}"))
    }
}

/// The result of a verb.
pub type Outcome = Result<(), Failure>;

const EXIT_CODES: &str = "\
To begin: `pgleap fleet import` describes a cluster that Patroni runs, `pgleap fleet apply FILE` takes the description, and
`pgleap check CLUSTER` says what to do next. Certificates: `pgleap pki --help`

Exit codes:
  0  done
  1  refused or failed; stderr says what, where, why and what to do, with a code for `pgleap explain`
  2  wrong usage
  3  `check` found errors
  4  no coordinator could be reached
  5  the operation stopped and waits for you (`watch`, `cancel --wait`, `finish`)
  6  `switchover` or `reverse` was tried and taken back; clients are where they were. Or `rehearse` found that it would be
  7  nothing goes on by itself, and one side does not follow the other as it should (`watch --until-idle`); or it lacks definitions
     that have to come along (`diff`), or rows differ (`validate`, `resync`), or a statement gets a dearer plan (`statements`, `rehearse`)

Environment:
  PGLEAP_COORDINATOR  hosts of the coordinators, separated by commas; port 7430 unless they say another one
  PGLEAP_TLS_DIR      directory with ca.crt, tls.crt and tls.key of an operator or viewer
  PGLEAP_CONTEXT      fleet of ~/.config/pgleap/config.toml, instead of both
  PGLEAP_PATRONI_PASSWORD  password of `fleet import --user`
  NO_COLOR            no colours";

/// Upgrades PostgreSQL clusters across major versions while they serve traffic, and can take every step back.
#[derive(Debug, Parser)]
#[command(name = "pgleap", version, after_help = EXIT_CODES, max_term_width = 110)]
pub struct Cli {
    #[command(flatten)]
    connection: Connection,

    /// Print data as JSON on stdout (one object; one a line for streams)
    #[arg(long, global = true)]
    json: bool,

    #[command(subcommand)]
    verb: Verb,
}

/// Where the coordinator is and who asks.
#[derive(Debug, Clone, Args)]
pub struct Connection {
    /// Coordinators: host or host:port, separated by commas; any member of the group leads to its leader
    /// [env: PGLEAP_COORDINATOR] [default: 127.0.0.1:7430]
    #[arg(long, global = true, value_name = "ADDR")]
    coordinator: Option<String>,

    /// Directory with ca.crt, tls.crt and tls.key [env: PGLEAP_TLS_DIR] [default: ~/.config/pgleap/tls]
    #[arg(long, global = true, value_name = "DIR")]
    tls_dir: Option<PathBuf>,

    /// Fleet of ~/.config/pgleap/config.toml, which has the coordinators and the certificate [env: PGLEAP_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a coordinator
    Serve(serve::Serve),
    /// Make the fleet's CA and certificates
    Pki(pki::Pki),
    /// Tell the coordinator what hosts and clusters there are, or show it
    Fleet(fleet::Fleet),
    /// Look at every precondition of a cluster's upgrade; changes nothing
    Check(check::Check),
    /// Print every step of a cluster's upgrade: commands, where each runs, how it is taken back; changes nothing
    Plan(plan::Plan),
    /// Carry out a cluster's whole upgrade up to the switchover, say how long each phase took, try the switchover, compare the plans of the
    /// most expensive statements, and take everything back. No client is moved
    Rehearse(rehearse::Rehearse),
    /// Start a cluster's upgrade, or a rollout of many; what may not begin yet is queued and begins by itself
    Start(start::Start),
    /// Show what operations do, what they wait for, and the next command to type
    Status(status::Status),
    /// Follow an operation on the screen
    Watch(watch::Watch),
    /// Print a link that logs one browser in to the web page
    Web(web::Web),
    /// Say what a code such as PGL-2302 means, what to look at and what to type; asks no coordinator
    Explain(explain::Explain),
    /// List what happened, by whom
    Events(events::Events),
    /// Show what messages leave out because rows hold it: keys that differ, rows that could not be applied. For operators; it is noted
    Evidence(evidence::Evidence),
    /// Compare the definitions on both sides, such as tables, functions and roles: what has to come along, what is maintenance, and what
    /// closes the way back. For operators; it is noted
    Diff(diff::Diff),
    /// Compare the rows on both sides while writes go on, and on request check the indexes of the new cluster. Changes nothing
    Validate(validate::Validate),
    /// Recreate tables on the subscriber from the publisher, with definition and rows, while replication and clients continue. Then
    /// compare them
    Resync(resync::Resync),
    /// Compare the plans that both majors make for the most expensive statements. Changes nothing. For operators; it is noted
    Statements(statements::Statements),
    /// List who asked for what, and what was refused
    Audit(audit::Audit),
    /// Let the new side serve a share of the reads
    SwitchReads(switch_reads::SwitchReads),
    /// Move the writes to the new cluster; the old one follows it from then on
    Switchover(switchover::Switchover),
    /// Move the writes back to the old cluster, losing nothing
    Reverse(switchover::Switchover),
    /// Give up the way back: the side that takes the writes stays
    Finish(finish::Finish),
    /// Undo an operation: the old cluster is left as it was found. If a switchover waits for its next try, only that is given up; of a
    /// rollout, what has not begun
    Cancel(cancel::Cancel),
    /// Try the step at which an operation stopped again
    Retry(retry::Retry),
    /// Give up a host that never comes back: nothing more is undone there, and no switchover waits for it
    Abandon(abandon::Abandon),
    /// Begin nothing further of an operation or a rollout; what is under way goes on to its end
    Hold(hold::Hold),
    /// Let a held operation or rollout go on, or a rollout in spite of what failed in it
    Proceed(hold::Proceed),
    /// The group of coordinators: list, add, remove, move leadership
    Members(members::Members),
    /// Print a completion script for a shell
    Completions(completions::Completions),
    /// Write manual pages, one for each verb
    Manual(manual::Manual),
}

/// Parses the command line and runs the subcommand. `version` is what `--version` prints.
pub fn main(version: &'static str) -> ExitCode {
    completions::answer_shell();
    let typed = Cli::command().version(version).get_matches();
    let cli = Cli::from_arg_matches(&typed).unwrap_or_else(|error| error.exit());
    carry_out(cli, typed.subcommand_name().unwrap_or_default())
}

#[tokio::main]
async fn carry_out(cli: Cli, verb: &str) -> ExitCode {
    let mut out = Out::new(cli.json);
    let environment = Environment::read();
    let connection = match &cli.verb {
        Verb::Serve(_) => Ok(cli.connection.of_service(environment)),
        // They ask no coordinator.
        Verb::Pki(_) | Verb::Explain(_) | Verb::Completions(_) | Verb::Manual(_) => Ok(cli.connection),
        _ => cli.connection.resolved(environment),
    };
    let outcome = match connection {
        Ok(connection) => run(cli.verb, &connection, &mut out).await,
        Err(failure) => Err(failure),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Failure::Refused(message) | Failure::Unreachable(message) = &failure {
                out.error(message, &code(Occasion::Command(verb), message));
            }
            ExitCode::from(failure.code())
        }
    }
}

async fn run(verb: Verb, connection: &Connection, out: &mut Out) -> Outcome {
    match verb {
        Verb::Serve(verb) => verb.run(connection).await,
        Verb::Pki(verb) => verb.run(out),
        Verb::Fleet(verb) => verb.run(connection, out).await,
        Verb::Check(verb) => verb.run(connection, out).await,
        Verb::Plan(verb) => verb.run(connection, out).await,
        Verb::Rehearse(verb) => verb.run(connection, out).await,
        Verb::Start(verb) => verb.run(connection, out).await,
        Verb::Status(verb) => verb.run(connection, out).await,
        Verb::Watch(verb) => verb.run(connection, out).await,
        Verb::Web(verb) => verb.run(connection, out).await,
        Verb::Explain(verb) => verb.run(out),
        Verb::Events(verb) => verb.run(connection, out).await,
        Verb::Evidence(verb) => verb.run(connection, out).await,
        Verb::Diff(verb) => verb.run(connection, out).await,
        Verb::Validate(verb) => verb.run(connection, out).await,
        Verb::Resync(verb) => verb.run(connection, out).await,
        Verb::Statements(verb) => verb.run(connection, out).await,
        Verb::Audit(verb) => verb.run(connection, out).await,
        Verb::Cancel(verb) => verb.run(connection, out).await,
        Verb::SwitchReads(verb) => verb.run(connection, out).await,
        Verb::Switchover(verb) => verb.run(connection, out, Side::New).await,
        Verb::Reverse(verb) => verb.run(connection, out, Side::Old).await,
        Verb::Finish(verb) => verb.run(connection, out).await,
        Verb::Retry(verb) => verb.run(connection, out).await,
        Verb::Abandon(verb) => verb.run(connection, out).await,
        Verb::Hold(verb) => verb.run(connection, out).await,
        Verb::Proceed(verb) => verb.run(connection, out).await,
        Verb::Members(verb) => verb.run(connection, out).await,
        Verb::Completions(verb) => verb.run(out),
        Verb::Manual(verb) => verb.run(),
    }
}
