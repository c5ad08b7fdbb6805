//! Formats the errors of connections and calls.

use std::error::Error;

use tonic::Status;

/// An error with its causes, each named once. tonic's own text is only "transport error".
pub fn explain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = if text == "transport error" { cause_text } else { format!("{text}: {cause_text}") };
        }
        source = cause.source();
    }
    text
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
