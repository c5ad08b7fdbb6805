//! Subscriptions that the old cluster itself has.

use super::{Check, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "subscriptions",
    verifies: "The old cluster has no subscriptions of its own.",
    why: "Subscriptions are copied with the cluster. They are dropped on the new primary, so that changes are not applied twice.",
    hint: "Recreate the subscriptions on the new primary after the switchover.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.subscriptions,
        |subject, names| {
            Problem::warning(
                subject,
                format!("the database has its own subscriptions: {}", few(names)),
                "No action is required before the switchover: what they apply to the old cluster is replicated to the new one. After the switchover, recreate them on the new primary.",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").subscriptions.push("from_billing".into());
        case.expect("subscriptions", Warning, "from_billing");
    }
}
