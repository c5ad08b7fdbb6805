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
mod open_files;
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

use pgleap_core::codes::{Occasion, code};
use pgleap_core::format;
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
Getting started: `pgleap fleet import` describes a Patroni cluster, `pgleap fleet apply FILE` loads that
description, and `pgleap check CLUSTER` tells you what to do next. For certificates, see `pgleap pki --help`.

Exit codes:
  0  success
  1  refused or failed; stderr gives the cause, a hint and a code for `pgleap explain`
  2  invalid usage
  3  `check` found errors
  4  no coordinator is reachable
  5  the operation stopped and needs an operator (`watch`, `cancel --wait`, `finish`)
  6  `switchover` or `reverse` was aborted and clients remain on the same cluster, or `rehearse` found
     that the switchover would be aborted
  7  the operation is idle and has a replication problem (`watch --until-idle`), the subscriber lacks
     schema changes (`diff`), rows differ (`validate`, `resync`), or a statement has a more expensive
     plan (`statements`, `rehearse`)

Environment:
  PGLEAP_COORDINATOR       comma-separated coordinator hosts; the default port is 7430
  PGLEAP_TLS_DIR           directory with an operator's or viewer's ca.crt, tls.crt and tls.key
  PGLEAP_CONTEXT           fleet in ~/.config/pgleap/config.toml; replaces the two variables above
  PGLEAP_PATRONI_PASSWORD  password for `fleet import --user`
  NO_COLOR                 disables colored output";

/// Upgrades PostgreSQL clusters across major versions while they serve traffic. Every step can be undone.
#[derive(Debug, Parser)]
#[command(name = "pgleap", version, after_help = EXIT_CODES, max_term_width = 110)]
pub struct Cli {
    #[command(flatten)]
    connection: Connection,

    /// Print JSON on stdout (one object, or one object per line for streams)
    #[arg(long, global = true)]
    json: bool,

    #[command(subcommand)]
    verb: Verb,
}

/// Where the coordinator is and who asks.
#[derive(Debug, Clone, Args)]
pub struct Connection {
    /// Comma-separated coordinators, as host or host:port; any member redirects to the Raft leader [env:
    /// PGLEAP_COORDINATOR] [default: 127.0.0.1:7430]
    #[arg(long, global = true, value_name = "ADDR")]
    coordinator: Option<String>,

    /// Directory with ca.crt, tls.crt and tls.key [env: PGLEAP_TLS_DIR] [default: ~/.config/pgleap/tls]
    #[arg(long, global = true, value_name = "DIR")]
    tls_dir: Option<PathBuf>,

    /// Fleet in ~/.config/pgleap/config.toml that provides the coordinators and the certificate [env:
    /// PGLEAP_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a coordinator
    Serve(serve::Serve),
    /// Create the fleet's CA and certificates
    Pki(pki::Pki),
    /// Apply, show or import the description of hosts and clusters
    Fleet(fleet::Fleet),
    /// Check all prerequisites for a cluster's upgrade. Changes nothing
    Check(check::Check),
    /// Print every step of a cluster's upgrade, with its commands, its host and how it is undone. Changes
    /// nothing
    Plan(plan::Plan),
    /// Run an upgrade up to a dry run of the switchover, report the duration of each phase, compare the plans
    /// of the most expensive statements, and undo everything. No clients are moved
    Rehearse(rehearse::Rehearse),
    /// Start a cluster's upgrade or a rollout. Operations that cannot start yet are queued and start
    /// automatically
    Start(start::Start),
    /// Show the state of operations, what they are waiting for, and the next command to run
    Status(status::Status),
    /// Show the progress of an operation continuously
    Watch(watch::Watch),
    /// Print a link that logs one browser in to the web page
    Web(web::Web),
    /// Explain a code such as PGL-2302: what it means, what to check and how to fix it. Needs no coordinator
    Explain(explain::Explain),
    /// List events and who caused them
    Events(events::Events),
    /// Show the row data that messages omit: differing keys and rows that could not be applied. Operators
    /// only; recorded in the audit log
    Evidence(evidence::Evidence),
    /// Compare the schemas and roles of both clusters, and report missing changes, maintenance, and changes
    /// that can prevent rollback. Operators only; recorded in the audit log
    Diff(diff::Diff),
    /// Compare the rows of both clusters while writes continue, and optionally check the new cluster's
    /// indexes. Changes nothing
    Validate(validate::Validate),
    /// Recreate tables on the subscriber with the publisher's schema and rows, then compare them. Replication
    /// and clients keep running
    Resync(resync::Resync),
    /// Compare the query plans of the most expensive statements on both major versions. Changes nothing.
    /// Operators only; recorded in the audit log
    Statements(statements::Statements),
    /// Show the audit log: who requested what, and which requests were refused
    Audit(audit::Audit),
    /// Send a percentage of reads to the new cluster
    SwitchReads(switch_reads::SwitchReads),
    /// Move writes to the new cluster (the cutover) and start reverse replication to the old cluster
    Switchover(switchover::Switchover),
    /// Roll back: move writes back to the old cluster without data loss
    Reverse(switchover::Switchover),
    /// End an operation and keep the cluster that accepts writes. Rollback is impossible afterwards
    Finish(finish::Finish),
    /// Undo an operation and restore the old cluster's original state. If a switchover is waiting for its
    /// next attempt, abort only the switchover. For a rollout, cancel the operations that have not started
    Cancel(cancel::Cancel),
    /// Retry the step at which an operation stopped
    Retry(retry::Retry),
    /// Declare a host permanently lost: no more steps are undone on it, and switchovers do not wait for it
    Abandon(abandon::Abandon),
    /// Start no further steps of an operation or rollout; steps in progress run to completion
    Hold(hold::Hold),
    /// Resume a held operation or rollout, or continue a rollout despite failed operations
    Proceed(hold::Proceed),
    /// Manage the coordinator group: list, add or remove members, or transfer leadership
    Members(members::Members),
    /// Print a completion script for a shell
    Completions(completions::Completions),
    /// Write a man page for each subcommand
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
