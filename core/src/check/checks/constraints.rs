//! CHECK constraints that a replicated row can fail, although it has passed them on the publisher.

use super::{Check, Method, Problem, Verdict, View, answer, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "constraints",
    methods: Method::ALL,
    needs: &[],
    verifies: "No CHECK constraint, and no function that one calls directly, depends on the time, the time zone or the session. A limit such as created <= now() on a timestamptz is harmless.",
    why: "The subscriber checks each row again, later and in a session of its own. Replication stops at a row that fails there.",
    hint: "Exempt replicated rows. \"pgleap check CLUSTER --fix-sql\" prints the statements.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| answer(db, "changeable-checks"),
        |subject, constraints| {
            Problem::harm(
                subject,
                format!(
                    "these depend on the time or the session, so a row that fails one on the subscriber would stop replication: {}",
                    few(constraints)
                ),
                format!(
                    "Exempt replicated rows with the statements that \"pgleap check {} --fix-sql\" prints. Clients are still checked, so the constraints can stay that way.",
                    view.cluster.name
                ),
            )
        },
    )
}
