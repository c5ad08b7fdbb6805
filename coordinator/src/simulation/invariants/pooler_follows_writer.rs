//! A pooler always resumes with the write owner, whoever ends its pause.

use pgleap_core::state::Side;

/// Checked at each resume.
pub(in crate::simulation) fn check(pooler: &str, to: Side, writer: Side) -> Result<(), String> {
    if to == writer {
        return Ok(());
    }
    Err(format!("{pooler} resumes on the {to} cluster, but the write owner is the {writer} cluster"))
}
