//! An agent accepts only starts that the log made before: the same step, the same verb, the same term. And
//! the log never gives an attempt twice. Agents also refuse everything older than what they have seen.
//! Together this makes fencing tokens monotonic for each step and operation.

use crate::simulation::ledger::{Given, Ledger};
use pgleap_core::state::Verb;

/// Checked when an agent has accepted a step's fencing token.
pub(in crate::simulation) fn step(
    ledger: &Ledger,
    operation: &str,
    step: &str,
    (term, attempt): (u64, u64),
    verb: Verb,
) -> Result<(), String> {
    let asked = Given { term, step: Some((step.to_owned(), verb)) };
    same(ledger, operation, attempt, &asked)
}

/// Checked when an agent has accepted a token.
pub(in crate::simulation) fn token(
    ledger: &Ledger,
    operation: &str,
    (term, attempt): (u64, u64),
) -> Result<(), String> {
    same(ledger, operation, attempt, &Given { term, step: None })
}

fn same(ledger: &Ledger, operation: &str, attempt: u64, asked: &Given) -> Result<(), String> {
    match ledger.given.get(&(operation.to_owned(), attempt)) {
        Some(given) if given == asked => Ok(()),
        other => Err(format!(
            "{operation} attempt {attempt}: an agent was shown {asked:?}, and the log gave {other:?}"
        )),
    }
}
