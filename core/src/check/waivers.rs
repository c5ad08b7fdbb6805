//! Applies the waivers of the fleet file: an accepted warning becomes a note.

use jiff::civil::Date;
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;

use super::checks::TABLE;
use crate::fleet::WaiverSpec;

/// Name of the findings about waivers that have no effect.
const WAIVERS: &str = "waivers";

/// Turns warnings with a waiver into notes, and adds a note for each waiver without effect. An error stays
/// one: what would fail, fails whoever accepts it.
pub(super) fn apply(findings: &mut Vec<Finding>, waivers: &[WaiverSpec], today: Date) {
    let mut idle = Vec::new();
    for waiver in waivers {
        let mut matched = false;
        for finding in findings.iter_mut().filter(|finding| covers(waiver, finding)) {
            matched = true;
            let said = match finding.severity() {
                Severity::Warning if waiver.until >= today => {
                    finding.severity = Severity::Note.into();
                    format!("accepted until {}: {}", waiver.until, waiver.reason)
                }
                Severity::Warning => format!("its waiver ended on {}", waiver.until),
                _ => "an error cannot be waived".to_owned(),
            };
            finding.message = format!("{} ({said})", finding.message);
        }
        if !matched {
            idle.push(without_effect(waiver));
        }
    }
    findings.extend(idle);
}

/// Whether the waiver speaks of a problem.
fn covers(waiver: &WaiverSpec, finding: &Finding) -> bool {
    finding.check == waiver.check
        && matches!(finding.severity(), Severity::Warning | Severity::Error)
        && (waiver.subject.is_empty() || waiver.subject == finding.subject)
}

fn without_effect(waiver: &WaiverSpec) -> Finding {
    let known = TABLE.iter().any(|check| check.name == waiver.check);
    let (message, cure) = match known {
        true => {
            ("there is nothing that it would accept", "remove the [[cluster.waiver]], or correct its subject")
        }
        false => ("there is no check of this name", "write the name as `pgleap check` prints it"),
    };
    let subject = if waiver.subject.is_empty() { String::new() } else { format!(" of {}", waiver.subject) };
    Finding {
        check: WAIVERS.to_owned(),
        severity: Severity::Note.into(),
        subject: format!("waiver for {}{subject}", waiver.check),
        message: message.to_owned(),
        why: "A waiver that accepts nothing today may hide something tomorrow.".to_owned(),
        cure: cure.to_owned(),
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
        let mut findings = findings.to_vec();
        apply(&mut findings, &[waiver], TODAY);
        findings.iter().map(|finding| (finding.severity(), finding.message.clone())).collect()
    }

    #[test]
    fn a_warning_is_accepted_up_to_the_last_day() {
        let found = [finding("large-objects", "database a", Severity::Warning)];
        let told = after(&found, waiver("large-objects", "", TODAY));
        assert_eq!(told, [(Severity::Note, "3 of them (accepted until 2027-03-31: a job)".to_owned())]);
        let told = after(&found, waiver("large-objects", "database a", jiff::civil::date(2027, 3, 30)));
        assert_eq!(told, [(Severity::Warning, "3 of them (its waiver ended on 2027-03-30)".to_owned())]);
    }

    #[test]
    fn it_accepts_neither_errors_nor_what_it_does_not_name() {
        let found = [finding("slots", "node o1", Severity::Error)];
        let told = after(&found, waiver("slots", "", TODAY));
        assert_eq!(told, [(Severity::Error, "3 of them (an error cannot be waived)".to_owned())]);
        let found = [finding("large-objects", "database a", Severity::Warning)];
        let told = after(&found, waiver("large-objects", "database b", TODAY));
        assert_eq!(told[0].0, Severity::Warning);
        assert_eq!(told[1], (Severity::Note, "there is nothing that it would accept".to_owned()));
        let told = after(&found, waiver("big-objects", "", TODAY));
        assert_eq!(told[1].1, "there is no check of this name");
    }
}
