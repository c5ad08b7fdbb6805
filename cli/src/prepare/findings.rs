//! The playbook's own findings and changes. Its findings have the form of those of `pgleap check`.

use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_system::error::Result;
use serde::{Deserialize, Serialize};

/// The names by which `prepare_accept_warnings` accepts the playbook's own warnings.
#[derive(Debug, Clone, Copy)]
pub(super) enum Topic {
    Backups,
    Clients,
    Configuration,
    Exporters,
    Host,
}

impl Topic {
    fn finding(self, severity: Severity, message: String, hint: &str) -> Finding {
        let check = format!("{self:?}").to_lowercase();
        Finding { check, severity: severity.into(), message, cure: hint.to_owned(), ..Finding::default() }
    }

    pub fn note(self, message: impl Into<String>, hint: &str) -> Finding {
        self.finding(Severity::Note, message.into(), hint)
    }

    pub fn warning(self, message: impl Into<String>, hint: &str) -> Finding {
        self.finding(Severity::Warning, message.into(), hint)
    }

    /// Adds a refusal to the findings, so that the step can look for more.
    pub fn attempt<T>(self, result: Result<T>, findings: &mut Vec<Finding>) -> Option<T> {
        let refuse = |error: pgleap_system::error::StepError| {
            findings.push(Finding {
                why: error.detail.clone(),
                ..self.finding(Severity::Error, error.message.clone(), &error.hint)
            });
        };
        result.map_err(refuse).ok()
    }
}

/// A section of the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Kind {
    Clients,
    Directories,
    Files,
    Units,
    Ports,
    Roles,
}

/// A line of the plan.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Change {
    pub kind: Kind,
    pub name: String,
    pub effect: String,
}

impl Kind {
    pub fn change(self, name: impl ToString, effect: impl Into<String>) -> Change {
        Change { kind: self, name: name.to_string(), effect: effect.into() }
    }
}
