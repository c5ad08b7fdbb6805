//! Every installed extension is available for both majors on every new host.

use std::collections::BTreeMap;

use pgleap_common::extensions::{Decision, Outdated, Scripts};
use pgleap_proto::agent::{BinariesFacts, DatabaseFacts, ExtensionContent};

use super::{Check, Problem, Verdict, View, faces, few};

pub(super) const CHECK: Check = Check {
    name: "extensions",
    why: "The standby needs an extension's library to work as a server, and pg_upgrade refuses when the new binaries lack it.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut used: BTreeMap<&str, &str> = BTreeMap::new();
    for db in &server.databases {
        used.extend(db.extensions.iter().map(|extension| (extension.name.as_str(), db.name.as_str())));
    }
    let mut problems = Vec::new();
    let mut seen = false;
    for node in &view.new {
        for (facts, _) in faces(view, node) {
            // An empty list means that the agent could not read the directory, because every installation has
            // plpgsql.
            let Some(binaries) = facts.binaries.as_ref().filter(|b| !b.extensions_available.is_empty())
            else {
                continue;
            };
            seen = true;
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
                    format!(
                        "extensions that are installed in the old cluster are not available: {}",
                        few(&missing)
                    ),
                    format!(
                        "install their packages for PostgreSQL {}, or DROP EXTENSION where unused",
                        binaries.version_num / 10_000
                    ),
                ));
            }
        }
    }
    (seen || used.is_empty()).then_some(problems)
}

/// Extensions that the upgrade could neither update nor leave nor make anew.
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
                "the new binaries have neither these versions of extensions nor an update from them, and to make them anew would \
                 lose rows or rights: {}",
                few(&stuck)
            ),
            format!(
                "install the extension's package for PostgreSQL {} at least as new as the old cluster's, or update or drop the \
                 extension on the old cluster",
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
        case.expect("extensions", Error, "/usr/lib/postgresql/18/bin on host db4: extensions that are installed in the old cluster are not available: postgis (database \"app\")");
    }

    #[test]
    fn one_without_an_update_is_an_error_only_if_making_it_anew_loses_something() {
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
