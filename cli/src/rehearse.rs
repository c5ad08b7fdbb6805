//! `pgleap rehearse`: a whole upgrade on the new hosts up to the switchover, what it took, and everything taken
//! back. It is made of the other verbs: if this terminal goes away, what began is an operation like any other.

use std::time::Instant;

use clap::Args;
use pgleap_proto::fleet::{
    CancelRequest, CompareStatementsReply, OperationStatus, StartRequest, TrySwitchoverReply,
    TrySwitchoverRequest,
};
use pgleap_proto::traffic::Side;
use serde::Serialize;

use super::client::request_id;
use super::output::{Out, Tone};
use super::rehearse_command::Ended;
use super::{Connection, Failure, Outcome, format, rehearse_command, statements, switchover, watch};

#[derive(Debug, Args)]
pub struct Rehearse {
    /// Cluster name in the fleet file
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
    /// Do not undo the operation; leave it ready for switchover
    #[arg(long)]
    keep: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    statements: statements::Options,
}

/// What was found out, for JSON.
#[derive(Debug, Default, Serialize)]
struct Report {
    operation: String,
    /// How long it took until the switchover could have begun.
    seconds: f64,
    /// The status before everything was taken back, with the time of each phase.
    status: OperationStatus,
    /// None: the cluster has nothing that moves clients, or `switchover_refused` says why there is none.
    switchover: Option<TrySwitchoverReply>,
    switchover_refused: String,
    statements: Option<CompareStatementsReply>,
    statements_refused: String,
    /// None: there was no command.
    command: Option<Ended>,
    /// WAL that the old cluster wrote meanwhile, going by the last minutes. The slots keep about as much.
    wal_bytes: u64,
}

impl Rehearse {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let Rehearse { cluster, accept_warnings, accept, run, keep, yes, statements } = self;
        let statements = statements.request(&cluster)?;
        let command = match run {
            Some(command) => Some((command, rehearse_command::replica(connection, &cluster).await?)),
            None => None,
        };
        if !yes {
            let question = format!(
                "Rehearse the upgrade of {cluster}: its data is copied to the new hosts, and slots keep WAL on the old cluster until \
                 everything is taken back. No client is moved."
            );
            out.confirm(&question, "not started", None)?;
        }
        let request = StartRequest { cluster: cluster.clone(), request_id: request_id(), accept_warnings };
        let operation = connection.open().await?.start(request).await?.into_inner().operation;
        out.talk(&format!(
            "operation {operation} began; if this terminal goes away, it goes on; pgleap cancel {operation} takes it back"
        ));
        let mut report = Report { operation: operation.clone(), ..Report::default() };
        let began = Instant::now();
        let stands = watch::settle(connection, out, &operation).await;
        report.seconds = began.elapsed().as_secs_f64();
        report.status = watch::status_of(connection, out, &operation).await?;
        let wal = report.status.wal.as_ref().and_then(|wal| wal.kept.as_ref());
        report.wal_bytes = wal.map_or(0, |kept| (kept.bytes_per_second as f64 * report.seconds) as u64);
        if stands.is_ok() {
            if let Some((command, at)) = &command {
                report.command = Some(rehearse_command::run(out, command, at).await);
            }
            let mut client = connection.open().await?;
            match client.compare_statements(statements).await {
                Ok(reply) => report.statements = Some(reply.into_inner()),
                Err(status) => report.statements_refused = status.message().to_owned(),
            }
            if report.status.traffic.is_some() {
                let request = TrySwitchoverRequest { name: operation.clone(), to: Side::New.into(), accept };
                match client.try_switchover(request).await {
                    Ok(reply) => report.switchover = Some(reply.into_inner()),
                    Err(status) => report.switchover_refused = status.message().to_owned(),
                }
            }
        }
        // A failure is best looked at where it happened.
        let stays = stands.is_err() || keep;
        let ended = if stays { stands } else { take_back(connection, out, &operation).await };
        if out.json {
            out.value(&report)?;
        } else {
            for line in screen(&report, out) {
                out.line(&line)?;
            }
        }
        out.talk(&match (stays, &ended) {
            (true, _) => format!(
                "nothing was taken back; look at it (pgleap status {operation}), then: pgleap cancel {operation}"
            ),
            (false, Ok(())) => format!("everything was taken back; next: pgleap start {cluster}"),
            (false, Err(_)) => format!("not everything could be taken back; next: pgleap status {operation}"),
        });
        ended.and_then(|()| report.verdict())
    }
}

async fn take_back(connection: &Connection, out: &mut Out, operation: &str) -> Outcome {
    let request = CancelRequest { name: operation.to_owned(), request_id: request_id() };
    connection.open().await?.cancel(request).await?;
    watch::settle(connection, out, operation).await
}

impl Report {
    /// Fails like the verbs of which it is made.
    fn verdict(&self) -> Outcome {
        let taken_back = self.switchover.as_ref().is_some_and(|reply| !reply.reason.is_empty());
        let dearer = self.statements.iter().flat_map(|reply| &reply.statements).any(|one| one.dearer);
        let failed = self.command.as_ref().is_some_and(|ended| ended.code != Some(0));
        match (taken_back || !self.switchover_refused.is_empty(), dearer || failed) {
            (true, _) => Err(Failure::TakenBack),
            (false, true) => Err(Failure::NeedsAttention),
            (false, false) => Ok(()),
        }
    }
}

fn screen(report: &Report, out: &Out) -> Vec<String> {
    let OperationStatus { cluster, old_major, new_major, phases, .. } = &report.status;
    let title = format!("rehearsal of {cluster}, PostgreSQL {old_major} -> {new_major}");
    let mut lines = vec![out.paint(Tone::Strong, &title)];
    let width = phases.iter().map(|phase| phase.name.len()).max().unwrap_or_default();
    for phase in phases.iter().filter(|phase| phase.seconds > 0.0 || phase.complete) {
        let open = if phase.complete { "" } else { ", not complete" };
        lines.push(format!("  {:<width$}  {}{open}", phase.name, format::seconds(phase.seconds)));
    }
    lines.push(format!("  {:<width$}  {}", "all", format::seconds(report.seconds)));
    if report.wal_bytes > 0 {
        let wal = format::bytes(report.wal_bytes);
        lines.push(format!(
            "  the old cluster wrote about {wal} of WAL meanwhile, most of which its slots keep so long"
        ));
    }
    if let Some(Ended { code, seconds }) = &report.command {
        let seconds = format::seconds(*seconds);
        lines.push(match code {
            Some(0) => format!("  the command succeeded in {seconds}"),
            Some(code) => {
                out.paint(Tone::Bad, &format!("  the command ended with exit code {code} after {seconds}"))
            }
            None => out.paint(Tone::Bad, &format!("  a signal ended the command after {seconds}")),
        });
    }
    lines.push(String::new());
    if let Some(reply) = &report.switchover {
        lines.push(format!("The switchover: {}", switchover::render_dry_run(out, reply)));
    } else if !report.switchover_refused.is_empty() {
        lines.push(
            out.paint(Tone::Bad, &format!("The switchover would be refused: {}", report.switchover_refused)),
        );
    }
    if let Some(reply) = &report.statements {
        lines.push(String::new());
        lines.extend(statements::screen(reply, out));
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
    fn the_report_names_times_and_what_would_be_refused() {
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
            switchover_refused: "pooler p1 does not answer".into(),
            statements_refused: "no pg_stat_statements".into(),
            command: Some(Ended { code: Some(2), seconds: 3.0 }),
            wal_bytes: 5 << 30,
            ..Report::default()
        };
        let expected = "\
rehearsal of ledger, PostgreSQL 15 -> 18
  seed     1h 06m
  upgrade  41.0 s
  all      1h 07m
  the old cluster wrote about 5.0 GB of WAL meanwhile, most of which its slots keep so long
  the command ended with exit code 2 after 3.0 s

The switchover would be refused: pooler p1 does not answer
Statements were not compared: no pg_stat_statements";
        assert_eq!(screen(&report, &Out::kept(false)).join("\n"), expected);
        assert!(matches!(report.verdict(), Err(Failure::TakenBack)));
    }
}
