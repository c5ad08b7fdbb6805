//! Decides from the findings whether an operation may start.

use pgleap_common::units::count;
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;

/// The findings that prevent an operation from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unready {
    /// `2 errors`, or `1 warning`.
    pub what: String,
    /// True: they are errors. False: they are warnings, which a user can accept.
    pub errors: bool,
    /// Each finding with its hint.
    pub lines: Vec<String>,
}

/// Fails if there are errors, or warnings that were not accepted. Returns those that were.
pub fn ready(findings: &[Finding], accept_warnings: bool) -> Result<Vec<String>, Unready> {
    let of = |severity: Severity| -> Vec<String> {
        findings.iter().filter(|finding| finding.severity() == severity).map(line).collect()
    };
    let (errors, warnings) = (of(Severity::Error), of(Severity::Warning));
    if !errors.is_empty() {
        return Err(Unready { what: count(errors.len(), "error", "errors"), errors: true, lines: errors });
    }
    if !warnings.is_empty() && !accept_warnings {
        return Err(Unready {
            what: count(warnings.len(), "warning", "warnings"),
            errors: false,
            lines: warnings,
        });
    }
    Ok(warnings)
}

fn line(finding: &Finding) -> String {
    let Finding { check, subject, message, cure: hint, .. } = finding;
    let text = pgleap_proto::Diagnostic::unspecified(message).with_hint(hint);
    format!("{check}: {subject}: {text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(severity: Severity) -> Finding {
        Finding {
            check: "slots".into(),
            severity: severity.into(),
            subject: "node o1".into(),
            message: "no free slot".into(),
            why: String::new(),
            cure: "Increase max_replication_slots.".into(),
            ..Finding::default()
        }
    }

    #[test]
    fn errors_always_block_and_warnings_block_until_accepted() {
        let [note, warning, error] = [Severity::Note, Severity::Warning, Severity::Error].map(finding);
        assert_eq!(ready(std::slice::from_ref(&note), false), Ok(Vec::new()));
        assert_eq!(ready(&[note, warning.clone()], true), Ok(vec![line(&warning)]));
        let unready = ready(std::slice::from_ref(&warning), false).unwrap_err();
        assert_eq!((unready.errors, unready.what.as_str()), (false, "1 warning"));
        let unready = ready(&[warning, error], true).unwrap_err();
        assert_eq!(unready.lines, ["slots: node o1: no free slot. Increase max_replication_slots."]);
    }
}
