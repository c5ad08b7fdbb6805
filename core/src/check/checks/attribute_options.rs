//! No table has column options that the new binaries do not recognize.

use super::super::releases::{knows_column_options, release};
use super::{Check, Method, Need, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "attribute-options",
    methods: Method::RESTORING,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "No column has options that the new binaries do not recognize.",
    why: "pg_upgrade restores column options verbatim, and fails midway on one that the new binaries do not recognize.",
    hint: "Install a minor release of the new version from November 2026 or later.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let new = view.new.iter().filter_map(|node| node.node?.binaries.as_ref()).map(|b| release(b.version_num));
    let new: Vec<_> = new.collect();
    if new.is_empty() {
        return None;
    }
    if new.iter().all(|release| release.is_some_and(knows_column_options)) {
        return Some(Vec::new());
    }
    let unknown = new.contains(&None);
    in_databases(
        view,
        |db| &db.foreign_attribute_options,
        |subject, columns| {
            let message = format!("columns have options from a later minor release: {}", few(columns));
            if unknown {
                return Problem::warning(
                    subject,
                    message,
                    "Check whether the schema restore of \"pgleap check\" succeeds.",
                );
            }
            Problem::error(
                subject,
                message,
                "Install a minor release of the new version that recognizes them (November 2026 or later).",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    #[test]
    fn an_option_of_a_newer_set_is_refused() {
        let mut case = healthy();
        case.database("app").foreign_attribute_options = vec!["public.t.c (pg_attver=1)".into()];
        case.expect("attribute-options", Error, "public.t.c");
        for node in 0..2 {
            case.node(node).binaries.as_mut().unwrap().version_num = 190_000;
        }
        case.expect("attribute-options", Warning, "schema restore");
        for node in 0..2 {
            case.node(node).binaries.as_mut().unwrap().version_num = 180_007;
        }
        case.expect_none("attribute-options");
    }
}
