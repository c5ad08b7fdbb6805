//! The stored form of an error.

use std::fmt::{self, Display};

use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

/// Why something failed or waits, as the log and snapshots store it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reason(Box<Diagnostic>);

impl Reason {
    /// Message, detail and hint as one text.
    pub fn text(&self) -> String {
        self.0.to_string()
    }

    /// Whether there is no reason.
    pub fn is_empty(&self) -> bool {
        *self.0 == Diagnostic::default()
    }

    /// Whether it was raised with this code.
    pub fn is(&self, code: Code) -> bool {
        self.0.is(code)
    }

    /// A copy of the error.
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::clone(&self.0)
    }

    /// Puts `context: ` before the message.
    pub(super) fn context(&self, context: impl Display) -> Reason {
        self.diagnostic().context(context).into()
    }
}

impl From<Diagnostic> for Reason {
    fn from(diagnostic: Diagnostic) -> Reason {
        Reason(Box::new(diagnostic))
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
