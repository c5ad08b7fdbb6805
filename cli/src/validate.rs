//! `pgleap validate`: whether both clusters have the same rows.

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use pgleap_common::units::count;
use pgleap_proto::agent::Progress;
use pgleap_proto::fleet::{ComparedNodes, ValidateEvent, ValidateRequest, validate_event};
use pgleap_proto::step::{CheckedIndexesOutput, ValidatedOutput};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;
use tonic::Streaming;

use super::format;
use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, values};

/// The interval between progress lines without a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct Validate {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Compare only these comma-separated tables: schema.table or table, with * as a wildcard
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    tables: Vec<String>,
    /// Compare only about this percentage of each large table, with a different sample each time
    #[arg(long, value_name = "PERCENT", value_parser = values::nonzero_percent)]
    sample: Option<u32>,
    /// Resume the last comparison where it was interrupted
    #[arg(long, conflicts_with_all = ["tables", "sample"])]
    resume: bool,
    /// Also check the indexes of the new cluster with amcheck
    #[arg(long)]
    indexes: bool,
    /// Maximum number of rows to read per second on each cluster [default: from the fleet file]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u64).range(1..))]
    rows_per_second: Option<u64>,
}

/// Estimates the remaining time of a comparison.
struct Estimator {
    /// The time and position of the first progress report.
    first: Option<(Instant, u64)>,
    last_printed: Instant,
}

impl Validate {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = ValidateRequest {
            name: self.name.clone(),
            tables: self.tables.clone(),
            sample_percent: self.sample.unwrap_or_default(),
            resume: self.resume,
            indexes: self.indexes,
            rows_per_second: self.rows_per_second.unwrap_or_default(),
        };
        let events = connection.open().await?.validate(request).await?.into_inner();
        let interrupted = Diagnostic::new(Code::ValidationInterrupted, "the comparison was interrupted")
            .with_hint(format!("To continue it, run \"pgleap validate {} --resume\".", self.name));
        show(events, out, &self.name, interrupted).await
    }
}

/// Shows the progress and the result of a comparison. `interrupted` is the error for an interruption.
pub(super) async fn show(
    mut stream: Streaming<ValidateEvent>,
    out: &mut Out,
    name: &str,
    interrupted: Diagnostic,
) -> Outcome {
    let spinner = if out.terminal && !out.json { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
    spinner.enable_steady_tick(Duration::from_millis(120));
    let mut estimator = Estimator { first: None, last_printed: Instant::now() };
    let (mut nodes, mut is_different) = (ComparedNodes::default(), false);
    loop {
        let event = tokio::select! {
            event = stream.message() => event.map_err(|status| match status.code() {
                tonic::Code::Unavailable | tonic::Code::Unknown => {
                    Failure::Unreachable(interrupted.clone().with_detail("The connection to the coordinator was lost."))
                }
                _ => status.into(),
            })?,
            _ = tokio::signal::ctrl_c() => {
                spinner.finish_and_clear();
                return Err(interrupted.into());
            }
        };
        let Some(ValidateEvent { kind: Some(kind) }) = event else { break };
        if out.json {
            out.value(&ValidateEvent { kind: Some(kind.clone()) })?;
        }
        match kind {
            validate_event::Kind::Nodes(output) => nodes = output,
            validate_event::Kind::Progress(progress) => {
                let text = estimator.text(&progress);
                if !out.terminal && estimator.last_printed.elapsed() >= PROGRESS_INTERVAL {
                    estimator.last_printed = Instant::now();
                    out.notice(&text);
                }
                spinner.set_message(text);
            }
            validate_event::Kind::Log(_) => {}
            validate_event::Kind::Rows(mut output) => {
                if interrupted.is(Code::ResyncContinues) {
                    // They say where rows were saved, which is not part of the result.
                    spinner.suspend(|| output.notes.drain(..).for_each(|note| out.notice(&note)));
                }
                is_different |= !output.differing.is_empty();
                estimator.first = None;
                if !out.json {
                    spinner
                        .suspend(|| rows(out, &nodes, &output).iter().try_for_each(|line| out.line(line)))?;
                }
            }
            validate_event::Kind::Indexes(output) => {
                is_different |= !output.damaged.is_empty();
                if !out.json {
                    spinner.suspend(|| indexes(out, &output).iter().try_for_each(|line| out.line(line)))?;
                }
            }
        }
    }
    spinner.finish_and_clear();
    if nodes.writer.is_empty() {
        let error = Diagnostic::new(Code::ValidationInterrupted, "the comparison ended without a result");
        return Err(error.with_hint("Run the command again.").into());
    }
    if is_different {
        out.notice(&format!("to see the keys of rows that differ: pgleap evidence {name}"));
        if nodes.lacks_resync {
            out.notice("to correct them: see docs/runbook.md, \"Repair rows on the subscriber\"");
        } else {
            out.notice(&format!("to replace a table on the subscriber, with any rows that only it has: pgleap resync {name} --tables TABLE"));
        }
        return Err(Failure::NeedsAttention);
    }
    Ok(())
}

impl Estimator {
    /// `1200 of 6000 rows, 12.0 s left: …`
    fn text(&mut self, progress: &Progress) -> String {
        let Progress { done, total, unit, message, .. } = progress;
        let amount = format::amount(*done, *total, unit);
        let (started, at) = *self.first.get_or_insert((Instant::now(), *done));
        let (now, left) = (done.saturating_sub(at), total.saturating_sub(*done));
        if now == 0 || left == 0 {
            return format!("{amount}: {message}");
        }
        let left = started.elapsed().as_secs_f64() * left as f64 / now as f64;
        format!("{amount}, {} left: {message}", format::seconds(left))
    }
}

/// The result of the row comparison as text.
fn rows(out: &Out, nodes: &ComparedNodes, output: &ValidatedOutput) -> Vec<String> {
    let mut lines = Vec::new();
    for difference in &output.differing {
        let rows = match difference.rows {
            0 => String::new(),
            rows => format!(": {}", count(rows, "row", "rows")),
        };
        let label = out.paint(Tone::Bad, "DIFFERENT");
        lines.push(format!("{label}  {}: {}{rows}", difference.database, difference.table));
        lines.extend(difference.examples.iter().map(|example| format!("           {example}")));
    }
    lines.extend(output.notes.iter().map(|note| format!("{}       {note}", out.paint(Tone::Dim, "note"))));
    let ComparedNodes { writer, follower, .. } = nodes;
    let same = output.tables.saturating_sub(output.differing.len() as u64);
    lines.push(format!(
        "{}      {same} of {} identical on {writer} and {follower}; {} compared",
        if output.differing.is_empty() {
            out.paint(Tone::Good, "same ")
        } else {
            out.paint(Tone::Dim, "total")
        },
        count(output.tables, "table", "tables"),
        count(output.rows, "row", "rows")
    ));
    lines
}

/// The result of the index check as text.
fn indexes(out: &Out, output: &CheckedIndexesOutput) -> Vec<String> {
    let mut lines = Vec::new();
    for damaged in &output.damaged {
        let label = out.paint(Tone::Bad, "CORRUPT");
        lines.push(format!(
            "{label}    {}: index {} of {}: {}; rebuild it: REINDEX INDEX CONCURRENTLY {}",
            damaged.database, damaged.index, damaged.table, damaged.error, damaged.index
        ));
    }
    let intact = output.indexes.saturating_sub(output.damaged.len() as u64);
    let tone = if output.damaged.is_empty() { Tone::Good } else { Tone::Dim };
    lines.push(format!(
        "{}         {intact} of {} of the new cluster passed amcheck",
        out.paint(tone, "ok"),
        count(output.indexes, "index", "indexes")
    ));
    lines
}

#[cfg(test)]
mod tests {
    use pgleap_proto::step::{DamagedIndex, TableDifference};

    use super::*;

    #[test]
    fn result_names_what_differs_and_where() {
        let out = Out::captured(false);
        let nodes = ComparedNodes { writer: "o1".into(), follower: "n1".into(), lacks_resync: false };
        let examples = vec!["key (…): missing on n1".to_owned()];
        let differing = vec![TableDifference {
            database: "app".into(),
            table: "public.orders".into(),
            rows: 3,
            examples,
        }];
        let output = ValidatedOutput {
            tables: 9,
            rows: 1000,
            differing,
            notes: vec!["app: x".into()],
            ..Default::default()
        };
        let expected = "\
DIFFERENT  app: public.orders: 3 rows
           key (…): missing on n1
note       app: x
total      8 of 9 tables identical on o1 and n1; 1000 rows compared";
        assert_eq!(rows(&out, &nodes, &output).join("\n"), expected);
        let damaged = vec![DamagedIndex {
            database: "app".into(),
            index: "public.i".into(),
            table: "public.orders".into(),
            error: "item order invariant violated".into(),
        }];
        let expected = "\
CORRUPT    app: index public.i of public.orders: item order invariant violated; rebuild it: REINDEX INDEX CONCURRENTLY public.i
ok         1 of 2 indexes of the new cluster passed amcheck";
        assert_eq!(indexes(&out, &CheckedIndexesOutput { indexes: 2, damaged }).join("\n"), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn remaining_time_is_estimated_from_the_rate() {
        let mut estimator = Estimator { first: None, last_printed: Instant::now() };
        let at = |done| Progress {
            details: Vec::new(),
            done,
            total: 6000,
            unit: "rows".into(),
            message: "app".into(),
            diagnostic: None,
        };
        assert_eq!(estimator.text(&at(1000)), "1000 of 6000 rows: app");
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(estimator.text(&at(2000)), "2000 of 6000 rows, 40.0 s left: app");
    }
}
