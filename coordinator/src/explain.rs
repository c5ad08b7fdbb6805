//! Formats the errors of connections and calls.

use std::error::Error;
use std::time::Duration;

use tonic::Status;

/// An error with its causes, each named once. tonic's own text is only "transport error".
pub fn explain(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) if error.to_string() == "transport error" => explain(cause),
        _ => pgleap_common::error_chain(error),
    }
}

/// The message of a status, with its causes.
pub fn explain_status(status: &Status) -> String {
    match status.source() {
        Some(source) if status.message().is_empty() || status.message() == "transport error" => {
            explain(source)
        }
        _ if status.message().is_empty() => status.code().to_string(),
        _ => status.message().to_owned(),
    }
}

/// The cause of a call that timed out.
pub(crate) fn no_response(timeout: Duration) -> String {
    format!("no response within {} s", timeout.as_secs())
}

#[cfg(test)]
mod tests {
    use super::explain;

    #[derive(Debug, thiserror::Error)]
    #[error("{message}")]
    struct Outer {
        message: &'static str,
        source: std::io::Error,
    }

    #[test]
    fn causes_are_named_once_and_replace_the_text_of_the_transport() {
        let text = |message| explain(&Outer { message, source: std::io::Error::other("refused") });
        assert_eq!(text("transport error"), "refused");
        assert_eq!(text("connect"), "connect: refused");
        assert_eq!(text("connect: refused"), "connect: refused");
    }
}
