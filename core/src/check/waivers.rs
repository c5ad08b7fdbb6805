//! Applies the waivers of the fleet file: an accepted warning becomes a note.

use jiff::civil::Date;
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;

use super::checks::TABLE;
use crate::fleet::WaiverSpec;

/// Name of the findings about waivers that have no effect.
const WAIVERS: &str = "waivers";

/// A finding before the waivers are applied.
#[derive(Clone)]
pub(super) struct Candidate {
    pub finding: Finding,
    /// False for an error with which the operation would fail anyway.
    pub is_waivable: bool,
}

/// Turns waived findings into notes, and adds a note for each unused waiver.
pub(super) fn apply(mut candidates: Vec<Candidate>, waivers: &[WaiverSpec], today: Date) -> Vec<Finding> {
    let mut unused = Vec::new();
    for waiver in waivers {
        let mut matched = false;
        for Candidate { finding, is_waivable } in
            candidates.iter_mut().filter(|one| covers(waiver, &one.finding))
        {
            matched = true;
            let remark = match finding.severity() {
                _ if !*is_waivable => "an error cannot be waived".to_owned(),
                _ if waiver.until >= today => {
                    finding.severity = Severity::Note.into();
                    format!("accepted until {}: {}", waiver.until, waiver.reason)
                }
                _ => format!("the waiver expired on {}", waiver.until),
            };
            finding.message = format!("{} ({remark})", finding.message);
        }
        // The findings about statements come later.
        if !matched && waiver.check != pgleap_workload::report::STATEMENTS {
            unused.push(without_effect(waiver));
        }
    }
    candidates.into_iter().map(with_waiver_hint).chain(unused).collect()
}

fn with_waiver_hint(Candidate { mut finding, is_waivable }: Candidate) -> Finding {
    if is_waivable && finding.severity() == Severity::Error {
        finding.cure +=
            &format!(" To accept the risk, add a [[cluster.waiver]] with check = \"{}\".", finding.check);
    }
    finding
}

/// Whether the waiver applies to a finding.
fn covers(waiver: &WaiverSpec, finding: &Finding) -> bool {
    waiver.covers(&finding.check, &finding.subject)
        && matches!(finding.severity(), Severity::Warning | Severity::Error)
}

fn without_effect(waiver: &WaiverSpec) -> Finding {
    let known = TABLE.iter().any(|check| check.name == waiver.check);
    let (message, hint) = match known {
        true => ("the waiver matches no warning", "Remove the [[cluster.waiver]], or correct its subject."),
        false => ("there is no check with this name", "Use the name that \"pgleap check\" prints."),
    };
    let subject = if waiver.subject.is_empty() { String::new() } else { format!(" of {}", waiver.subject) };
    Finding {
        check: WAIVERS.to_owned(),
        severity: Severity::Note.into(),
        subject: format!("waiver for {}{subject}", waiver.check),
        message: message.to_owned(),
        why: "An unused waiver could hide a future problem.".to_owned(),
        cure: hint.to_owned(),
        ..Finding::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TODAY: Date = jiff::civil::date(2027, 3, 31);

    fn finding(check: &str, subject: &str, severity: Severity) -> Finding {
        Finding {
            check: check.into(),
            subject: subject.into(),
            severity: severity.into(),
            message: "3 of them".into(),
            ..Finding::default()
        }
    }

    fn waiver(check: &str, subject: &str, until: Date) -> WaiverSpec {
        WaiverSpec { check: check.into(), subject: subject.into(), reason: "a job".into(), until }
    }

    fn after(findings: &[Finding], waiver: WaiverSpec) -> Vec<(Severity, String)> {
        let candidate = |finding: &Finding| Candidate {
            is_waivable: finding.severity() == Severity::Warning,
            finding: finding.clone(),
        };
        let findings = apply(findings.iter().map(candidate).collect(), &[waiver], TODAY);
        findings.iter().map(|finding| (finding.severity(), finding.message.clone())).collect()
    }

    #[test]
    fn a_warning_is_accepted_up_to_the_last_day() {
        let found = [finding("large-objects", "database a", Severity::Warning)];
        let result = after(&found, waiver("large-objects", "", TODAY));
        assert_eq!(result, [(Severity::Note, "3 of them (accepted until 2027-03-31: a job)".to_owned())]);
        let result = after(&found, waiver("large-objects", "database a", jiff::civil::date(2027, 3, 30)));
        assert_eq!(result, [(Severity::Warning, "3 of them (the waiver expired on 2027-03-30)".to_owned())]);
    }

    #[test]
    fn errors_and_other_subjects_are_not_waived() {
        let found = [finding("slots", "node o1", Severity::Error)];
        let result = after(&found, waiver("slots", "", TODAY));
        assert_eq!(result, [(Severity::Error, "3 of them (an error cannot be waived)".to_owned())]);
        let found = [finding("large-objects", "database a", Severity::Warning)];
        let result = after(&found, waiver("large-objects", "database b", TODAY));
        assert_eq!(result[0].0, Severity::Warning);
        assert_eq!(result[1], (Severity::Note, "the waiver matches no warning".to_owned()));
        let result = after(&found, waiver("big-objects", "", TODAY));
        assert_eq!(result[1].1, "there is no check with this name");
    }
}
