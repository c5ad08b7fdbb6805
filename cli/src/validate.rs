//! `pgleap validate`: whether both sides have the same rows.

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use pgleap_proto::agent::Progress;
use pgleap_proto::fleet::{ComparedNodes, ValidateEvent, ValidateRequest, validate_event};
use pgleap_proto::step::{CheckedIndexesOutput, ValidatedOutput};
use tokio::time::Instant;
use tonic::{Code, Streaming};

use super::format;
use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome};

/// Without a terminal, a line says this often how far the comparison is.
const EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct Validate {
    /// Cluster or operation
    name: String,
    /// Compare only these comma-separated tables: schema.table or table, with * as a wildcard
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    tables: Vec<String>,
    /// Compare only about this percentage of each large table, with a different sample each time
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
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

/// How far the comparison is, and how long it takes.
struct Pace {
    /// When the first progress came, and how far the comparison was then.
    first: Option<(Instant, u64)>,
    said: Instant,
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
        show(events, out, &self.name, &format!("go on with: pgleap validate {} --resume", self.name)).await
    }
}

/// Shows the progress and the result of a comparison. `resume` says what to do after an interruption.
pub(super) async fn show(
    mut stream: Streaming<ValidateEvent>,
    out: &mut Out,
    name: &str,
    resume: &str,
) -> Outcome {
    let spinner = if out.terminal && !out.json { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
    spinner.enable_steady_tick(Duration::from_millis(120));
    let mut pace = Pace { first: None, said: Instant::now() };
    let (mut nodes, mut is_different) = (ComparedNodes::default(), false);
    loop {
        let event = tokio::select! {
            event = stream.message() => event.map_err(|status| match status.code() {
                Code::Unavailable | Code::Unknown => Failure::Unreachable(format!(
                    "the coordinator went away, and the comparison ended with it; {resume}"
                )),
                _ => status.into(),
            })?,
            _ = tokio::signal::ctrl_c() => {
                spinner.finish_and_clear();
                return Err(Failure::Refused(format!("the comparison was ended; {resume}")));
            }
        };
        let Some(ValidateEvent { kind: Some(kind) }) = event else { break };
        if out.json {
            out.value(&ValidateEvent { kind: Some(kind.clone()) })?;
        }
        match kind {
            validate_event::Kind::Nodes(found) => nodes = found,
            validate_event::Kind::Progress(progress) => {
                let text = pace.text(&progress);
                if !out.terminal && pace.said.elapsed() >= EVERY {
                    pace.said = Instant::now();
                    out.talk(&text);
                }
                spinner.set_message(text);
            }
            validate_event::Kind::Log(_) => {}
            validate_event::Kind::Rows(found) => {
                is_different |= !found.differing.is_empty();
                pace.first = None;
                if !out.json {
                    spinner
                        .suspend(|| rows(out, &nodes, &found).iter().try_for_each(|line| out.line(line)))?;
                }
            }
            validate_event::Kind::Indexes(found) => {
                is_different |= !found.damaged.is_empty();
                if !out.json {
                    spinner.suspend(|| indexes(out, &found).iter().try_for_each(|line| out.line(line)))?;
                }
            }
        }
    }
    spinner.finish_and_clear();
    if nodes.writer.is_empty() {
        return Err(Failure::Refused("the comparison was cut off; run it again".to_owned()));
    }
    if is_different {
        out.talk(&format!("to see the keys of rows that differ: pgleap evidence {name}"));
        out.talk(&format!("to copy a table again: pgleap resync {name} --tables TABLE"));
        return Err(Failure::NeedsAttention);
    }
    Ok(())
}

impl Pace {
    /// `1200 of 6000 rows, 12.0 s left: …`
    fn text(&mut self, progress: &Progress) -> String {
        let Progress { done, total, unit, message } = progress;
        let amount = format::amount(*done, *total, unit);
        let (began, at) = *self.first.get_or_insert((Instant::now(), *done));
        let (now, left) = (done.saturating_sub(at), total.saturating_sub(*done));
        if now == 0 || left == 0 {
            return format!("{amount}: {message}");
        }
        let left = began.elapsed().as_secs_f64() * left as f64 / now as f64;
        format!("{amount}, {} left: {message}", format::seconds(left))
    }
}

/// The result of the comparison of rows, for people.
fn rows(out: &Out, nodes: &ComparedNodes, found: &ValidatedOutput) -> Vec<String> {
    let mut lines = Vec::new();
    for difference in &found.differing {
        let count = match difference.rows {
            0 => String::new(),
            1 => ": 1 row".to_owned(),
            rows => format!(": {rows} rows"),
        };
        let label = out.paint(Tone::Bad, "DIFFERENT");
        lines.push(format!("{label}  {}: {}{count}", difference.database, difference.table));
        lines.extend(difference.examples.iter().map(|example| format!("           {example}")));
    }
    lines.extend(found.notes.iter().map(|note| format!("{}       {note}", out.paint(Tone::Dim, "note"))));
    let ComparedNodes { writer, follower } = nodes;
    let same = found.tables.saturating_sub(found.differing.len() as u64);
    lines.push(format!(
        "{}       {same} of {} tables are the same on {writer} and {follower}; {} rows compared",
        out.paint(if found.differing.is_empty() { Tone::Good } else { Tone::Dim }, "same"),
        found.tables,
        found.rows
    ));
    lines
}

/// The result of the check of indexes, for people.
fn indexes(out: &Out, found: &CheckedIndexesOutput) -> Vec<String> {
    let mut lines = Vec::new();
    for damaged in &found.damaged {
        let label = out.paint(Tone::Bad, "DAMAGED");
        lines.push(format!(
            "{label}    {}: index {} of {}: {}; rebuild it: REINDEX INDEX CONCURRENTLY {}",
            damaged.database, damaged.index, damaged.table, damaged.error, damaged.index
        ));
    }
    let sound = found.indexes.saturating_sub(found.damaged.len() as u64);
    let tone = if found.damaged.is_empty() { Tone::Good } else { Tone::Dim };
    lines.push(format!(
        "{}      {sound} of {} indexes of the new cluster are sound",
        out.paint(tone, "sound"),
        found.indexes
    ));
    lines
}

#[cfg(test)]
mod tests {
    use pgleap_proto::step::{DamagedIndex, TableDifference};

    use super::*;

    #[test]
    fn the_result_says_what_differs_and_where() {
        let out = Out::kept(false);
        let nodes = ComparedNodes { writer: "o1".into(), follower: "n1".into() };
        let examples = vec!["key (…): missing on n1".to_owned()];
        let differing = vec![TableDifference {
            database: "app".into(),
            table: "public.orders".into(),
            rows: 3,
            examples,
        }];
        let found = ValidatedOutput {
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
same       8 of 9 tables are the same on o1 and n1; 1000 rows compared";
        assert_eq!(rows(&out, &nodes, &found).join("\n"), expected);
        let damaged = vec![DamagedIndex {
            database: "app".into(),
            index: "public.i".into(),
            table: "public.orders".into(),
            error: "item order invariant violated".into(),
        }];
        let expected = "\
DAMAGED    app: index public.i of public.orders: item order invariant violated; rebuild it: REINDEX INDEX CONCURRENTLY public.i
sound      1 of 2 indexes of the new cluster are sound";
        assert_eq!(indexes(&out, &CheckedIndexesOutput { indexes: 2, damaged }).join("\n"), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_left_follows_the_pace() {
        let mut pace = Pace { first: None, said: Instant::now() };
        let at = |done| Progress { done, total: 6000, unit: "rows".into(), message: "app".into() };
        assert_eq!(pace.text(&at(1000)), "1000 of 6000 rows: app");
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(pace.text(&at(2000)), "2000 of 6000 rows, 40.0 s left: app");
    }
}
