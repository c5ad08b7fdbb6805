//! Subscriptions that the old cluster itself has.

use super::{Check, Method, Need, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "subscriptions",
    methods: Method::ALL,
    needs: &[Need::Monitor],
    verifies: "The old cluster has no subscriptions of its own.",
    why: "A switchover moves each subscription to the other cluster, so its publisher has to accept connections from both.",
    hint: "Allow the new hosts to connect to the publishers, and give them any password files and certificates that the connection strings name.",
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
                if view.cluster.old.is_remote() { super::remote::NO_HANDOVER_HINT } else { CHECK.hint },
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
