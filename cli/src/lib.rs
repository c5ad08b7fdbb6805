//! The `pgleap` command line, with one file for each subcommand.
//!
//! Data goes to stdout, everything else to stderr (`output`). The command line makes no decisions: every
//! subcommand sends a request to the coordinator, except `serve`, `pki`, `explain`, `fleet import`,
//! `local`, `prepare` and the `check` of a connection string.

mod abandon;
mod audit;
mod cancel;
mod check;
mod check_server;
mod client;
mod completions;
mod context;
mod convert;
mod database;
mod ddl;
mod deletions;
mod diff;
mod events;
mod evidence;
mod explain;
mod finish;
mod fleet;
mod help;
mod hold;
mod import;
mod import_postgres;
mod import_rds;
mod libpq;
mod local;
mod maintenance;
mod manual;
mod members;
mod open_files;
mod output;
mod pki;
mod plan;
mod prepare;
mod rehearse;
mod rehearse_command;
mod remote;
mod report;
mod resync;
mod retry;
mod screen;
mod serve;
mod start;
mod statement_file;
mod statements;
mod status;
mod summary;
mod switch_reads;
mod switchover;
mod throttle;
mod traffic;
mod validate;
mod values;
mod watch;
mod web;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, FromArgMatches, Parser, Subcommand};

use context::Environment;
use output::Out;
use pgleap_core::codes::{self, Occasion};
use pgleap_core::format;
use pgleap_proto::traffic::Side;
use pgleap_proto::{Code, Diagnostic};

/// Why a subcommand did not succeed. Each reason has an exit code, listed in `--help`.
#[derive(Debug)]
pub enum Failure {
    /// Exit code 1: the request was refused or failed.
    Refused(Diagnostic),
    /// Exit code 3: the check found errors.
    CheckFailed,
    /// Exit code 4: no coordinator is reachable.
    Unreachable(Diagnostic),
    /// Exit code 5: the operation stopped and needs an operator.
    Stopped,
    /// Exit code 6: the switchover was aborted, and clients remain on the same cluster.
    Aborted,
    /// Exit code 7: replication or the client path has a problem, the schemas or rows differ, or a query plan has regressed.
    NeedsAttention,
}

impl Failure {
    fn exit_code(&self) -> u8 {
        match self {
            Failure::Refused(_) => 1,
            Failure::CheckFailed => 3,
            Failure::Unreachable(_) => 4,
            Failure::Stopped => 5,
            Failure::Aborted => 6,
            Failure::NeedsAttention => 7,
        }
    }
}

impl From<Diagnostic> for Failure {
    fn from(error: Diagnostic) -> Self {
        Failure::Refused(error)
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        let raised = Diagnostic::from_status(&status);
        let of_transport = || Diagnostic::unspecified(status.message());
        if status.code() != tonic::Code::Unavailable {
            return Failure::Refused(raised.unwrap_or_else(of_transport));
        }
        let error = raised.unwrap_or_else(|| of_transport().context("the coordinator is unavailable"));
        let error = error.or_code(Code::NoCoordinator);
        let hint = if error.hint.is_empty() { "Run the command again." } else { "" };
        Failure::Unreachable(error.with_detail("Operations continue without this terminal.").with_hint(hint))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Failure::Refused(Diagnostic::unspecified(format!("could not write output: {error}")))
    }
}

/// The result of a subcommand.
pub type Outcome = Result<(), Failure>;

/// No line is longer than 80 columns, because clap would wrap it again.
const AFTER_HELP: &str = "\
Getting started:
  pgleap check URI --to 18 check a server, with nothing else installed
  pgleap local setup       set up everything for one server; for clusters:
  pgleap pki --help        create the certificates
  pgleap fleet import      describe a running cluster
  pgleap fleet apply FILE  load that description
  pgleap check CLUSTER     find out what to do next

Exit codes:
  0  success
  1  refused or failed; stderr has the cause and a code for `pgleap explain`
  2  invalid usage
  3  `check` found errors
  4  no coordinator is reachable
  5  the operation stopped and needs an operator (`watch`, `cancel --wait`,
     `finish`)
  6  `switchover` or `reverse` was aborted and clients remain on the same
     cluster, or `rehearse` found that the switchover would be aborted
  7  the operation is idle and needs attention (`watch --until-idle`),
     writes have moved but clients cannot connect (`switchover`, `reverse`),
     the subscriber lacks schema changes (`diff`), rows differ (`validate`,
     `resync`), or a statement fails or is slower (`statements`, `rehearse`)

Environment:
  PGLEAP_COORDINATOR       comma-separated coordinators; default port 7430
  PGLEAP_TLS_DIR           directory with your ca.crt, tls.crt and tls.key
  PGLEAP_CONTEXT           fleet in ~/.config/pgleap/config.toml; replaces the
                           two variables above
  PGLEAP_PATRONI_PASSWORD  password for `fleet import --user`
  NO_COLOR                 disables colored output";

/// The section of a subcommand's help for the options that all subcommands share.
const GLOBAL_OPTIONS: &str = "Global options";

/// Major version upgrades of PostgreSQL with near-zero downtime and rollback
#[derive(Debug, Parser)]
#[command(name = "pgleap", version, after_help = AFTER_HELP, max_term_width = 110)]
pub struct Cli {
    #[command(flatten)]
    connection: Connection,

    /// Print JSON on stdout (one object, or one object per line for streams)
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS)]
    json: bool,

    /// Output format; `-o json` is the same as --json
    #[arg(long, short, alias = "format", global = true, help_heading = GLOBAL_OPTIONS, value_name = "FORMAT")]
    output: Option<OutputFormat>,

    #[command(subcommand)]
    command: Command,
}

impl Cli {
    fn is_json(&self) -> bool {
        self.json || self.output == Some(OutputFormat::Json)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum OutputFormat {
    Text,
    Json,
}

/// The coordinators to connect to, and the client's certificate.
#[derive(Debug, Clone, Args)]
pub struct Connection {
    /// Comma-separated coordinators, as host or host:port; any member redirects to the Raft leader [env:
    /// PGLEAP_COORDINATOR] [default: 127.0.0.1:7430]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "ADDR")]
    coordinator: Option<String>,

    /// Directory with ca.crt, tls.crt and tls.key [env: PGLEAP_TLS_DIR] [default: ~/.config/pgleap/tls]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "DIR")]
    tls_dir: Option<PathBuf>,

    /// Fleet in ~/.config/pgleap/config.toml that provides the coordinators and the certificate [env:
    /// PGLEAP_CONTEXT]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "NAME")]
    context: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Apply, show or import the description of hosts and clusters
    Fleet(fleet::Fleet),
    /// Check all prerequisites for a cluster's upgrade; changes nothing
    Check(check::Check),
    /// Print the steps of a cluster's upgrade; changes nothing
    ///
    /// Each step is shown with its host, its commands and how it is undone.
    Plan(plan::Plan),
    /// Run an upgrade up to a dry run of the switchover, then undo it
    ///
    /// Reports the duration of each phase and tries the application's statements and functions. No
    /// clients are moved.
    Rehearse(rehearse::Rehearse),
    /// Start the upgrade of one or more clusters
    ///
    /// Builds the new cluster and replicates to it. Clients stay on the old cluster until `pgleap switchover`.
    /// Operations that cannot start yet are queued and start automatically.
    #[command(visible_alias = "upgrade")]
    Start(start::Start),
    /// Send a percentage of reads to the new cluster
    SwitchReads(switch_reads::SwitchReads),
    /// Move writes to the new cluster and start reverse replication
    #[command(visible_alias = "cutover")]
    Switchover(switchover::Switchover),
    /// Move writes back to the old cluster without data loss
    ///
    /// Rolls back a switchover. To undo the whole upgrade, use `pgleap cancel`.
    #[command(visible_alias = "rollback")]
    Reverse(switchover::Switchover),
    /// Convert an old standby into a new one, after borrowing a member
    Convert(convert::Convert),
    /// Finish the upgrade and drop reverse replication (irreversible)
    ///
    /// The cluster that accepts writes is kept. Rollback is impossible afterwards.
    Finish(finish::Finish),
    /// Show the state of operations and the next command to run
    #[command(visible_alias = "list", alias = "ls")]
    Status(status::Status),
    /// Show the progress of an operation continuously
    Watch(watch::Watch),
    /// List events and who caused them
    Events(events::Events),
    /// List events with the output of the programs that steps run; same as `events --logs`
    #[command(alias = "log")]
    Logs(events::Selection),
    /// Print a link that logs one browser in to the web page
    Web(web::Web),
    /// Show the audit log: who requested what, and which requests were refused
    Audit(audit::Audit),
    /// Start no further steps of an operation or rollout
    ///
    /// Steps in progress run to completion. Clients and replication are not paused.
    #[command(visible_alias = "pause")]
    Hold(hold::Hold),
    /// Continue an operation or rollout that is on hold
    ///
    /// Also continues a rollout despite failed operations. For an operation that has stopped because of an
    /// error, use `pgleap retry`.
    #[command(visible_alias = "resume")]
    Proceed(hold::Proceed),
    /// Retry the step at which an operation stopped
    Retry(retry::Retry),
    /// Undo an operation and restore the old cluster's original state
    ///
    /// If a switchover is waiting for its next attempt, only the switchover is aborted. For a rollout, the
    /// operations that have not started are cancelled.
    #[command(visible_alias = "abort")]
    Cancel(cancel::Cancel),
    /// Declare a host permanently lost
    ///
    /// No more steps are undone on the host, and switchovers do not wait for it. Outside a switchover, `cancel`
    /// or `finish`, only the host of a pooler or balancer can be abandoned.
    Abandon(abandon::Abandon),
    /// Compare the rows of both clusters while writes continue; changes nothing
    ///
    /// Optionally also checks the indexes of the new cluster.
    Validate(validate::Validate),
    /// Compare the schemas and roles of both clusters
    ///
    /// Reports missing changes, maintenance, and changes that can prevent rollback. Operators only; recorded in
    /// the audit log.
    Diff(diff::Diff),
    /// Try the application's statements and functions on the other major version
    ///
    /// Prepares every statement of `pg_stat_statements` and validates every function, compares the plans of the most
    /// expensive ones, and compares what clients' statements cost on both clusters. Only --sample and --sql execute
    /// anything. Operators only; recorded in the audit log.
    Statements(statements::Statements),
    /// Copy tables from the publisher to the subscriber again
    ///
    /// Recreates the tables with the publisher's schema and rows, then compares them. Replication and clients
    /// keep running.
    Resync(resync::Resync),
    /// Start, suspend or end the replication of one database
    #[command(subcommand)]
    Database(database::Database),
    /// Show the row data that messages omit
    ///
    /// Prints the keys of rows that differ, and rows that could not be applied. Operators only; recorded in the
    /// audit log.
    Evidence(evidence::Evidence),
    /// Print the report of an operation for a change record
    Report(report::Report),
    /// Change the rate limit of logical and side-by-side copies, resyncs and validations
    Throttle(throttle::Throttle),
    /// Run maintenance on the subscriber, or resolve DDL that has not run there
    #[command(subcommand)]
    Ddl(ddl::Ddl),
    /// Explain an error code, a check or a step; needs no coordinator
    Explain(explain::Explain),
    /// Set up or remove pgleap for the one server on this host
    #[command(subcommand)]
    Local(local::Local),
    /// Steps of the Ansible playbook that prepares a Patroni cluster
    #[command(subcommand)]
    Prepare(prepare::Prepare),
    /// Run a coordinator
    Serve(serve::Serve),
    /// List, add or remove coordinators, or transfer leadership
    Members(members::Members),
    /// Create the fleet's CA and certificates
    Pki(pki::Pki),
    /// Print a completion script for a shell
    Completions(completions::Completions),
    /// Write a man page for each subcommand
    Manual(manual::Manual),
    /// Print the version of pgleap
    Version,
}

/// Parses the command line and runs the subcommand. `version` is what `--version` prints.
pub fn main(version: &'static str) -> ExitCode {
    completions::complete_if_requested();
    let arguments: Vec<_> = std::env::args_os().collect();
    let matches = help::command().version(version).try_get_matches_from(&arguments);
    let matches = matches.unwrap_or_else(|error| help::with_suggestions(error, &arguments).exit());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // Without optimization, the nested checks of a switchover have frames of 300 kB and exceed the default of 2 MB.
    match tokio::runtime::Builder::new_multi_thread().thread_stack_size(8 << 20).enable_all().build() {
        Ok(runtime) => runtime.block_on(execute(cli, matches.subcommand_name().unwrap_or_default(), version)),
        Err(error) => {
            Out::new(false).notice(&format!("error: could not start worker threads: {error}"));
            ExitCode::FAILURE
        }
    }
}

async fn execute(cli: Cli, subcommand: &str, version: &str) -> ExitCode {
    let mut out = Out::new(cli.is_json());
    let environment = Environment::read();
    let connection = match &cli.command {
        Command::Serve(_) => Ok(cli.connection.for_service(environment)),
        // These need no coordinator.
        Command::Pki(_)
        | Command::Prepare(_)
        | Command::Explain(_)
        | Command::Completions(_)
        | Command::Manual(_)
        | Command::Version => Ok(cli.connection),
        _ => cli.connection.resolved(environment),
    };
    let outcome = match connection {
        Ok(connection) => run(cli.command, &connection, version, &mut out).await,
        Err(failure) => Err(failure),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Failure::Refused(error) | Failure::Unreachable(error) = &failure {
                out.error(error, &codes::shown(Occasion::Command(subcommand), error));
            }
            ExitCode::from(failure.exit_code())
        }
    }
}

async fn run(command: Command, connection: &Connection, version: &str, out: &mut Out) -> Outcome {
    match command {
        Command::Serve(args) => args.run(connection).await,
        Command::Convert(args) => args.run(connection, out).await,
        Command::Local(args) => args.run(out).await,
        Command::Prepare(args) => args.run(out).await,
        Command::Pki(args) => args.run(out),
        Command::Fleet(args) => args.run(connection, out).await,
        Command::Check(args) => args.run(connection, out).await,
        Command::Plan(args) => args.run(connection, out).await,
        Command::Rehearse(args) => args.run(connection, out).await,
        Command::Start(args) => args.run(connection, out).await,
        Command::Status(args) => args.run(connection, out).await,
        Command::Watch(args) => args.run(connection, out).await,
        Command::Web(args) => args.run(connection, out).await,
        Command::Explain(args) => args.run(out),
        Command::Events(args) => args.run(connection, out).await,
        Command::Logs(args) => args.print(connection, out, true).await,
        Command::Report(args) => args.run(connection, out).await,
        Command::Ddl(args) => args.run(connection, out).await,
        Command::Throttle(args) => args.run(connection, out).await,
        Command::Evidence(args) => args.run(connection, out).await,
        Command::Diff(args) => args.run(connection, out).await,
        Command::Validate(args) => args.run(connection, out).await,
        Command::Database(args) => args.run(connection, out).await,
        Command::Resync(args) => args.run(connection, out).await,
        Command::Statements(args) => args.run(connection, out).await,
        Command::Audit(args) => args.run(connection, out).await,
        Command::Cancel(args) => args.run(connection, out).await,
        Command::SwitchReads(args) => args.run(connection, out).await,
        Command::Switchover(args) => args.run(connection, out, Side::New).await,
        Command::Reverse(args) => args.run(connection, out, Side::Old).await,
        Command::Finish(args) => args.run(connection, out).await,
        Command::Retry(args) => args.run(connection, out).await,
        Command::Abandon(args) => args.run(connection, out).await,
        Command::Hold(args) => args.run(connection, out).await,
        Command::Proceed(args) => args.run(connection, out).await,
        Command::Members(args) => args.run(connection, out).await,
        Command::Completions(args) => args.run(out),
        Command::Manual(args) => args.run(),
        Command::Version if out.json => Ok(out.value(&serde_json::json!({ "version": version }))?),
        Command::Version => Ok(out.line(&format!("pgleap {version}"))?),
    }
}
