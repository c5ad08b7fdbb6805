//! `[[cluster.waiver]]`: an accepted warning of `check`, with its reason and expiry date.

use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::section::Section;

/// An accepted warning.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WaiverSpec {
    /// Name of the check.
    pub check: String,
    /// The subject of the warning, as `check` prints it. Empty: all subjects.
    pub subject: String,
    /// Why the warning is accepted.
    pub reason: String,
    /// The last day on which it is valid.
    pub until: Date,
}

impl WaiverSpec {
    /// Whether it is about the findings of this check and subject, even if it has expired.
    pub fn covers(&self, check: &str, subject: &str) -> bool {
        self.check == check && (self.subject.is_empty() || self.subject == subject)
    }
}

pub(super) fn waiver(mut section: Section<'_, '_>) -> WaiverSpec {
    let check = section.text("check", "\"large-objects\"");
    let subject = section.optional_text("subject", "'database \"app\"'").unwrap_or_default();
    let reason = section.text("reason", "\"the nightly job recreates them\"");
    let text = section.text_or_datetime("until", "\"2030-06-30\"");
    let until = text.parse::<Date>();
    if until.is_err() && !text.is_empty() {
        section.fault("until", format!("invalid date \"{text}\""), "Use until = \"2030-06-30\".");
    }
    section.finish();
    WaiverSpec { check, subject, reason, until: until.unwrap_or_default() }
}
