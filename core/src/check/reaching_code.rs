//! Code that the source of a switchover would run with the privileges of other owners, once it subscribes. `start` has
//! refused such code, but DDL may have added some since.

use std::collections::BTreeSet;

use jiff::civil::Date;
use pgleap_proto::traffic::ReachingCode;
use pgleap_proto::{Code, Diagnostic};

use crate::fleet::WaiverSpec;

/// The check, and the value of `--accept` for the code of all roles.
pub const APPLY_PRIVILEGES: &str = "apply-privileges";
/// How the value for the code of one role begins.
pub const APPLY_PRIVILEGES_PREFIX: &str = "apply-privileges:";

/// The code to which nobody has consented.
#[derive(Debug, PartialEq)]
pub struct UntrustedCode {
    /// The harm, and how to avoid it.
    pub error: Diagnostic,
    /// Each function with its database.
    pub functions: Vec<String>,
    /// The values of `--accept` for their authors.
    pub accept: BTreeSet<String>,
}

impl UntrustedCode {
    /// What neither a valid waiver nor a value of `--accept` covers.
    pub fn among(
        code: &[ReachingCode],
        waivers: &[WaiverSpec],
        accepted: &[String],
        today: Date,
    ) -> Option<Self> {
        let subject = |code: &ReachingCode| format!("database \"{}\"", code.database);
        let value = |code: &ReachingCode| format!("{APPLY_PRIVILEGES_PREFIX}{}", escaped(&code.author));
        let is_trusted = |code: &ReachingCode| {
            waivers
                .iter()
                .any(|waiver| waiver.covers(APPLY_PRIVILEGES, &subject(code)) && waiver.until >= today)
                || accepted.iter().any(|given| given == APPLY_PRIVILEGES || *given == value(code))
        };
        let untrusted = Vec::from_iter(code.iter().filter(|code| !is_trusted(code)));
        let describe = |code: &&ReachingCode| {
            format!("{}: {} can reach the tables of {}", subject(code), code.function, code.owners.join(", "))
        };
        (!untrusted.is_empty()).then(|| UntrustedCode {
            error: Diagnostic::new(
                Code::ReplicationHazard,
                "after the switchover, the subscriber would run functions with the privileges of other owners",
            )
            .with_hint(
                "Unless you trust their owners, drop the constraints and indexes that call them until the operation is finished.",
            ),
            functions: untrusted.iter().map(describe).collect(),
            accept: untrusted.into_iter().map(value).collect(),
        })
    }
}

/// A name that needs no quoting in a shell, has no separator, and stands for no other role.
fn escaped(role: &str) -> String {
    let escape =
        |c: char| if c.is_alphanumeric() || c == '_' { c.into() } else { format!("-{:x}-", u32::from(c)) };
    role.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use jiff::civil::date;

    use super::*;

    #[test]
    fn each_author_needs_consent_unless_a_valid_waiver_covers_the_database() {
        let code = ["app", "h r"].map(|author| ReachingCode {
            database: "app".into(),
            author: author.into(),
            ..ReachingCode::default()
        });
        let needed = |subject: &str, until, accepted: &str| {
            let (check, subject) = (APPLY_PRIVILEGES.into(), subject.into());
            let waivers = [WaiverSpec { check, subject, reason: String::new(), until }];
            let untrusted = UntrustedCode::among(&code, &waivers, &[accepted.into()], date(2027, 1, 2));
            Vec::from_iter(untrusted.into_iter().flat_map(|found| found.accept)).join(",")
        };
        let (valid, expired) = (date(2027, 1, 2), date(2027, 1, 1));
        assert_eq!(needed("", expired, ""), "apply-privileges:app,apply-privileges:h-20-r");
        assert_eq!(needed("database \"other\"", valid, "apply-privileges:app"), "apply-privileges:h-20-r");
        assert_eq!(needed("database \"app\"", valid, ""), "");
        assert_eq!(needed("", expired, APPLY_PRIVILEGES), "");
    }
}
