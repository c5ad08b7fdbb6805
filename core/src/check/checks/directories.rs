//! The directories of new nodes are writable and unused, and those that pgleap fills are empty or absent.

use pgleap_proto::agent::{DirectoryFacts, NodeFacts};

use super::{Check, Fills, Method, Need, Problem, Verdict, View, new_directories, seed_key};
use crate::check::owners::Thing;

pub(super) const CHECK: Check = Check {
    name: "directories",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "The directories of the new nodes are empty or absent, writable, and below the agent's roots.",
    why: "pgleap never overwrites files that it did not create, and an agent modifies only directories below its roots.",
    hint: "Specify an empty directory, correct its owner, or add its parent to \"roots\" in agent.toml.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let directories = new_directories(view);
    if directories.is_empty() {
        return None;
    }
    let mut problems = Vec::new();
    for (node, what, directory) in directories {
        let key = match what {
            Fills::Seed => seed_key(view),
            Fills::New => "data_dir",
            Fills::Tablespace => "tablespace directory",
        };
        let subject = format!("{key} {} of {node}", directory.path);
        if let Some(problem) = unusable(&subject, directory) {
            problems.push(problem);
        } else if what == Fills::New && directory.exists && !directory.empty {
            let problem = Problem::error(
                subject,
                "the directory is not empty",
                "Specify an empty or nonexistent directory, or move its contents away.",
            );
            let host = view.new.iter().find(|new| new.spec.name == node).map(|new| new.spec.host.clone());
            let itself = Thing::Directory { host: host.unwrap_or_default(), path: directory.path.clone() };
            problems.push(problem.removing([itself], "Specify an empty or nonexistent directory."));
        } else if what == Fills::Tablespace && directory.exists && !directory.empty && !is_adopted(view, node)
        {
            problems.push(Problem::error(
                subject,
                "the directory is not empty",
                "Specify an empty directory. To adopt the standby that it belongs to, specify that standby's data directory.",
            ));
        }
    }
    // Where the configuration of a new node is yet to be written.
    for new in &view.new {
        for (key, facts) in [(seed_config_key(view), new.seed), ("config_file", new.node)] {
            let directory = facts.and_then(|facts| facts.config_dir.as_ref());
            let subject = |path: &str| format!("{key} of {} in {path}", new.spec.name);
            problems.extend(directory.and_then(|found| unusable(&subject(&found.path), found)));
        }
    }
    problems.extend(wal_problems(view));
    Some(problems)
}

fn wal_problems(view: &View<'_>) -> Vec<Problem> {
    let linked = view.old.iter().filter_map(|old| old.facts).find(|facts| !facts.linked_wal.is_empty());
    let problems = view.new.iter().filter(|_| !view.cluster.is_move()).filter_map(|new| {
        let (name, path) = (&new.spec.name, &new.spec.wal_dir);
        if path.is_empty() {
            let NodeFacts { name: old, linked_wal, .. } = linked?;
            let message =
                format!("its WAL will be in its data directory, whereas {old} has it in {linked_wal}");
            return Some(Problem::note(name, message, "Set wal_dir for this node in the fleet file."));
        }
        let subject = format!("wal_dir {path} of {name}");
        let Some(found) = &new.node.or(new.seed)?.wal_dir else {
            return Some(Problem::error(subject, "the agent did not inspect it", "Run the check again."));
        };
        if found.path != *path {
            let message = format!("it is among the files of the server in {}", found.path);
            return Some(Problem::error(subject, message, "Specify another directory."));
        }
        unusable(&subject, found).or_else(|| {
            let hint = "Specify an empty or nonexistent directory, such as a subdirectory.";
            (found.exists && !found.empty)
                .then(|| Problem::error(subject, "the directory is not empty", hint))
        })
    });
    problems.collect()
}

/// The key of the configuration that a node begins with.
fn seed_config_key(view: &View<'_>) -> &'static str {
    if !view.cluster.has_separate_seed() { "config_file" } else { "seed_config_file" }
}

/// Why the agent cannot write into a directory.
fn unusable(subject: &str, directory: &DirectoryFacts) -> Option<Problem> {
    let problem = |what: &str, hint: &str| Some(Problem::error(subject.to_owned(), what, hint));
    if !directory.hanging.is_empty() {
        return problem(&directory.hanging, "Check that file system on its host (findmnt, dmesg).");
    }
    if !directory.allowed {
        return problem(
            "the directory is outside the agent's roots",
            "Correct the path, or add its parent to \"roots\" in that host's agent.toml and restart the agent.",
        );
    }
    if !directory.writable {
        return problem(
            "the agent's user cannot write there",
            "Create the directory if it is missing, and make the agent's user its owner. Or choose another one.",
        );
    }
    None
}

fn is_adopted(view: &View<'_>, node: &str) -> bool {
    view.new
        .iter()
        .any(|new| new.spec.name == node && (new.seed_server().is_some() || new.spec.borrow.is_some()))
}

#[cfg(test)]
mod tests {
    use super::DirectoryFacts;
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn directories_that_cannot_be_used() {
        let mut case = healthy();
        case.seed(0).data_dir.as_mut().unwrap().allowed = false;
        case.expect(
            "directories",
            Error,
            "seed_dir /var/lib/postgresql/15/ledger of ledger-new-1: the directory is outside",
        );

        let mut case = healthy();
        case.seed(0).data_dir.as_mut().unwrap().hanging = "the file system at /srv does not answer".into();
        case.expect("directories", Error, "ledger-new-1: the file system at /srv does not answer");

        let mut case = healthy();
        case.node(1).data_dir.as_mut().unwrap().writable = false;
        case.expect("directories", Error, "cannot write there");

        let mut case = healthy();
        case.node(1).data_dir.as_mut().unwrap().exists = true;
        case.expect(
            "directories",
            Error,
            "data_dir /var/lib/postgresql/18/ledger of ledger-new-2: the directory is not empty",
        );
        case.node(1).data_dir.as_mut().unwrap().empty = true;
        case.expect_none("directories");

        let mut case = healthy();
        let config_dir =
            DirectoryFacts { path: "/etc/postgresql/18/ledger".into(), writable: true, ..Default::default() };
        case.node(1).config_dir = Some(config_dir);
        case.expect(
            "directories",
            Error,
            "config_file of ledger-new-2 in /etc/postgresql/18/ledger: the directory is outside",
        );
        case.node(1).config_dir.as_mut().unwrap().allowed = true;
        case.expect_none("directories");
    }

    #[test]
    fn separate_wal_is_offered_and_checked() {
        let mut case = healthy();
        case.old(0).linked_wal = "/wal".into();
        case.cluster.new.nodes[0].wal_dir = "/wal/18".into();
        let absent =
            DirectoryFacts { path: "/wal/18".into(), allowed: true, writable: true, ..Default::default() };
        case.node(0).wal_dir = Some(absent.clone());
        case.expect("directories", Note, "ledger-new-2: its WAL will be in its data directory");
        case.old(0).linked_wal.clear();
        case.node(0).wal_dir = Some(DirectoryFacts { exists: true, ..absent });
        case.expect("directories", Error, "wal_dir /wal/18 of ledger-new-1: the directory is not empty");
        case.node(0).wal_dir.as_mut().unwrap().path = "/data".into();
        case.expect("directories", Error, "the server in /data");
        case.node(0).wal_dir = None;
        case.expect("directories", Error, "did not inspect");
    }

    #[test]
    fn tablespaces_may_be_full_only_for_adopted_standbys() {
        let mut case = healthy();
        case.seed(0).tablespace_dirs.first_mut().unwrap().exists = true;
        case.expect("directories", Error, "tablespace directory /srv/fast of ledger-new-1");
        case.adopt(0, 1);
        case.expect_none("directories");
    }
}
