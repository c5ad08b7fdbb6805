//! Compares every table of every database between the old and the new leader. It only reads, so there is
//! nothing to undo.

use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, TableDifference, Validate, ValidatedOutput, output};

use crate::context::Context;
use crate::error::{Code, Result, StepError};
use crate::reporting::evidence;
use crate::resync::Resync;
use crate::step::{Probe, Step};
use crate::validate::record::{self, Progress};
use crate::validate::request::{Compare, examples};
use crate::validate::scope::Scope;

/// Number of differing tables that the message names.
const NAMED: usize = 5;

/// The step. An earlier comparison proves nothing about the present state, so the probe never finds the work
/// done.
pub struct ValidateStep {
    params: Validate,
    /// The result of `act`, for `verify`. The comparison leaves no other trace.
    found: Mutex<Option<ValidatedOutput>>,
}

impl ValidateStep {
    /// A step that has compared nothing yet.
    pub fn new(params: Validate) -> ValidateStep {
        ValidateStep { params, found: Mutex::default() }
    }

    fn nodes(&self) -> Result<(&Node, &Node)> {
        let (new, old) = (self.params.node.as_ref(), self.params.publisher_node.as_ref());
        new.zip(old).ok_or_else(|| {
            StepError::new(Code::IncompatibleRequest, "the validation step names no new or no old leader")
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
        Resync { compare, params: &self.params }.copy_all().await?;
        // Never goes on with an interrupted comparison: somebody may have repaired rows since.
        let progress = Progress::begin(state_dir, operation, Scope::default());
        let output = compare.rows(&self.params, progress).await?;
        verdict(&output, &cx.operation, &old.name, &new.name)?;
        *self.found.lock().unwrap_or_else(PoisonError::into_inner) = Some(output);
        Ok(())
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        let found = self.found.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let found =
            found.ok_or_else(|| StepError::new(Code::StepInterrupted, "nothing was compared yet: retry"))?;
        Ok(Output { kind: Some(output::Kind::Validated(found)) })
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        record::forget(&cx.config.state_dir, &cx.operation)?;
        evidence::forget(&cx.config.state_dir, &cx.operation)
    }
}

fn name(difference: &TableDifference) -> String {
    format!("{}: {}", difference.database, difference.table)
}

/// PURE: a difference stops the operation, so that nobody switches over to a cluster that is known to lack a
/// row.
fn verdict(output: &ValidatedOutput, operation: &str, old: &str, new: &str) -> Result<()> {
    if output.differing.is_empty() {
        return Ok(());
    }
    let mut named: Vec<String> = output.differing.iter().take(NAMED).map(name).collect();
    if output.differing.len() > NAMED {
        named.push(format!("{} more", output.differing.len() - NAMED));
    }
    Err(StepError::new(Code::RowsDiffer, format!(
        "{} of {} compared tables differ between the old leader {old} and the new leader {new}: {}; the new cluster is not fit to be \
         switched to: find out what wrote to it or what was not replicated, repair it and retry, or cancel the operation; pgleap evidence \
         {operation} shows the rows",
        output.differing.len(),
        output.tables,
        named.join(", ")
    ))
    .with_evidence(examples(output))
    .with_evidence(output.notes.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(table: &str, rows: u64) -> TableDifference {
        let examples = vec!["key (1): missing on the new leader".to_owned()];
        TableDifference { database: "shop".into(), table: table.into(), rows, examples }
    }

    #[test]
    fn equal_tables_pass() {
        assert_eq!(
            verdict(&ValidatedOutput { tables: 3, ..Default::default() }, "shop-1", "o1", "n1"),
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
        let error = verdict(&output, "shop-1", "o1", "n1").unwrap_err();
        assert!(
            error.message.starts_with("7 of 9 compared tables differ between the old leader o1"),
            "{error}"
        );
        assert!(error.message.contains("shop: public.t4, 2 more"), "{error}");
        assert_eq!(error.evidence.len(), 7);
        assert_eq!(error.evidence[1], "shop: public.t1: 1 rows: key (…): missing on the new leader");
        let kept: Vec<String> = examples(&output).collect();
        assert_eq!(kept[1], "shop: public.t1: 1 rows: key (1): missing on the new leader");
    }
}
