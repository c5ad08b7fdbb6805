//! A pooler always resumes with the write owner, whoever ends its pause.

use pgleap_core::state::Side;

/// Checked at each resume.
pub(in crate::simulation) fn check(pooler: &str, to: Side, register: Side) -> Result<(), String> {
    if to == register {
        return Ok(());
    }
    Err(format!("{pooler} goes on with the {to} side, and the register names the {register} one"))
}
