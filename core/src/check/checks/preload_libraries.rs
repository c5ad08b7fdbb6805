//! Preloaded libraries exist for both majors on every new host.

use pgleap_common::pg_version::PgVersion;

use super::{Check, Method, Need, Problem, Verdict, View, few, installations, server_answer, setting};

pub(super) const CHECK: Check = Check {
    name: "preload-libraries",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "All preloaded libraries are installed for both major versions on every new host.",
    why: "If a preloaded library is missing, the server does not start, or the sessions of a role or database cannot.",
    hint: "Install the packages, or remove the libraries from shared_preload_libraries.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let lists = ["shared_preload_libraries", "session_preload_libraries"];
    let wanted: Vec<String> = lists
        .iter()
        .map(|name| setting(server, name))
        .chain(server_answer(server, "session-libraries").into_iter().map(String::as_str))
        .flat_map(|list| list.split(','))
        .map(|library| {
            library.trim().trim_matches('"').trim_start_matches("$libdir/").trim_end_matches(".so")
        })
        // A library with a path is not in the list of installed libraries, so it cannot be checked.
        .filter(|library| !library.is_empty() && !library.contains('/'))
        // The check `pglogical` has another hint for it.
        .filter(|library| !(view.cluster.uses_pglogical() && *library == "pglogical"))
        .map(str::to_owned)
        .collect();
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in view.new.iter().chain(&view.later) {
        for (facts, _) in installations(view, node) {
            let Some(binaries) = facts.binaries.as_ref().filter(|b| !b.libraries_available.is_empty()) else {
                continue;
            };
            has_facts = true;
            let missing: Vec<&String> =
                wanted.iter().filter(|library| !binaries.libraries_available.contains(library)).collect();
            if !missing.is_empty() {
                problems.push(Problem::error(
                    format!("{} on host {}", binaries.bin_dir, node.spec.host),
                    format!("preloaded libraries are not installed: {}", few(&missing)),
                    format!(
                        "Install their packages for PostgreSQL {}, or remove them from shared_preload_libraries and session_preload_libraries, also of roles and databases (\\drds in psql).",
                        PgVersion::of_number(binaries.version_num)
                    ),
                ));
            }
        }
    }
    (has_facts || wanted.is_empty()).then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn a_missing_library() {
        let mut case = healthy();
        case.cluster.new.nodes.truncate(1);
        case.set(0, "shared_preload_libraries", "pg_stat_statements, $libdir/auto_explain.so, /opt/x/y.so");
        case.seed(0).binaries.as_mut().unwrap().libraries_available.push("auto_explain".into());
        case.expect(
            "preload-libraries",
            Error,
            "/usr/lib/postgresql/18/bin on host db3: preloaded libraries are not installed: auto_explain",
        );
    }
}
