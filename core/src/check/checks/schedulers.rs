//! Job schedulers inside the database. A fence does not block their writes. A scheduler that cannot be stopped
//! therefore prevents the upgrade, and a switchover moves any other one with the writes.

use pgleap_proto::agent::ServerFacts;

use super::{Check, Method, Need, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "schedulers",
    methods: Method::ALL,
    needs: &[Need::Monitor],
    verifies: "No job scheduler inside the server can write to the subscriber.",
    why: "A fence does not block a scheduler that runs inside the server. Jobs must run only on the cluster that accepts writes.",
    hint: "Disable the scheduler as the finding says.",
    run,
};

/// Extensions whose jobs are started from outside, or by a library that is not preloaded now.
const EXTENSIONS: [&str; 4] = ["pg_cron", "pgagent", "pg_timetable", "pg_partman"];

const MOVES: &str = "No action is required. A switchover stops it on one cluster and starts it on the other.";

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let cluster = format!("cluster {}", view.cluster.name);
    let mut problems = Vec::new();
    problems.extend(cron(server, &cluster));
    problems.extend(partman(server, &cluster));
    if view.cluster.old.is_remote() && !problems.is_empty() {
        problems = vec![Problem::warning(
            &cluster,
            "pg_cron or pg_partman_bgw runs jobs, and pgleap cannot stop it on a remote node",
            if view.cluster.snapshot.is_some() {
                "The new cluster's parameter groups disable it. At each switchover, stop it yourself on one cluster, and enable it on the other."
            } else {
                "Stop it yourself before each switchover, and let it run only on the cluster that accepts writes."
            },
        )];
    }
    let preloaded = |extension: &str| match extension {
        "pg_partman" => preloads(server, "pg_partman_bgw"),
        extension => preloads(server, extension),
    };
    for db in &server.databases {
        for extension in &db.extensions {
            let (place, name) = (format!("database \"{}\"", db.name), extension.name.as_str());
            if name == "timescaledb" {
                problems.push(Problem::error(
                    place,
                    "extension timescaledb creates tables (chunks) automatically as rows arrive, and its jobs cannot be stopped",
                    "pgleap cannot upgrade this extension. Drop it where it is unused.",
                ));
            } else if EXTENSIONS.contains(&name) && !preloaded(name) {
                problems.push(Problem::warning(
                    place,
                    format!("extension {name} can run jobs automatically"),
                    "Make its jobs connect through the poolers like other clients, and do not preload its library before \"pgleap finish\".",
                ));
            }
        }
    }
    Some(problems)
}

fn cron(server: &ServerFacts, cluster: &str) -> Option<Problem> {
    if !preloads(server, "pg_cron") {
        return None;
    }
    match setting(server, "cron.launch_active_jobs") {
        "off" => None,
        "" => Some(Problem::error(
            cluster,
            "the preloaded pg_cron is older than 1.6, so its jobs cannot be stopped while the old cluster is the subscriber",
            "Install pg_cron 1.6 or later on every old node, or remove it from shared_preload_libraries until \"pgleap finish\". Both require a restart.",
        )),
        _ => Some(Problem::note(cluster, "pg_cron launches jobs", MOVES)),
    }
}

fn partman(server: &ServerFacts, cluster: &str) -> Option<Problem> {
    let is_active =
        preloads(server, "pg_partman_bgw") && !setting(server, "pg_partman_bgw.dbname").trim().is_empty();
    is_active.then(|| Problem::note(cluster, "pg_partman_bgw creates and drops partitions", MOVES))
}

/// Whether the server preloads this library, in any spelling.
fn preloads(server: &ServerFacts, library: &str) -> bool {
    let stem = |name: &str| {
        let name = name.trim().trim_matches('"');
        name.rsplit('/').next().unwrap_or(name).trim_end_matches(".so").to_owned()
    };
    setting(server, "shared_preload_libraries").split(',').any(|name| stem(name) == library)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::agent::ExtensionFacts;
    use pgleap_proto::fleet::finding::Severity::{Error, Note, Warning};

    #[test]
    fn by_extension_or_library() {
        let mut case = healthy();
        case.set(0, "shared_preload_libraries", "pg_stat_statements, pg_partman_bgw");
        case.expect_none("schedulers");
        let mut case = healthy();
        case.database("app")
            .extensions
            .push(ExtensionFacts { name: "pg_cron".into(), ..ExtensionFacts::default() });
        case.expect("schedulers", Warning, "database \"app\": extension pg_cron");
    }

    #[test]
    fn one_that_cannot_be_stopped_is_refused() {
        let mut case = healthy();
        case.set(0, "shared_preload_libraries", "$libdir/pg_cron");
        case.expect("schedulers", Error, "older than 1.6");
        case.set(0, "cron.launch_active_jobs", "on");
        case.expect("schedulers", Note, "pg_cron");
        case.set(0, "cron.launch_active_jobs", "off");
        case.expect_none("schedulers");
        case.set(0, "shared_preload_libraries", "pg_partman_bgw");
        case.set(0, "pg_partman_bgw.dbname", "app");
        case.expect("schedulers", Note, "pg_partman_bgw");
        let mut case = healthy();
        case.database("app")
            .extensions
            .push(ExtensionFacts { name: "timescaledb".into(), ..ExtensionFacts::default() });
        case.expect("schedulers", Error, "timescaledb");
    }
}
