//! Whether the application's statements can be collected. The coordinator adds the findings about them.

use super::{Check, Method, Need, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: pgleap_workload::report::STATEMENTS,
    methods: Method::ALL,
    needs: &[Need::AgentsToPass],
    verifies: "The application's statements and functions work on the new version, and its names keep their meaning. All of that needs the schema restore of a full check; pg_stat_statements supplies the statements.",
    why: "Replication runs none of the application's statements and triggers, so equal rows do not show that they work.",
    hint: "Fix them before the switchover, or accept them by name. See docs/application.md.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut extensions = server.databases.iter().flat_map(|database| &database.extensions);
    let is_created = extensions.any(|extension| extension.name == "pg_stat_statements");
    let how = match setting(server, "pg_stat_statements.max") {
        "" => {
            "Add pg_stat_statements to shared_preload_libraries, restart, and run CREATE EXTENSION pg_stat_statements"
        }
        _ if is_created => return Some(Vec::new()),
        _ => "Run CREATE EXTENSION pg_stat_statements in any database",
    };
    Some(vec![Problem::note(
        &view.cluster.name,
        "without pg_stat_statements, only the application's functions and names are tried on the new version",
        format!("{how}. Or give a file of statements or a server log to \"pgleap statements --from\"."),
    )])
}
