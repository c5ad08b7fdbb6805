//! What works differently while an operation is in progress, because PostgreSQL leaves no other way.

use super::{Check, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "restrictions",
    verifies: "Dumps and statements on whole databases work as usual during the operation.",
    why: "Until the operation ends, every database has a replication slot, open sessions, and schemas and event triggers of pgleap.",
    hint: "Adapt the jobs that are affected, as docs/neighbors.md describes.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let subject = view.leader_server().map(|_| format!("cluster {}", view.cluster.name))?;
    Some(vec![
        Problem::note(
            &subject,
            "dumps will contain pgleap's objects, which only a superuser can restore",
            "Leave them out with \"pg_restore -l DUMP | grep -v pgleap_ > list\" and \"pg_restore -L list\". If a role other than the database owner or a member of pg_read_all_data runs pg_dump, add --exclude-schema='pgleap_*'.",
        ),
        Problem::note(
            &subject,
            "existing databases cannot be dropped, renamed or used as templates, and new ones are not replicated",
            "Run these statements before \"pgleap start\" or after \"pgleap finish\".",
        ),
    ])
}
