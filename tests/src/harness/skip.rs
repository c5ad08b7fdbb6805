//! Reports a test, or a part of one, that cannot run on this machine.
//!
//! The agent's own tests include this file.

use std::io::Write as _;

/// Prints the reason, which the summary of the test run repeats.
///
/// # Panics
/// In CI, where a skipped test is a failure.
pub fn skip(reason: &str) {
    let in_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(!in_ci, "a test must not be skipped in CI: {reason}");
    // Not `eprintln!`, which `cargo test` captures and discards when the test passes.
    let _ = writeln!(std::io::stderr().lock(), "SKIPPED: {reason}");
}
