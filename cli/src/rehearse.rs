//! `pgleap rehearse`: runs an upgrade up to the switchover, reports its duration, and undoes it. It uses the
//! requests of the other subcommands, so if it is interrupted, the operation remains, labelled as a rehearsal.

use std::time::Instant;

use clap::Args;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::bytes;
use pgleap_proto::fleet::{
    CancelRequest, CompareStatementsReply, OperationStatus, StartRequest, TrySwitchoverReply,
    TrySwitchoverRequest,
};
use pgleap_proto::traffic::Side;
use serde::Serialize;

use super::client::request_id;
use super::output::{Out, Tone};
use super::rehearse_command::CommandResult;
use super::{Connection, Failure, Outcome, format, rehearse_command, statements, switchover, watch};

#[derive(Debug, Args)]
pub struct Rehearse {
    /// Cluster name in the fleet file
    #[arg(value_parser = super::values::name)]
    cluster: String,
    /// Start even if `check` reports warnings
    #[arg(long)]
    accept_warnings: bool,
    /// Findings to accept in the dry run of the switchover; see `pgleap switchover --help` for the values
    #[arg(long, value_delimiter = ',', value_name = "WHAT")]
    accept: Vec<String>,
    /// Run this shell command with PGHOST and PGPORT pointing to a standby of the new cluster. Access is
    /// read-only; a nonzero exit code counts as a finding
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Do not undo the operation; turn it into a real upgrade that is ready for switchover
    #[arg(long)]
    keep: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Print every step, not only the phases and the steps that fail or wait
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    statements: statements::Options,
}

/// The results, as `--json` prints them.
#[derive(Debug, Default, Serialize)]
struct Report {
    operation: String,
    /// The time until the operation was ready for switchover.
    seconds: f64,
    /// The status before the operation was undone, with the duration of each phase.
    status: OperationStatus,
    /// `None` if the cluster has nothing that routes clients, or if `switchover_refused` is set.
    switchover: Option<TrySwitchoverReply>,
    switchover_refused: String,
    statements: Option<CompareStatementsReply>,
    statements_refused: String,
    /// `None` without `--run`.
    command: Option<CommandResult>,
    /// WAL that the old cluster wrote meanwhile, estimated from the last minutes. The slots retain about as much.
    wal_bytes: u64,
}

impl Rehearse {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let Rehearse { cluster, accept_warnings, accept, run, keep, yes, verbose, statements } = self;
        let statements = statements.request(&cluster)?;
        let command = match run {
            Some(command) => Some((command, rehearse_command::standby(connection, &cluster).await?)),
            None => None,
        };
        if !yes {
            let effect = "The rehearsal builds the new cluster, with a copy of all data. Replication slots retain WAL \
                          on the old cluster until the rehearsal is undone. No clients are moved.";
            out.confirm(&format!("rehearse the upgrade of \"{cluster}\""), effect, false)?;
        }
        let request = StartRequest {
            cluster: cluster.clone(),
            request_id: request_id(),
            accept_warnings,
            rehearsal: true,
            from_rehearsal: false,
        };
        let reply = connection.open().await?.start(request).await?.into_inner();
        super::start::print_accepted(out, &reply.accepted_warnings);
        let operation = reply.operation;
        out.notice(&format!(
            "started rehearsal {operation}; it continues if this command is interrupted; to undo it: pgleap cancel {operation}"
        ));
        let mut report = Report { operation: operation.clone(), ..Report::default() };
        let started = Instant::now();
        let readiness = watch::until_idle(connection, out, &operation, verbose).await;
        report.seconds = started.elapsed().as_secs_f64();
        report.status = watch::status_of(connection, out, &operation).await?;
        let wal = report.status.wal.as_ref().and_then(|wal| wal.kept.as_ref());
        report.wal_bytes = wal.map_or(0, |kept| (kept.bytes_per_second as f64 * report.seconds) as u64);
        if readiness.is_ok() {
            if let Some((command, at)) = &command {
                report.command = Some(rehearse_command::run(out, command, at).await);
            }
            let mut client = connection.open().await?;
            match client.compare_statements(statements).await {
                Ok(reply) => report.statements = Some(reply.into_inner()),
                Err(status) => report.statements_refused = status.message().to_owned(),
            }
            if report.status.traffic.is_some() {
                let request = TrySwitchoverRequest {
                    name: operation.clone(),
                    to: Side::New.into(),
                    accept,
                    list_blockers: false,
                };
                match client.try_switchover(request).await {
                    Ok(reply) => report.switchover = Some(reply.into_inner()),
                    Err(status) => report.switchover_refused = status.message().to_owned(),
                }
            }
        }
        let is_rehearsal = watch::status_of(connection, out, &operation).await?.rehearsal;
        // Leave a failed operation in place for investigation, and one that was made a real upgrade meanwhile.
        let is_kept = readiness.is_err() || keep || !is_rehearsal;
        let outcome = match readiness {
            Ok(()) if !is_kept => undo(connection, out, &operation, verbose).await,
            Ok(()) if is_rehearsal => convert(connection, &operation).await,
            other => other,
        };
        if out.json {
            out.value(&report)?;
        } else {
            for line in render(&report, out) {
                out.line(&line)?;
            }
        }
        out.notice(&match (is_kept, &outcome) {
            (true, _) => format!(
                "the operation was not undone; inspect it with \"pgleap status {operation}\", then run: pgleap cancel {operation}"
            ),
            (false, Ok(())) => format!("the rehearsal was undone; next: pgleap start {cluster}"),
            (false, Err(_)) => format!("could not undo the rehearsal completely; next: pgleap status {operation}"),
        });
        outcome.and_then(|()| report.outcome())
    }
}

async fn convert(connection: &Connection, operation: &str) -> Outcome {
    let request = StartRequest {
        cluster: operation.to_owned(),
        request_id: request_id(),
        from_rehearsal: true,
        ..StartRequest::default()
    };
    connection.open().await?.start(request).await?;
    Ok(())
}

async fn undo(connection: &Connection, out: &mut Out, operation: &str, verbose: bool) -> Outcome {
    let request = CancelRequest { name: operation.to_owned(), request_id: request_id(), accept: Vec::new() };
    connection.open().await?.cancel(request).await?;
    watch::until_idle(connection, out, operation, verbose).await
}

impl Report {
    /// The exit code is that of the subcommands that a rehearsal combines.
    fn outcome(&self) -> Outcome {
        let aborted = self.switchover.as_ref().is_some_and(|reply| !reply.reason.is_empty());
        let regressed = self.statements.as_ref().is_some_and(statements::has_findings)
            || !self.statements_refused.is_empty();
        let failed = self.command.as_ref().is_some_and(|result| result.code != Some(0));
        match (aborted || !self.switchover_refused.is_empty(), regressed || failed) {
            (true, _) => Err(Failure::Aborted),
            (false, true) => Err(Failure::NeedsAttention),
            (false, false) => Ok(()),
        }
    }
}

fn render(report: &Report, out: &Out) -> Vec<String> {
    let OperationStatus { cluster, old_major, new_major, phases, .. } = &report.status;
    let title = format!("rehearsal of {cluster}, PostgreSQL {} -> {new_major}", PgVersion(*old_major));
    let mut lines = vec![out.paint(Tone::Strong, &title)];
    let width = phases.iter().map(|phase| phase.name.len()).max().unwrap_or_default();
    for phase in phases.iter().filter(|phase| phase.seconds > 0.0 || phase.complete) {
        let open = if phase.complete { "" } else { ", incomplete" };
        lines.push(format!("  {:<width$}  {}{open}", phase.name, format::seconds(phase.seconds)));
    }
    lines.push(format!("  {:<width$}  {}", "total", format::seconds(report.seconds)));
    if report.wal_bytes > 0 {
        let wal = bytes(report.wal_bytes);
        lines.push(format!(
            "  the old cluster wrote about {wal} of WAL meanwhile; its slots retain most of that"
        ));
    }
    super::status::render_apply_rates(out, &report.status, &mut lines);
    if let Some(CommandResult { code, seconds }) = &report.command {
        let seconds = format::seconds(*seconds);
        lines.push(match code {
            Some(0) => format!("  the command succeeded in {seconds}"),
            Some(code) => {
                out.paint(Tone::Bad, &format!("  the command failed with exit code {code} after {seconds}"))
            }
            None => {
                out.paint(Tone::Bad, &format!("  the command was terminated by a signal after {seconds}"))
            }
        });
    }
    lines.push(String::new());
    if let Some(reply) = &report.switchover {
        lines.push(format!("Switchover: {}", switchover::render_dry_run(out, reply)));
    } else if !report.switchover_refused.is_empty() {
        lines.push(
            out.paint(Tone::Bad, &format!("The switchover would be refused: {}", report.switchover_refused)),
        );
    }
    if let Some(reply) = &report.statements {
        lines.push(String::new());
        lines.extend(statements::render(reply, out));
    } else if !report.statements_refused.is_empty() {
        lines.push(format!("Statements were not compared: {}", report.statements_refused));
    }
    lines
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::PhaseTime;

    use super::*;

    #[test]
    fn report_has_durations_and_refusals() {
        let phase = |name: &str, seconds: f64| PhaseTime { name: name.into(), seconds, complete: true };
        let status = OperationStatus {
            cluster: "ledger".into(),
            old_major: 15,
            new_major: 18,
            phases: vec![phase("seed", 4000.0), phase("upgrade", 41.0)],
            ..OperationStatus::default()
        };
        let report = Report {
            seconds: 4030.0,
            status,
            switchover_refused: "pooler p1 is unreachable".into(),
            statements_refused: "no pg_stat_statements".into(),
            command: Some(CommandResult { code: Some(2), seconds: 3.0 }),
            wal_bytes: 5 << 30,
            ..Report::default()
        };
        let expected = "\
rehearsal of ledger, PostgreSQL 15 -> 18
  seed     1h 06m
  upgrade  41.0 s
  total    1h 07m
  the old cluster wrote about 5.0 GB of WAL meanwhile; its slots retain most of that
  the command failed with exit code 2 after 3.0 s

The switchover would be refused: pooler p1 is unreachable
Statements were not compared: no pg_stat_statements";
        assert_eq!(render(&report, &Out::captured(false)).join("\n"), expected);
        assert!(matches!(report.outcome(), Err(Failure::Aborted)));
    }
}
