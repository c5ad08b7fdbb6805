//! What each check verifies and what to do when it fails, for `pgleap explain`.

use super::TABLE;

/// Findings that are not raised by an entry of [`TABLE`]: name, what it verifies, what to do.
const OTHER_CHECKS: &[(&str, &str, &str)] = &[];

/// What the check with this name verifies, and what to do when it fails. `None` if there is no such check.
pub fn describe(name: &str) -> Option<(&'static str, &'static str)> {
    let listed = TABLE.iter().map(|check| (check.name, check.why, check.why));
    let (_, verifies, hint) = listed.chain(OTHER_CHECKS.iter().copied()).find(|(known, ..)| *known == name)?;
    Some((verifies, hint))
}
