//! Orders the calls of switchovers: rejects a call whose fencing token is older than the newest one seen, whatever
//! crashed in between. The journal has an operation's newest fencing token before anything acts under it.

use std::sync::Arc;

use pgleap_proto::agent;
pub use pgleap_proto::traffic::FencingToken;

use crate::state::journal::{Journal, JournalError, Start};
use pgleap_system::error::{Code, Diagnostic, Result, StepError};

/// Name under which the journal keeps the fencing tokens, beside the operation's steps.
pub(crate) const STEP: &str = "traffic";

/// The newest fencing tokens of one agent.
#[derive(Debug)]
pub struct FencingTokens {
    journal: Arc<Journal>,
}

/// Why a fencing token was refused.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The call has no fencing token, or one without an operation.
    #[error("{}", self.diagnostic())]
    Missing,
    /// The journal refuses the token, or cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
}

impl TokenError {
    /// The error as the coordinator receives it.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            TokenError::Missing => {
                Diagnostic::new(Code::IncompatibleRequest, "the request has no fencing token")
                    .with_hint("Report this as a bug.")
            }
            TokenError::Journal(error) => error.diagnostic(),
        }
    }
}

impl FencingTokens {
    /// Keeps the fencing tokens in this journal.
    pub fn new(journal: Arc<Journal>) -> Arc<FencingTokens> {
        Arc::new(FencingTokens { journal })
    }

    /// Accepts a fencing token that is not older than the newest one seen. Writes a newer one to disk first.
    /// After an error the caller must not act.
    pub async fn admit(&self, token: Option<&FencingToken>) -> Result<FencingToken, TokenError> {
        let FencingToken { operation, term, attempt } = token.cloned().ok_or(TokenError::Missing)?;
        if operation.is_empty() {
            return Err(TokenError::Missing);
        }
        let admitted = FencingToken { operation, term, attempt };
        let (journal, wanted) = (self.journal.clone(), admitted.clone());
        let admit = move || -> Result<(), JournalError> {
            let token = agent::FencingToken { term: wanted.term, attempt: wanted.attempt };
            let start = Start { operation: &wanted.operation, step: STEP, token, undo: false };
            let known = journal.step(&wanted.operation, STEP)?;
            let same =
                known.is_some_and(|record| (record.term, record.attempt) == (wanted.term, wanted.attempt));
            // Many calls have the same token, some of them while clients wait. It is on disk already.
            if same { journal.check(start).map(drop) } else { journal.accept(start).map(drop) }
        };
        let done = tokio::task::spawn_blocking(admit).await;
        done.map_err(|error| JournalError::Storage {
            path: crate::state::journal::FILE_NAME.into(),
            message: error.to_string(),
        })??;
        Ok(admitted)
    }
}

impl From<TokenError> for StepError {
    fn from(error: TokenError) -> StepError {
        error.diagnostic().into()
    }
}
