//! WAL archiving: nothing new writes into the old cluster's archive.
//!
//! pgleap starts new servers with `archive_mode` off. A server that Patroni starts has Patroni's settings
//! instead. An archive that the fleet file declares overrides both.

use std::collections::HashMap;

use pgleap_proto::Code;
use pgleap_proto::agent::ServerFacts;

use super::{Check, Method, Need, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "archiving",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "The new cluster does not write to the WAL archive of the old cluster.",
    why: "After pg_upgrade, the new primary writes WAL on timeline 1, with file names that the old archive may already contain. After a move, it uses the timeline that the old cluster would use after a failover. If two clusters share an archive, neither can be restored from it.",
    hint: "Give the new cluster its own archive (another prefix or stanza), and take a base backup there.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    if !view.cluster.new.archive.is_empty() {
        return declared(view, server);
    }
    let mode = setting(server, "archive_mode");
    let is_placeholder =
        setting(server, "archive_library").is_empty() && archives_nothing(setting(server, "archive_command"));
    if mode.is_empty() || is_off(mode) || is_placeholder {
        return Some(Vec::new());
    }
    let mut problems = Vec::new();
    let mut own = false;
    if view.cluster.new.patroni.is_some() {
        // Patroni creates the dynamic configuration from the primary's file.
        let first = &view.new.first()?.node?.patroni_to_come.as_ref()?.parameters;
        for (index, node) in view.new.iter().enumerate() {
            let facts = node.node?.patroni_to_come.as_ref()?;
            let set = MemberSettings { own: &facts.own_parameters, first };
            if set.get("archive_mode").is_none_or(is_off) {
                continue;
            }
            own = true;
            // Report a setting of the primary's file only for the primary.
            let is_reported = index > 0 && !set.own.keys().any(|name| name.starts_with("archive_"));
            if !is_reported && set.is_same_archive(server) {
                problems.push(Problem::error(
                    format!("node {} on {}", node.spec.name, node.spec.host),
                    format!(
                        "Patroni would configure the new cluster to use the old cluster's WAL archive (archive_mode = {}, archive_command = {})",
                        set.get("archive_mode").unwrap_or_default(),
                        set.get("archive_command").unwrap_or("inherited from the old cluster")
                    ),
                    format!(
                        "Remove archive_mode from {} and set it after \"pgleap finish\", or set an archive_command there that uses another stanza, server or prefix.",
                        facts.config
                    ),
                ).with_code(Code::SharedWalArchive));
            }
        }
    }
    if !problems.is_empty() {
        return Some(problems);
    }
    let subject = format!("cluster {}", view.cluster.name);
    Some(vec![if own {
        Problem::note(
            subject,
            format!(
                "archive_mode is {mode}; the new cluster starts with archiving off, and uses its own archive once Patroni takes over"
            ),
            "When the operation is ready for switchover, create that archive (another prefix or stanza) and take a base backup there. Until then, the new primary retains its WAL.",
        ).with_code(Code::NewWalArchive)
    } else {
        Problem::note(
            subject,
            format!("archive_mode is {mode}; the new cluster starts with archiving off and has no archive"),
            "Declare a separate archive (another prefix or stanza) in [cluster.new], and take a base backup there once it has caught up.",
        )
    }])
}

/// Checks the archive that the fleet file names.
fn declared(view: &View<'_>, old: &ServerFacts) -> Verdict {
    let name = &view.cluster.new.archive;
    let mut problems = Vec::new();
    for node in &view.new {
        let subject = format!("node {} on {}", node.spec.name, node.spec.host);
        let host = view.facts.replies.get(&node.spec.host)?.host.as_ref()?;
        match host.archives.get(name) {
            None => problems.push(Problem::error(
                subject,
                format!("archive \"{name}\" is not defined on this host"),
                "Add an [[archive]] with this name to agent.toml, and restart the agent.",
            )),
            Some(command) if command.trim() == setting(old, "archive_command").trim() => {
                let message = format!("archive \"{name}\" has the archive_command of the old cluster");
                let hint = "Use another stanza, server or prefix in agent.toml, and restart the agent.";
                problems.push(Problem::error(subject, message, hint).with_code(Code::SharedWalArchive));
            }
            Some(_) => {}
        }
    }
    if problems.is_empty() {
        let note = Problem::note(
            format!("cluster {}", view.cluster.name),
            format!("the new cluster writes to archive \"{name}\" from its first start"),
            "Create that archive once the new primary runs, and take a base backup. Until the archive exists, the new primary retains its WAL.",
        );
        problems.push(note.with_code(Code::NewWalArchive));
    }
    Some(problems)
}

/// Whether an `archive_command` is a placeholder, with which installers avoid a later restart for `archive_mode`.
pub fn archives_nothing(command: &str) -> bool {
    ["cd .", ":", "exit 0", "true", "/bin/true", "/usr/bin/true"].contains(&command.trim())
}

/// Knows the spellings of PostgreSQL and YAML.
fn is_off(mode: &str) -> bool {
    ["off", "false", "no", "0"].contains(&mode.to_lowercase().as_str())
}

/// The settings that Patroni would give a member.
struct MemberSettings<'v> {
    own: &'v HashMap<String, String>,
    first: &'v HashMap<String, String>,
}

impl MemberSettings<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.own.get(name).or(self.first.get(name)).map(String::as_str)
    }

    /// Settings that are missing come from the old cluster's configuration. An archive library has settings
    /// of its own, so compare those, too.
    fn is_same_archive(&self, old: &ServerFacts) -> bool {
        let library = setting(old, "archive_library");
        let of_library = old.settings.keys().filter(|name| {
            name.strip_prefix(library).is_some_and(|rest| !library.is_empty() && rest.starts_with('.'))
        });
        let names = ["archive_command", "archive_library"].into_iter().chain(of_library.map(String::as_str));
        names.into_iter().all(|name| self.get(name).is_none_or(|set| set.trim() == setting(old, name).trim()))
    }
}

#[cfg(test)]
mod tests {
    use crate::check::testing::{Case, healthy};
    use pgleap_proto::Code;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn an_archive_is_noted() {
        let mut case = healthy();
        case.set(0, "archive_mode", "on");
        case.expect("archiving", Note, "has no archive");
        healthy().expect_none("archiving");
    }

    #[test]
    fn declared_archive_is_defined_on_every_host_and_not_shared() {
        let mut case = archives(&[("archive_mode", "on")], &[]);
        case.cluster.new.archive = "own".into();
        for host in case.cluster.agents().into_keys() {
            case.host(&host).archives.insert("own".into(), "push18 %p".into());
        }
        case.expect_code("archiving", Code::NewWalArchive);
        case.host("db4").archives.insert("own".into(), "push %p".into());
        case.expect_code("archiving", Code::SharedWalArchive);
        case.host("db4").archives.clear();
        case.expect("archiving", Error, "not defined");
    }

    /// The old cluster archives, and each new node's Patroni has these settings: `first` in the primary's
    /// file, `own` for the node itself.
    fn archives(first: &[(&str, &str)], own: &[(&str, &str)]) -> Case {
        let mut case = healthy().handed_to_patroni();
        case.set(0, "archive_mode", "on");
        case.set(0, "archive_command", "push %p");
        for (name, value) in first {
            case.patroni_to_come(0).parameters.insert((*name).into(), (*value).into());
        }
        for (name, value) in own {
            case.patroni_to_come(1).own_parameters.insert((*name).into(), (*value).into());
        }
        case
    }

    #[test]
    fn the_old_archive_must_not_be_shared() {
        for same in [
            [("archive_mode", "on"), ("archive_command", "push %p ")].as_slice(),
            &[("archive_mode", "always")],
        ] {
            archives(same, &[]).expect("archiving", Error, "node ledger-new-1 on db3");
        }
        archives(&[], &[("archive_mode", "on")]).expect("archiving", Error, "node ledger-new-2 on db4");
        let own = [("archive_mode", "true"), ("archive_command", "push18 %p")];
        archives(&own, &[]).expect("archiving", Note, "its own archive");
        archives(&own, &[("archive_command", "push %p")]).expect(
            "archiving",
            Error,
            "node ledger-new-2 on db4",
        );
        for off in ["off", "false", "no"] {
            archives(&[("archive_mode", off), ("archive_command", "push %p")], &[]).expect(
                "archiving",
                Note,
                "has no archive",
            );
        }
    }

    #[test]
    fn a_library_is_another_archive_by_its_settings() {
        let library = |directory: &str| {
            let set = [
                ("archive_mode", "on"),
                ("archive_library", "basic_archive"),
                ("basic_archive.archive_directory", directory),
            ];
            let mut case = archives(&set, &[]);
            case.set(0, "archive_command", "");
            case.set(0, "archive_library", "basic_archive");
            case.set(0, "basic_archive.archive_directory", "/archive/15");
            case
        };
        library("/archive/15").expect_code("archiving", Code::SharedWalArchive);
        library("/archive/18").expect_code("archiving", Code::NewWalArchive);
    }
}
