//! Work that would keep the runtime's threads from answering calls, such as parsing tens of megabytes.

use crate::error::{Result, StepError};

/// Runs it on another thread. It cannot be cancelled.
pub async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| StepError::unspecified(format!("the agent is shutting down: {error}")))?
}
