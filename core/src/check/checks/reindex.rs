//! Indexes that the new major interprets differently than the old one.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::agent::DatabaseFacts;

use super::{Check, Method, Problem, Verdict, View};
use crate::fleet::ClusterSpec;

pub(super) const CHECK: Check = Check {
    name: "reindex",
    methods: Method::INHERITING,
    needs: &[],
    verifies: "No index depends on locale behavior that changes in the new version.",
    why: "Since PostgreSQL 18, full-text search and pg_trgm use the database's locale provider instead of libc. The builtin provider gets a newer Unicode version with each major version. Indexes that were copied unchanged could then miss rows.",
    hint: "No action is required. Step refresh_collations rebuilds them.",
    run,
};

/// Whether the new major version classifies the characters of a database differently.
pub fn changes_characters(cluster: &ClusterSpec, database: &DatabaseFacts) -> bool {
    let (old, new) = (cluster.old.version, cluster.new.version);
    let uses_provider = |major| PgVersion(major).has(Feature::ProviderTextSearch);
    match database.locale_provider.as_str() {
        "b" => new > old,
        "i" => uses_provider(new) && !uses_provider(old),
        _ => false,
    }
}

fn run(view: &View<'_>) -> Verdict {
    let databases = view.leader_server()?.databases.iter();
    let note = |db: &DatabaseFacts| {
        Problem::note(
            format!("database \"{}\"", db.name),
            "the new version classifies characters differently, so indexes on text expressions and of pg_trgm are rebuilt",
            "No action is required. It lengthens the upgrade, but not the pause.",
        )
    };
    Some(
        databases
            .filter(|db| db.allow_connections && changes_characters(view.cluster, db))
            .map(note)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn reports_only_providers_other_than_libc() {
        let mut case = healthy();
        case.expect_none("reindex");
        case.database("app").locale_provider = "i".into();
        case.expect("reindex", Note, "database \"app\": the new version classifies");
        case.cluster.new.version = 17;
        case.expect_none("reindex");
        case.database("app").locale_provider = "b".into();
        (case.cluster.old.version, case.cluster.new.version) = (18, 18);
        case.expect_none("reindex");
        case.cluster.new.version = 19;
        case.expect("reindex", Note, "are rebuilt");
    }
}
