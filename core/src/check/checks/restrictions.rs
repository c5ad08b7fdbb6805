//! What works differently while an operation is in progress, because PostgreSQL leaves no other way.

use super::{Check, Method, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "restrictions",
    methods: Method::ALL,
    needs: &[],
    verifies: "Dumps and statements on whole databases work as usual during the operation.",
    why: "Until the operation ends, every database has a replication slot, open sessions, and schemas and event triggers of pgleap.",
    hint: "Adapt the jobs that are affected, as docs/neighbors.md describes.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let subject = view.leader_server().map(|_| format!("cluster {}", view.cluster.name))?;
    if view.cluster.uses_pglogical() {
        // Such an operation allows no new databases or types.
        return Some(vec![Problem::warning(
            &subject,
            "pg_dump of a whole database will fail for roles other than superusers, and dumps will contain pglogical and pgleap's objects",
            "Dump as a superuser, or select the schemas with --schema. Restore without those objects with \"pg_restore -l DUMP | grep -v -e pgleap_ -e pglogical > list\" and \"pg_restore -L list\".",
        )]);
    }
    Some(vec![
        Problem::note(
            &subject,
            "dumps will contain pgleap's objects, which only a superuser can restore",
            "Leave them out with \"pg_restore -l DUMP | grep -v 'pgleap_.* ' > list\" and \"pg_restore -L list\".",
        ),
        Problem::note(
            &subject,
            "a loop over all tables will include pgleap's, which only a superuser can change or REINDEX",
            "Add the condition schemaname NOT LIKE 'pgleap\\_%'.",
        ),
        Problem::note(
            &subject,
            "a replicated database can be dropped, renamed or used as a template only while its replication is suspended",
            "Run \"pgleap database suspend\" first or, until the operation is ready for switchover, \"pgleap database exclude\". Each new database needs a free replication slot, WAL sender and logical replication worker. All of this requires ddl = \"carry\".",
        ),
        Problem::note(
            &subject,
            "types that are created during the operation, also in a new database, get other OIDs on the subscriber",
            "A switchover then needs \"--accept types\". Restart the clients that cache such OIDs after it.",
        ),
    ])
}
