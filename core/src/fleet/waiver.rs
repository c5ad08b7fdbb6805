//! `[[cluster.waiver]]`: a warning of `check` that somebody has accepted, for how long, and why.

use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::section::Section;

/// An accepted warning.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WaiverSpec {
    /// Name of the check.
    pub check: String,
    /// What the warning is about, as `check` prints it. Empty: everything.
    pub subject: String,
    /// For those who read it later.
    pub reason: String,
    /// The last day on which it holds.
    pub until: Date,
}

pub(super) fn waiver(mut section: Section<'_, '_>) -> WaiverSpec {
    let check = section.text("check", "\"large-objects\"");
    let subject = section.optional_text("subject", "\"database app\"").unwrap_or_default();
    let reason = section.text("reason", "\"the nightly job makes them anew\"");
    let text = section.text("until", "\"2030-06-30\"");
    let until = text.parse::<Date>();
    if until.is_err() && !text.is_empty() {
        section.fault("until", format!("\"{text}\" is no day"), "write until = \"2030-06-30\"");
    }
    section.finish();
    WaiverSpec { check, subject, reason, until: until.unwrap_or_default() }
}
