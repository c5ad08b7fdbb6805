//! The error type of steps and requests, and the redaction of all text that leaves the host.

pub mod redact;
pub mod retry;
pub mod values;

use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::ops::Deref;

use pgleap_proto::agent::Failed;
pub use pgleap_proto::{Code, Diagnostic};
use tokio_postgres::error::SqlState;
use tonic::Status;

use crate::error::redact::redacted;

/// Why a step or a request failed. Secrets and row contents are masked in every field.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{diagnostic}")]
pub struct StepError {
    /// Code, message, detail, hint and SQLSTATE.
    pub diagnostic: Diagnostic,
    /// Log lines, control data, or the last output of a program.
    pub evidence: Vec<String>,
    /// Whether the only cause is a time limit or a race, so that another attempt may succeed.
    pub timed_out: bool,
}

/// The result of everything that a step does.
pub type Result<T, E = StepError> = std::result::Result<T, E>;

impl StepError {
    /// An error with a code.
    pub fn new(code: Code, message: impl Into<String>) -> StepError {
        Diagnostic::new(code, message).into()
    }

    /// An error that has no code of its own. A caller can supply one with [`StepError::or_code`].
    pub fn unspecified(message: impl Into<String>) -> StepError {
        Diagnostic::unspecified(message).into()
    }

    /// An error whose only cause is a time limit.
    pub fn timeout(code: Code, message: impl Into<String>) -> StepError {
        StepError { timed_out: true, ..StepError::new(code, message) }
    }

    /// Replaces the code.
    #[must_use]
    pub fn with_code(self, code: Code) -> StepError {
        StepError { diagnostic: self.diagnostic.with_code(code), ..self }
    }

    /// Sets the code unless the error has one already.
    #[must_use]
    pub fn or_code(self, code: Code) -> StepError {
        StepError { diagnostic: self.diagnostic.or_code(code), ..self }
    }

    /// Appends sentences to the detail.
    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> StepError {
        StepError { diagnostic: self.diagnostic.with_detail(redacted(detail)), ..self }
    }

    /// Appends sentences to the hint.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> StepError {
        StepError { diagnostic: self.diagnostic.with_hint(redacted(hint)), ..self }
    }

    /// Adds a value of `--accept` that overrides it.
    #[must_use]
    pub fn with_accept(self, value: impl Into<String>) -> StepError {
        StepError { diagnostic: self.diagnostic.with_accept([value]), ..self }
    }

    /// Puts `context: ` before the message, and keeps everything else.
    #[must_use]
    pub fn context(self, context: impl Display) -> StepError {
        StepError { diagnostic: self.diagnostic.context(redacted(context.to_string())), ..self }
    }

    /// Appends lines of evidence.
    #[must_use]
    pub fn with_evidence<L: Into<String>>(mut self, lines: impl IntoIterator<Item = L>) -> StepError {
        self.evidence.extend(lines.into_iter().map(redacted));
        self
    }

    /// Sets the SQLSTATE, for an error that the agent found before PostgreSQL could report it.
    #[must_use]
    pub fn with_sqlstate(mut self, state: &SqlState) -> StepError {
        state.code().clone_into(&mut self.diagnostic.sqlstate);
        self
    }

    /// Whether PostgreSQL reported this SQLSTATE.
    pub fn has_sqlstate(&self, state: &SqlState) -> bool {
        self.sqlstate == state.code()
    }

    /// The error as the result of a unary call. The evidence follows the text, on lines of its own.
    pub fn into_status(self, code: tonic::Code) -> Status {
        let status = self.diagnostic.into_status(code);
        let text = std::iter::once(status.message().to_owned()).chain(self.evidence).collect::<Vec<_>>();
        Status::with_details(code, text.join("\n"), status.details().to_vec().into())
    }

    /// Converts the error of a lower layer, including its causes.
    pub fn from_error(error: &(dyn Error + 'static)) -> StepError {
        if let Some(error) = error.downcast_ref::<StepError>() {
            return StepError { timed_out: false, ..error.clone() };
        }
        if let Some(diagnostic) = error.downcast_ref::<Diagnostic>() {
            return diagnostic.clone().into();
        }
        if let Some(error) = error.downcast_ref::<pgleap_common::patroni::RestError>() {
            return error.diagnostic().into();
        }
        let postgres = error.downcast_ref::<tokio_postgres::Error>();
        let Some(report) = postgres.and_then(tokio_postgres::Error::as_db_error) else {
            let denied = error.downcast_ref::<io::Error>().is_some_and(|error| {
                matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
            });
            let error = StepError::unspecified(pgleap_common::error_chain(error));
            return match postgres {
                Some(postgres) if postgres.is_closed() => error.with_code(Code::StatementInterrupted),
                None if denied => error.with_code(Code::DirectoryNotPermitted),
                _ => error,
            };
        };
        // The label makes the redaction treat every parenthesis as row contents, whatever the server's language.
        let detail = redacted(format!("DETAIL: {}", report.detail().unwrap_or_default()));
        let error = StepError::from(Diagnostic {
            detail: detail.trim_start_matches("DETAIL: ").to_owned(),
            hint: report.hint().unwrap_or_default().to_owned(),
            sqlstate: report.code().code().to_owned(),
            ..Diagnostic::unspecified(report.message())
        });
        let interrupted = [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED].contains(report.code());
        if interrupted { error.with_code(Code::StatementInterrupted) } else { error }
    }
}

impl Deref for StepError {
    type Target = Diagnostic;

    fn deref(&self) -> &Diagnostic {
        &self.diagnostic
    }
}

impl From<Diagnostic> for StepError {
    fn from(diagnostic: Diagnostic) -> StepError {
        let diagnostic = Diagnostic {
            message: redacted(diagnostic.message),
            detail: redacted(diagnostic.detail),
            hint: redacted(diagnostic.hint),
            ..diagnostic
        };
        StepError { diagnostic, evidence: Vec::new(), timed_out: false }
    }
}

impl From<StepError> for Failed {
    fn from(error: StepError) -> Failed {
        Failed::new(error.diagnostic, error.evidence)
    }
}

/// Adds what the agent was doing to the error of a lower layer.
pub trait WithContext<T> {
    /// Converts the error into a [`StepError`] with the message `context: error`.
    fn with_context<D: Display>(self, context: impl FnOnce() -> D) -> Result<T>;
}

impl<T, E: Error + 'static> WithContext<T> for std::result::Result<T, E> {
    fn with_context<D: Display>(self, context: impl FnOnce() -> D) -> Result<T> {
        // There are thousands of instances, and `map_err` would add two functions to each.
        match self {
            Ok(value) => Ok(value),
            Err(error) => Err(StepError::from_error(&error).context(context())),
        }
    }
}

/// The methods of [`StepError`] that choose its code, for a result.
pub trait WithCode {
    /// Replaces the error's code.
    #[must_use]
    fn with_code(self, code: Code) -> Self;

    /// Sets the error's code unless it has one already.
    #[must_use]
    fn or_code(self, code: Code) -> Self;
}

impl<T> WithCode for Result<T> {
    fn with_code(self, code: Code) -> Self {
        self.map_err(|error| error.with_code(code))
    }

    fn or_code(self, code: Code) -> Self {
        self.map_err(|error| error.or_code(code))
    }
}

/// Returns a field of a request that the coordinator has to set.
pub fn required<'m, T>(field: &'m Option<T>, name: &str) -> Result<&'m T> {
    field.as_ref().ok_or_else(|| {
        StepError::new(Code::IncompatibleRequest, format!("the request has no field \"{name}\""))
            .with_hint("Report this as a bug.")
    })
}
