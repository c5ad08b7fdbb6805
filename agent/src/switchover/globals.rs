//! Replicates the source's roles and settings to the target before the decision.

use pgleap_system::error::{Code, Result, StepError};

use super::STATUS_HINT;
use super::prepare::Target;
use crate::replication::globals::{Pass, Report};

/// Merges what has changed since the last merge. The source is fenced, so this is its final state. It runs
/// while the target waits for the mark, because replayed DDL may need these changes.
pub(super) async fn before_mark(target: &Target) -> Result<Report> {
    target.globals.merge(target.sessions.any()?, Pass::IfChanged).await
}

/// Finishes what had to wait for the last DDL. With `refuse`, fails if a change is still missing. Returns whether
/// either merge may have written.
pub(super) async fn after_mark(target: &Target, before: Report, refuse: bool) -> Result<bool> {
    if !before.unfinished && !target.globals.has_placeholder().await? {
        return Ok(!before.is_unchanged);
    }
    let report = target.globals.merge(target.sessions.any()?, Pass::Last).await?;
    let Some(problem) = report.problems.iter().find(|problem| refuse && problem.blocks) else {
        return Ok(true);
    };
    Err(StepError::new(
        Code::DdlNotReplicated,
        format!(
            "{} of {} ran on the {} cluster but not on node {}: {}",
            problem.tag,
            problem.object,
            target.view.other_row(),
            target.view.node().name,
            problem.reason
        ),
    )
    .with_hint(STATUS_HINT))
}
