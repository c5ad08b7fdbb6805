//! Turns the errors of calls to agents into diagnostics.

use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use crate::explain::explain_status;

/// The agent's diagnostic, or else the text of the transport.
pub fn status_diagnostic(status: &Status) -> Diagnostic {
    Diagnostic::from_status(status).unwrap_or_else(|| Diagnostic::unspecified(explain_status(status)))
}

/// As [`status_diagnostic`], and separately the evidence, which agents put on the lines below the text.
pub(super) fn with_evidence(status: &Status) -> (Diagnostic, Vec<String>) {
    let text = explain_status(status);
    let (first_line, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let error = Diagnostic::from_status(status).unwrap_or_else(|| Diagnostic::unspecified(first_line));
    let evidence = text.strip_prefix(&error.to_string()).unwrap_or(rest);
    (error, evidence.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

/// The code for an agent that is unreachable because of `cause`.
pub fn unreachable_code(cause: &str) -> Code {
    // The transport reports the errors of the TLS library only as text.
    if cause.contains("certificate") { Code::AgentCertificateInvalid } else { Code::AgentUnreachable }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_an_agent_keeps_its_code_and_fields() {
        let error = Diagnostic::new(Code::SequencesDiffer, "first\nsecond").with_hint("Retry.");
        let details = error.clone().into_status(tonic::Code::Internal).details().to_vec();
        let status = Status::with_details(tonic::Code::Internal, format!("{error}\nline"), details.into());
        assert_eq!(with_evidence(&status), (error, vec!["line".to_owned()]));
    }
}
