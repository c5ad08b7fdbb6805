//! An agent receives only fencing tokens that the log has issued, for the same step, verb and term, and the
//! log never issues an attempt twice. Since agents also reject stale tokens, tokens are monotonic for each
//! step and operation.

use crate::simulation::ledger::{Issued, Ledger};
use pgleap_core::state::Verb;

/// Checked when an agent has accepted a step's fencing token.
pub(in crate::simulation) fn step(
    ledger: &Ledger,
    operation: &str,
    step: &str,
    (term, attempt): (u64, u64),
    verb: Verb,
) -> Result<(), String> {
    let received = Issued { term, step: Some((step.to_owned(), verb)) };
    same(ledger, operation, attempt, &received)
}

/// Checked when an agent has accepted the token of a switchover call.
pub(in crate::simulation) fn token(
    ledger: &Ledger,
    operation: &str,
    (term, attempt): (u64, u64),
) -> Result<(), String> {
    same(ledger, operation, attempt, &Issued { term, step: None })
}

fn same(ledger: &Ledger, operation: &str, attempt: u64, received: &Issued) -> Result<(), String> {
    match ledger.issued.get(&(operation.to_owned(), attempt)) {
        Some(issued) if issued == received => Ok(()),
        other => Err(format!(
            "{operation} attempt {attempt}: an agent received {received:?}, but the log issued {other:?}"
        )),
    }
}
