//! Errors and warnings as users see them: a code, a message, a detail and a hint.

use std::fmt::{self, Display};

use prost::Message as _;
use tonic::Status;

use crate::agent::{Blocked, Failed};
use crate::{Code, Diagnostic};

/// The value of [`Diagnostic::code`] for an error that has no code of its own.
const UNSPECIFIED: &str = "unspecified";

/// A status travels in headers, whose size peers limit. Above this size, its details omit the texts, which
/// its message has anyway.
const MAX_STATUS_DETAILS_BYTES: usize = 2560;

impl Diagnostic {
    /// Stands for `--accept-warnings` in [`Diagnostic::accept`].
    pub const WARNINGS: &str = "warnings";

    /// An error with a code.
    pub fn new(code: Code, message: impl Into<String>) -> Diagnostic {
        Diagnostic::unspecified(message).with_code(code)
    }

    /// An error that has no code of its own. It is shown with the general code of its context.
    pub fn unspecified(message: impl Into<String>) -> Diagnostic {
        Diagnostic { code: UNSPECIFIED.to_owned(), message: message.into(), ..Diagnostic::default() }
    }

    /// The diagnostic that accompanies a text, or else that text without a code.
    pub fn or_text(diagnostic: Option<&Diagnostic>, text: &str) -> Diagnostic {
        diagnostic.cloned().unwrap_or_else(|| Diagnostic::unspecified(text))
    }

    /// Whether it was raised without a code of its own.
    pub fn is_unspecified(&self) -> bool {
        self.code == UNSPECIFIED || self.code.is_empty()
    }

    /// The code with which it was raised, if it has one that this version knows.
    pub fn code(&self) -> Option<Code> {
        self.code.parse().ok()
    }

    /// Whether it was raised with this code.
    pub fn is(&self, code: Code) -> bool {
        self.code() == Some(code)
    }

    /// Replaces the code.
    #[must_use]
    pub fn with_code(self, code: Code) -> Diagnostic {
        Diagnostic { code: code.to_string(), ..self }
    }

    /// Sets the code unless it has one already.
    #[must_use]
    pub fn or_code(self, code: Code) -> Diagnostic {
        if self.is_unspecified() { self.with_code(code) } else { self }
    }

    /// Appends sentences to the detail.
    #[must_use]
    pub fn with_detail(self, detail: impl AsRef<str>) -> Diagnostic {
        Diagnostic { detail: joined(&self.detail, detail.as_ref()), ..self }
    }

    /// Appends sentences to the hint.
    #[must_use]
    pub fn with_hint(self, hint: impl AsRef<str>) -> Diagnostic {
        Diagnostic { hint: joined(&self.hint, hint.as_ref()), ..self }
    }

    /// Adds values of `--accept` that override it.
    #[must_use]
    pub fn with_accept<V: Into<String>>(mut self, values: impl IntoIterator<Item = V>) -> Diagnostic {
        self.accept.extend(values.into_iter().map(Into::into));
        self
    }

    /// Puts `context: ` before the message.
    #[must_use]
    pub fn context(self, context: impl Display) -> Diagnostic {
        Diagnostic { message: format!("{context}: {}", self.message), ..self }
    }

    /// A gRPC status that has the whole text as its message and the fields as its details.
    pub fn into_status(self, code: tonic::Code) -> Status {
        let text = self.to_string();
        let mut fields = if self.encoded_len() <= MAX_STATUS_DETAILS_BYTES {
            self
        } else {
            Diagnostic { message: String::new(), detail: String::new(), hint: String::new(), ..self }
        };
        // The next refusal names the rest.
        while fields.encoded_len() > MAX_STATUS_DETAILS_BYTES && fields.accept.pop().is_some() {}
        Status::with_details(code, text, fields.encode_to_vec().into())
    }

    /// The fields of a status from [`Diagnostic::into_status`]. `None`: the status comes from the transport.
    pub fn from_status(status: &Status) -> Option<Diagnostic> {
        let mut fields =
            Diagnostic::decode(status.details()).ok().filter(|fields| *fields != Diagnostic::default())?;
        if fields.message.is_empty() {
            status.message().clone_into(&mut fields.message);
        }
        Some(fields)
    }
}

impl Failed {
    /// The outcome of a failed step.
    pub fn new(diagnostic: Diagnostic, evidence: Vec<String>) -> Failed {
        Failed { message: diagnostic.to_string(), evidence, diagnostic: Some(diagnostic) }
    }

    /// Why the step failed.
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::or_text(self.diagnostic.as_ref(), &self.message)
    }
}

impl Blocked {
    /// The outcome of a step that cannot start yet.
    pub fn new(diagnostic: Diagnostic) -> Blocked {
        Blocked { reason: diagnostic.to_string(), diagnostic: Some(diagnostic) }
    }

    /// Why the step cannot start.
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::or_text(self.diagnostic.as_ref(), &self.reason)
    }
}

fn joined(first: &str, second: &str) -> String {
    format!("{first} {second}").trim().to_owned()
}

/// Message, detail and hint as one text, for logs and for the string fields of released interfaces.
impl Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sentences = joined(&self.detail, &self.hint);
        if sentences.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}. {sentences}", self.message.trim_end_matches('.'))
        }
    }
}

impl std::error::Error for Diagnostic {}
