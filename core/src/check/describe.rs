//! What each check verifies and what to do when it fails, for `pgleap explain`.

use super::TABLE;

/// Checks that are not in [`TABLE`]: the name, what it verifies, and the hint.
const OTHER_CHECKS: &[(&str, &str, &str)] = &[
    (
        "not-checked",
        "Every check had the information that it needs.",
        "Fix the errors that the other checks report, then run the check again.",
    ),
    (
        "waivers",
        "Every waiver in the fleet file matches a current warning.",
        "Remove the [[cluster.waiver]], or correct its check name or subject.",
    ),
    (
        "rehearsal",
        "The schema of every database can be restored into the new major version.",
        "Fix the object that the error names on the old cluster, or install what it needs on the new hosts.",
    ),
    (
        "operation",
        "The cluster's operation has not stopped.",
        "Run \"pgleap status\" for the cause, fix it, then run \"pgleap retry\".",
    ),
    (
        "operation-nodes",
        "Every node of the operation is running.",
        "Start the node. If its agent is unreachable, start the agent first.",
    ),
    (
        "operation-slots",
        "The operation's replication slots exist and are in use.",
        "If a slot is inactive, see the server log of its consumer. If it is missing, cancel the operation and start again, or finish it if the new cluster accepts writes.",
    ),
    (
        "operation-publications",
        "The operation's publication exists in every replicated database.",
        "Cancel the operation and start again, or finish it if the new cluster accepts writes.",
    ),
    (
        "operation-subscriptions",
        "The operation's subscription exists in every replicated database.",
        "Run \"pgleap status\" for details. If a subscription is missing, cancel the operation and start again, or finish it if the new cluster accepts writes.",
    ),
    (
        "operation-fence",
        "Only the cluster that accepts writes is open to clients.",
        "Run \"pgleap status\" for details, and find out what changed pg_hba.conf on that node.",
    ),
];

/// What the check with this name verifies, and what to do when it fails. `None` if there is no such check.
pub fn describe(name: &str) -> Option<(&'static str, &'static str)> {
    let listed = TABLE.iter().map(|check| (check.name, check.verifies, check.hint));
    let (_, verifies, hint) =
        listed.chain(OTHER_CHECKS.iter().copied()).find(|(known, ..)| *known == name)?;
    Some((verifies, hint))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_check_of_a_code_has_its_own_description() {
        let names: BTreeSet<&String> = crate::codes::entries().flat_map(|(_, entry)| &entry.checks).collect();
        assert!(names.len() >= TABLE.len());
        let mut descriptions = BTreeSet::new();
        for name in names {
            let (verifies, hint) = describe(name).unwrap_or_else(|| panic!("{name}"));
            assert!(verifies.ends_with('.') && hint.ends_with('.'), "{name}");
            assert!(descriptions.insert(verifies), "{name}");
        }
        assert_eq!(describe("no-such-check"), None);
    }

    #[test]
    fn checks_that_share_a_code_have_different_hints() {
        let hint = |name| describe(name).unwrap().1;
        assert!(hint("checksums").contains("pg_checksums") && !hint("pending-restart").contains("checksums"));
        assert!(hint("latest-minor").contains("minor release") && !hint("extensions").contains("minor"));
    }
}
