//! Collations sort on the new hosts as they do on the old ones.

use pgleap_proto::agent::{DatabaseFacts, NodeFacts};

use super::{Check, Method, Need, Problem, Verdict, View, answer, few, in_databases};
use crate::check::facts::NewView;

pub(super) const CHECK: Check = Check {
    name: "collations",
    methods: Method::PHYSICAL,
    needs: &[Need::AgentsToPass],
    verifies: "The old and new hosts have the same glibc and ICU versions.",
    why: "Indexes are copied unchanged. With another glibc or ICU version, text sorts differently, so indexes on text can miss rows or accept duplicates.",
    hint: "Allow time for step refresh_collations to rebuild the affected indexes. Review CHECK constraints that compare text.",
    run,
};

const HINT: &str = "Step refresh_collations rebuilds all affected indexes. Allow time for it; the old cluster retains WAL meanwhile. Review CHECK constraints that compare text yourself.";

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    for db in server.databases.iter().filter(|db| db.allow_connections) {
        let (recorded, actual) = (&db.collation_version, &db.actual_collation_version);
        if !recorded.is_empty() && !actual.is_empty() && recorded != actual {
            problems.push(Problem::warning(
                format!("database \"{}\"", db.name),
                format!("the database was created with collation version {recorded}, but the old primary has version {actual}"),
                format!("{HINT} The old cluster is already affected, so run REINDEX there too."),
            ));
        }
    }
    // libc's collations depend on the version of glibc. C and POSIX sort by bytes everywhere.
    let by_bytes = |collate: &str| matches!(collate, "C" | "POSIX" | "C.UTF-8" | "C.utf8");
    let sensitive = server.databases.iter().any(|db| db.locale_provider != "b" && !by_bytes(&db.collate));
    let leader = view.leader().and_then(|leader| view.host(&leader.spec.host));
    for node in view.new.iter().filter(|_| sensitive) {
        let (Some(here), Some(there)) = (view.host(&node.spec.host), leader) else { continue };
        let (here, there) = (&here.glibc_version, &there.glibc_version);
        if !here.is_empty() && !there.is_empty() && here != there {
            problems.push(Problem::warning(
                format!("host {}", node.spec.host),
                format!("the host has glibc {here}, but the old primary's host has {there}"),
                HINT,
            ));
        }
    }
    let (has_other_libc, other_icu) = (!problems.is_empty(), another_icu(view));
    for (question, is_changed) in [("libc-ranges", has_other_libc), ("icu-ranges", !other_icu.is_empty())] {
        let harm = |subject, tables: &[String]| {
            Problem::harm(
                subject,
                format!(
                    "queries may miss rows that sort into another range partition on the new hosts: {}",
                    few(tables)
                ),
                "Use method = \"copy\", which compares each row with its bounds, or hosts with the same glibc and ICU.",
            )
        };
        problems.extend(
            in_databases(view, |db| answer(db, question), harm).filter(|_| is_changed).unwrap_or_default(),
        );
    }
    problems.extend(other_icu);
    Some(problems)
}

/// Finds new nodes with another ICU. ICU is linked with the programs, and each of its major versions sorts by
/// another version of Unicode.
fn another_icu(view: &View<'_>) -> Vec<Problem> {
    let version = |node: Option<&NodeFacts>| {
        let found = node.and_then(|node| node.binaries.as_ref()).map(|found| found.icu_version.clone());
        found.filter(|version| !version.is_empty())
    };
    let sorted = |db: &&DatabaseFacts| db.collations.iter().any(|collation| collation.provider == "i");
    let databases = view.leader_server().into_iter().flat_map(|server| &server.databases).filter(sorted);
    let names: Vec<String> = databases.map(|db| format!("\"{}\"", db.name)).collect();
    let Some(here) = version(view.leader().and_then(|leader| leader.facts)) else { return Vec::new() };
    let differs = |there: &String| !names.is_empty() && *there != here;
    let problem = |node: &NewView<'_>| {
        let there = version(node.node).filter(differs)?;
        Some(Problem::warning(
            format!("node {} on {}", node.spec.name, node.spec.host),
            format!(
                "the binaries use ICU {there}, but the old primary uses ICU {here}; ICU collations are used in {}",
                names.join(", ")
            ),
            HINT,
        ))
    };
    view.new.iter().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;
    use pgleap_proto::step::CollationVersion;

    #[test]
    fn range_partitions_on_text_need_a_waiver_if_the_order_changes() {
        let mut case = healthy();
        let found = pgleap_proto::agent::Refusal {
            question: "libc-ranges".into(),
            items: vec!["public.names".into()],
        };
        case.database("app").refusals.push(found);
        case.expect_none("collations");
        case.database("app").collation_version = "2.17".into();
        case.database("app").actual_collation_version = "2.36".into();
        let errors = case.findings("collations").into_iter().filter(|one| one.severity() != Warning);
        assert_eq!(errors.filter(|one| one.message.ends_with("public.names")).count(), 1);
    }

    #[test]
    fn another_glibc() {
        let mut case = healthy();
        case.host("db4").glibc_version = "2.41".into();
        case.expect(
            "collations",
            Warning,
            "host db4: the host has glibc 2.41, but the old primary's host has 2.36",
        );
        for db in &mut case.server(0).databases {
            db.collate = "C".into();
        }
        case.expect_none("collations");
    }

    #[test]
    fn another_icu_where_it_sorts() {
        let mut case = healthy();
        case.node(1).binaries.as_mut().unwrap().icu_version = "76".into();
        case.expect_none("collations");
        let icu = CollationVersion { name: "en-x-icu".into(), provider: "i".into(), ..Default::default() };
        case.database("app").collations.push(icu);
        case.expect(
            "collations",
            Warning,
            "ICU 76, but the old primary uses ICU 72; ICU collations are used in \"app\"",
        );
        // Statically linked: the version is unknown until the step runs.
        case.node(1).binaries.as_mut().unwrap().icu_version.clear();
        case.expect_none("collations");
    }

    #[test]
    fn outdated_collation_version() {
        let mut case = healthy();
        case.database("app").collation_version = "2.31".into();
        case.expect("collations", Warning, "version 2.31, but the old primary has version 2.36");
    }
}
