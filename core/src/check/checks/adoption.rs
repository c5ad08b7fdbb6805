//! An existing server in a seed directory is a standby of this cluster.

use super::{Check, Method, Need, Problem, Verdict, View, seed_key};
use crate::check::NewView;
use crate::check::owners::Thing;

pub(super) const CHECK: Check = Check {
    name: "adoption",
    methods: Method::PHYSICAL,
    needs: &[Need::Agents],
    verifies: "A seed directory that is not empty contains a physical standby of the old cluster.",
    why: "pgleap uses an existing seed directory only if it contains a physical standby of the old cluster.",
    hint: "Specify an empty directory, move its contents away, or make it a streaming standby of the old cluster.",
    run,
};

/// The hint if an operation or a cluster uses the directory.
const IN_USE_HINT: &str = "Specify another directory in the fleet file.";

fn run(view: &View<'_>) -> Verdict {
    let leader = view.leader_server()?;
    let mut problems = Vec::new();
    for (index, node) in view.new.iter().enumerate() {
        let Some(seed) = node.seed else { continue };
        let Some(directory) = seed.data_dir.as_ref().filter(|d| d.exists && !d.empty) else { continue };
        let subject = format!("{} {} of {}", seed_key(view), directory.path, node.spec.name);
        let itself = || [Thing::Directory { host: node.spec.host.clone(), path: directory.path.clone() }];
        let Some(control) = &seed.control else {
            let problem = Problem::error(
                subject,
                "the directory is not empty and is not a data directory of the old version",
                "Specify an empty or nonexistent directory, or move its contents away.",
            );
            problems.push(problem.removing(itself(), IN_USE_HINT));
            continue;
        };
        if control.system_identifier != leader.system_identifier {
            let message = format!(
                "the directory belongs to another cluster (system identifier {}, but the old primary has {})",
                control.system_identifier, leader.system_identifier
            );
            let problem =
                Problem::error(subject, message, "Specify another directory, or move this one away.");
            problems.push(problem.removing(itself(), IN_USE_HINT));
        } else if !matches!(control.state.as_str(), "in archive recovery" | "shut down in recovery") {
            let problem = Problem::error(
                subject,
                format!(
                    "the directory does not contain a standby: its control file has state \"{}\"",
                    control.state
                ),
                "Make it a standby of the old cluster, or move it away and let pgleap clone the node.",
            );
            problems.push(problem.removing(itself(), IN_USE_HINT));
        } else if let Some(server) = node.seed_server() {
            problems.extend(direction(
                view,
                index,
                node,
                subject,
                &server.upstream_host,
                server.upstream_port,
            ));
        } else {
            problems.push(Problem::note(
                subject,
                "the directory contains a stopped standby of the old cluster, which will be started and adopted",
                "No action is required. To clone the node again, move the directory away.",
            ));
        }
    }
    Some(problems)
}

fn direction(
    view: &View<'_>,
    index: usize,
    node: &NewView<'_>,
    subject: String,
    host: &str,
    port: u32,
) -> Option<Problem> {
    if !node.seed_server()?.in_recovery {
        return Some(Problem::error(
            subject,
            "the server is not in recovery",
            "Make it a standby of the old cluster, or move it away and let pgleap clone the node.",
        ));
    }
    if host.is_empty() {
        return Some(Problem::error(
            subject,
            "the server is in recovery, but is not streaming",
            "See its log for why it has no WAL receiver, or move it away and let pgleap clone the node.",
        ));
    }
    let is = |address: &str, of: u16| address == host && u32::from(of) == port;
    if view.old.iter().any(|old| is(&old.spec.address, old.spec.port)) {
        return None;
    }
    if let Some(other) = view.new.iter().find(|new| is(&new.spec.address, new.spec.port)) {
        let leader = view.new.first().is_some_and(|first| first.spec == other.spec);
        return (index == 0 || !leader).then(|| {
            Problem::error(
                subject,
                format!(
                    "the server streams from {}, which will be a standby of the new cluster",
                    other.spec.name
                ),
                "Make it stream from an old node. A new standby may also stream from the new primary.",
            )
        });
    }
    Some(Problem::warning(
        subject,
        format!("the server streams from {host}:{port}, which is not in the fleet file"),
        "No action is required if that is a node of the old cluster. pgleap will point the server to a declared node.",
    ))
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note, Warning};

    #[test]
    fn a_streaming_standby_is_adopted() {
        let mut case = healthy();
        case.adopt(0, 1);
        case.adopt(1, 0);
        case.expect_none("adoption");
        case.seed(1).server.as_mut().unwrap().upstream_host = "10.0.0.3".into();
        case.expect_none("adoption");
        // The new primary cannot follow its own replica.
        case.seed(0).server.as_mut().unwrap().upstream_host = "10.0.0.4".into();
        case.expect("adoption", Error, "streams from ledger-new-2");
        case.seed(0).server.as_mut().unwrap().upstream_host = "db9.example".into();
        case.expect("adoption", Warning, "streams from db9.example:5432");
    }

    #[test]
    fn anything_else_is_refused() {
        let mut case = healthy();
        case.seed(0).data_dir.as_mut().unwrap().exists = true;
        case.expect("adoption", Error, "not a data directory");

        let mut case = healthy();
        case.adopt(0, 1);
        case.seed(0).control.as_mut().unwrap().system_identifier = 5;
        case.expect("adoption", Error, "belongs to another cluster (system identifier 5");

        let mut case = healthy();
        case.adopt(0, 1);
        case.seed(0).control.as_mut().unwrap().state = "in production".into();
        case.expect("adoption", Error, "\"in production\"");

        let mut case = healthy();
        case.adopt(0, 1);
        case.seed(0).server.as_mut().unwrap().upstream_host.clear();
        case.expect("adoption", Error, "not streaming");
    }

    #[test]
    fn a_stopped_standby_is_noted() {
        let mut case = healthy();
        case.adopt(0, 1);
        case.seed(0).running = false;
        case.seed(0).control.as_mut().unwrap().state = "shut down in recovery".into();
        case.expect("adoption", Note, "will be started and adopted");
    }
}
