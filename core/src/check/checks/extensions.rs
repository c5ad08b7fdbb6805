//! Every installed extension is available for both majors on every new host.

use std::collections::BTreeMap;

use pgleap_common::extensions::{Decision, Outdated, Scripts};
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::agent::{BinariesFacts, DatabaseFacts, ExtensionContent};

use super::{Check, Method, Need, Problem, Verdict, View, few, installations};

pub(super) const CHECK: Check = Check {
    name: "extensions",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "Every installed extension is available for both major versions on every new host, and can be updated.",
    why: "The standby needs the libraries of all extensions, and pg_upgrade fails if the new binaries lack one.",
    hint: "Install the extension's packages on the new hosts, or update or drop the extension on the old cluster.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut used: BTreeMap<&str, &str> = BTreeMap::new();
    for db in &server.databases {
        used.extend(db.extensions.iter().map(|extension| (extension.name.as_str(), db.name.as_str())));
    }
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in view.new.iter().chain(&view.later) {
        for (facts, _) in installations(view, node) {
            // An empty list means that the agent could not read the directory, because every installation has
            // plpgsql.
            let Some(binaries) = facts.binaries.as_ref().filter(|b| !b.extensions_available.is_empty())
            else {
                continue;
            };
            has_facts = true;
            let there = |name: &str| binaries.extensions_available.iter().any(|available| available == name);
            let missing: Vec<String> = used
                .iter()
                .filter(|(name, _)| !there(name))
                .map(|(name, database)| format!("{name} (database \"{database}\")"))
                .collect();
            // pg_upgrade keeps the versions; the step that updates them comes last.
            let of_new = node.node.is_some_and(|new| std::ptr::eq(new, facts));
            if of_new && !view.cluster.is_move() {
                problems.extend(without_update(&server.databases, binaries, &node.spec.host));
            }
            if !missing.is_empty() {
                problems.push(Problem::error(
                    format!("{} on host {}", binaries.bin_dir, node.spec.host),
                    format!("extensions of the old cluster are not available: {}", few(&missing)),
                    format!(
                        "Install their packages for PostgreSQL {}, or drop unused extensions.",
                        PgVersion::of_number(binaries.version_num)
                    ),
                ));
            }
        }
    }
    (has_facts || used.is_empty()).then_some(problems)
}

/// Extensions that the upgrade can neither update, keep nor recreate.
fn without_update(databases: &[DatabaseFacts], binaries: &BinariesFacts, host: &str) -> Option<Problem> {
    let installed =
        databases.iter().flat_map(|db| db.extensions.iter().map(move |extension| (db, extension)));
    let stuck = installed.filter_map(|(db, extension)| {
        let versions = binaries.extension_versions.iter().find(|versions| versions.name == extension.name)?;
        let ExtensionContent { rows, rights, library } = extension.content?;
        let (version, default) = (extension.version.as_str(), versions.default_version.as_str());
        let scripts = Scripts::of(versions.scripts.iter().map(String::as_str));
        let outdated = Outdated {
            has_path: scripts.lead(version, default),
            provided: scripts.provide(version),
            has_default: !default.is_empty(),
            has_rows: rows,
            has_rights: rights,
            has_library: library,
        };
        let refused = version != default && outdated.decide() == Decision::Refuse;
        refused.then(|| {
            format!("{} {version} (database \"{}\", default there: {default})", extension.name, db.name)
        })
    });
    let stuck: Vec<String> = stuck.collect();
    (!stuck.is_empty()).then(|| {
        Problem::error(
            format!("{} on host {host}", binaries.bin_dir),
            format!(
                "the new binaries have neither these extension versions nor an update path from them, and recreating the extensions would lose rows or privileges: {}",
                few(&stuck)
            ),
            format!(
                "Install the extension's package for PostgreSQL {} in at least the old cluster's version, or update or drop the extension on the old cluster.",
                binaries.version_num / 10_000
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::agent::{ExtensionContent, ExtensionFacts, ExtensionVersions};
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn a_missing_one_is_named_with_its_database() {
        let mut case = healthy();
        case.database("app")
            .extensions
            .push(ExtensionFacts { name: "postgis".into(), ..ExtensionFacts::default() });
        for node in 0..2 {
            case.seed(node).binaries.as_mut().unwrap().extensions_available.push("postgis".into());
        }
        case.node(0).binaries.as_mut().unwrap().extensions_available.push("postgis".into());
        case.expect("extensions", Error, "/usr/lib/postgresql/18/bin on host db4: extensions of the old cluster are not available: postgis (database \"app\")");
    }

    #[test]
    fn missing_update_path_is_an_error_only_if_recreation_loses_data() {
        let mut case = healthy();
        case.database("app").extensions.push(ExtensionFacts {
            name: "geo".into(),
            version: "2.0".into(),
            content: Some(ExtensionContent { library: true, ..ExtensionContent::default() }),
            ..ExtensionFacts::default()
        });
        for node in 0..2 {
            case.seed(node).binaries.as_mut().unwrap().extensions_available.push("geo".into());
            case.node(node).binaries.as_mut().unwrap().extensions_available.push("geo".into());
        }
        case.node(1).binaries.as_mut().unwrap().extension_versions = vec![ExtensionVersions {
            name: "geo".into(),
            default_version: "3.0".into(),
            scripts: vec!["3.0".into(), "2.5--3.0".into()],
        }];
        case.expect_none("extensions");
        let geo = case.database("app").extensions.last_mut().unwrap();
        geo.content.as_mut().unwrap().rows = true;
        case.expect("extensions", Error, "geo 2.0 (database \"app\", default there: 3.0)");
    }
}
