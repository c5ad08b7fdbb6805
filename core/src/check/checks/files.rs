//! Every new host has the files that the old cluster uses outside its data directory: certificates, and those of
//! text search dictionaries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use pgleap_proto::agent::ServerFacts;

use super::{Check, Method, Need, Problem, Verdict, View, few, setting};
use crate::check::facts::Facts;
use crate::fleet::ClusterSpec;

pub(super) const CHECK: Check = Check {
    name: "files",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "Every new host has the TLS, configuration and text search files that are located outside the data directory.",
    why: "A server does not start without its certificate, and queries fail if a text search dictionary file is missing. A base backup copies only the data directory.",
    hint: "Copy the files to the new hosts, and make them readable for the PostgreSQL user.",
    run,
};

/// Settings without whose file a server with TLS does not start.
const TLS: [&str; 6] =
    ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file", "ssl_crl_dir", "ssl_dh_params_file"];

/// For each new host that has responded, the files outside the data directory that the old primary's settings
/// name.
pub fn needed(cluster: &ClusterSpec, facts: &Facts) -> BTreeMap<String, Vec<String>> {
    // A Patroni that makes the nodes has settings of its own, and a provider's files are not copied.
    if cluster.old.is_remote()
        || cluster.new.patroni.as_ref().is_some_and(|patroni| !patroni.seed_scope.is_empty())
    {
        return BTreeMap::new();
    }
    let view = View::new(cluster, facts);
    let mut files = view.leader_server().map(named).unwrap_or_default();
    if let Some(leader) = view.leader() {
        let included = leader.facts.into_iter().flat_map(|facts| &facts.included_files);
        files.extend(included.filter(|path| !Path::new(path).starts_with(&leader.spec.data_dir)).cloned());
    }
    let hosts = view.new.iter().map(|node| &node.spec.host).filter(|host| facts.replies.contains_key(*host));
    hosts.filter(|_| !files.is_empty()).map(|host| (host.clone(), files.clone())).collect()
}

fn named(server: &ServerFacts) -> Vec<String> {
    if setting(server, "ssl") != "on" {
        return Vec::new();
    }
    let data_dir = setting(server, "data_directory");
    let paths = TLS.iter().map(|name| setting(server, name));
    let outside = paths.filter(|path| path.starts_with('/') && !Path::new(path).starts_with(data_dir));
    outside.map(str::to_owned).collect()
}

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    let hosts: BTreeSet<&str> = view.new.iter().map(|node| node.spec.host.as_str()).collect();
    for host in hosts {
        let unreadable = view.facts.replies.get(host).map(|reply| reply.unreadable_files.as_slice());
        problems.extend(unreadable.unwrap_or_default().iter().map(|file| {
            Problem::error(
                format!("{} on host {host}", file.path),
                format!("could not read this file, which the old cluster's settings refer to: {}", file.why),
                "Install the file for that host, readable for the PostgreSQL user.",
            )
        }));
    }
    let dictionaries = server.databases.iter().flat_map(|db| db.text_search_files.iter());
    let dictionaries: BTreeSet<&String> = dictionaries.collect();
    for node in &view.new {
        let Some(binaries) = node.node.and_then(|facts| facts.binaries.as_ref()) else { continue };
        let there = &binaries.text_search_files;
        // Every installation has some, so an empty list means that pg_config did not say where they are.
        if there.is_empty() {
            continue;
        }
        let missing: Vec<String> =
            dictionaries.iter().filter(|file| !there.contains(file)).map(|file| (*file).clone()).collect();
        if !missing.is_empty() {
            problems.push(Problem::error(
                format!("{} on host {}", binaries.bin_dir, node.spec.host),
                format!("text search dictionary files are missing: {}", few(&missing)),
                format!(
                    "Copy them from the old hosts to tsearch_data in the directory that \"{}/pg_config --sharedir\" prints.",
                    binaries.bin_dir
                ),
            ));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::healthy;
    use pgleap_proto::agent::UnreadableFile;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn requests_only_files_outside_the_base_backup() {
        let mut case = healthy();
        case.set(0, "data_directory", "/d/15");
        case.set(0, "ssl_cert_file", "/etc/tls/a.crt");
        case.set(0, "ssl_key_file", "/d/15/a.key");
        case.set(0, "ssl_ca_file", "ca.crt");
        assert!(needed(&case.cluster, &case.facts).is_empty(), "without TLS nothing is read");
        case.set(0, "ssl", "on");
        let needed = needed(&case.cluster, &case.facts);
        assert!(needed.len() == 2 && needed["db4"] == ["/etc/tls/a.crt"], "{needed:?}");
    }

    #[test]
    fn reports_missing_files_with_their_host() {
        let mut case = healthy();
        case.expect_none("files");
        let file = UnreadableFile { path: "/etc/tls/a.crt".into(), why: "no such file".into() };
        case.facts.replies.get_mut("db4").unwrap().unreadable_files.push(file);
        case.expect("files", Error, "/etc/tls/a.crt on host db4");

        let mut case = healthy();
        case.database("app").text_search_files = vec!["ours.dict".into(), "english.stop".into()];
        case.node(0).binaries.as_mut().unwrap().text_search_files = vec!["english.stop".into()];
        case.expect("files", Error, "missing: ours.dict");
    }
}
