//! Compares every table of every database between the old and the new primary. It only reads, so there is
//! nothing to undo.

use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use pgleap_common::units::count;
use pgleap_host::state::evidence;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, TableDifference, Validate, ValidatedOutput, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::error::SqlState;

use crate::replication::resync::Resync;
use crate::replication::validate::record::{self, Progress};
use crate::replication::validate::request::{Compare, examples};
use crate::replication::validate::scope::Scope;
use crate::step::{Probe, Step};

/// Number of differing tables that the message names.
const MAX_NAMED_TABLES: usize = 5;

/// The step. It resumes an interrupted comparison, but repeats a completed one, so the probe never finds the work
/// done.
pub struct ValidateStep {
    params: Validate,
    /// The result of `act`, for `verify`. The comparison leaves no other trace.
    result: Mutex<Option<ValidatedOutput>>,
}

impl ValidateStep {
    /// A step that has compared nothing yet.
    pub fn new(params: Validate) -> ValidateStep {
        ValidateStep { params, result: Mutex::default() }
    }

    fn nodes(&self) -> Result<(&Node, &Node)> {
        let (new, old) = (self.params.node.as_ref(), self.params.publisher_node.as_ref());
        new.zip(old).ok_or_else(|| {
            StepError::new(
                Code::IncompatibleRequest,
                "the validation request does not name both the old and the new primary",
            )
        })
    }
}

#[async_trait]
impl Step for ValidateStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (new, old) = self.nodes()?;
        let (state_dir, operation) = (&cx.config.state_dir, cx.operation.as_str());
        let compare = Compare { config: &cx.config, tls: &cx.tls, operation, report: &cx.report };
        let resync = Resync { compare, params: &self.params };
        let scope = Scope::of(&self.params);
        let output = loop {
            if resync.repair_gaps().await? {
                record::interrupt(state_dir, operation)?;
            }
            resync.copy_all().await?;
            let progress =
                Progress::of_step(state_dir, operation, scope.clone(), primaries(old, new).await?)?;
            tokio::select! {
                output = Box::pin(resync.validate(progress)) => match output {
                    // A migration may lock a table for any time.
                    Err(error) if error.has_sqlstate(&SqlState::LOCK_NOT_AVAILABLE) => {
                        cx.report.progress(0, 0, "", format!("waiting for a lock: {}", error.message));
                    }
                    output => break ValidatedOutput { scope: scope.text(), ..output? },
                },
                opened = resync.until_gap() => {
                    opened?;
                    record::interrupt(state_dir, operation)?;
                }
            }
        };
        check_equal(&output, &cx.operation, &old.name, &new.name)?;
        *self.result.lock().unwrap_or_else(PoisonError::into_inner) = Some(output);
        Ok(())
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        let result = self.result.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let result = result.ok_or_else(|| {
            StepError::new(Code::StepInterrupted, "no comparison result is available")
                .with_hint("Retry the operation.")
        })?;
        Ok(Output { kind: Some(output::Kind::Validated(result)) })
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        record::forget(&cx.config.state_dir, &cx.operation)?;
        evidence::forget(&cx.config.state_dir, &cx.operation)
    }
}

/// Changes with a failover, after which the comparison starts again.
async fn primaries(old: &Node, new: &Node) -> Result<String> {
    let session = sql::connect_any(new).await?;
    let timeline = session.query_one("SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)", &[]).await;
    let timeline: String =
        timeline.with_context(|| format!("could not read the timeline of node {}", new.name))?.get(0);
    Ok(format!("{} {} {timeline}", old.name, new.name))
}

fn name(difference: &TableDifference) -> String {
    format!("{}: {}", difference.database, difference.table)
}

/// Fails if a table differs, which prevents a switchover to a cluster that is known to lack a row.
fn check_equal(output: &ValidatedOutput, operation: &str, old: &str, new: &str) -> Result<()> {
    if output.differing.is_empty() {
        return Ok(());
    }
    let mut named: Vec<String> = output.differing.iter().take(MAX_NAMED_TABLES).map(name).collect();
    if output.differing.len() > MAX_NAMED_TABLES {
        named.push(format!("{} more", output.differing.len() - MAX_NAMED_TABLES));
    }
    let verb = if output.differing.len() == 1 { "differs" } else { "differ" };
    Err(StepError::new(
        Code::RowsDiffer,
        format!(
            "{} of {} {verb} between the old primary {old} and the new primary {new}",
            output.differing.len(),
            count(output.tables, "compared table", "compared tables")
        ),
    )
    .with_detail(format!(
        "Affected tables: {}. The new cluster is not ready for switchover.",
        named.join(", ")
    ))
    .with_hint(format!(
        "Run \"pgleap evidence {operation}\" to see the rows. Find out what wrote to the new \
             cluster or what was not replicated, repair the data and retry, or cancel the operation."
    ))
    .with_evidence(examples(output))
    .with_evidence(output.notes.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(table: &str, rows: u64) -> TableDifference {
        let examples = vec!["key (1): missing on the new primary".to_owned()];
        TableDifference { database: "shop".into(), table: table.into(), rows, examples }
    }

    #[test]
    fn equal_tables_pass() {
        assert_eq!(
            check_equal(&ValidatedOutput { tables: 3, ..Default::default() }, "shop-1", "o1", "n1"),
            Ok(())
        );
    }

    #[test]
    fn a_difference_fails_with_its_evidence() {
        let output = ValidatedOutput {
            tables: 9,
            differing: (0..7).map(|n| difference(&format!("public.t{n}"), n)).collect(),
            ..Default::default()
        };
        let error = check_equal(&output, "shop-1", "o1", "n1").unwrap_err();
        assert!(error.is(Code::RowsDiffer) && error.message.starts_with("7 of 9 "), "{error}");
        assert!(error.message.contains("o1") && error.detail.contains("shop: public.t4, 2 more"), "{error}");
        assert_eq!(error.evidence.len(), 7);
        let redacted = &error.evidence[1];
        assert!(redacted.starts_with("shop: public.t1: 1 row") && redacted.contains("key (…)"), "{redacted}");
        let unredacted: Vec<String> = examples(&output).collect();
        assert_eq!(unredacted[1], redacted.replace('…', "1"));
    }
}
