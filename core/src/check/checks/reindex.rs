//! Indexes that the new major interprets differently than the old one.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "reindex",
    methods: Method::INHERITING,
    needs: &[],
    verifies: "No index depends on locale behavior that changes in the new version.",
    why: "Since PostgreSQL 18, full-text search and pg_trgm use the database's locale provider instead of libc. Their indexes are copied unchanged and may then miss rows.",
    hint: "Run REINDEX for the affected indexes on the new primary before the switchover.",
    run,
};

const AFFECTED_INDEXES_SQL: &str = "SELECT i.indexrelid::regclass FROM pg_index i JOIN pg_opclass o ON o.oid = ANY (i.indclass) \
    WHERE o.opcname ~ 'trgm|tsvector|tsquery'";

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let (old, new) = (view.cluster.old.version, view.cluster.new.version);
    if PgVersion(old).has(Feature::BuiltinLocale) && new > old {
        let builtin = server.databases.iter().filter(|db| db.allow_connections && db.locale_provider == "b");
        let note = |name: &str| {
            Problem::note(
                format!("database \"{name}\""),
                "the database uses the builtin locale provider, and the new version has a newer Unicode version: lower(), upper(), initcap(), casefold(), normalize() and regular expressions may treat some characters differently",
                "If the data contains characters that were recently added to Unicode, run REINDEX on the new primary before the switchover for the indexes that use these functions.",
            )
        };
        return Some(builtin.map(|db| note(&db.name)).collect());
    }
    if PgVersion(old).has(Feature::ProviderTextSearch) || !PgVersion(new).has(Feature::ProviderTextSearch) {
        return Some(Vec::new());
    }
    let others = server.databases.iter().filter(|db| db.allow_connections && db.locale_provider != "c");
    let note = |name: &str| {
        Problem::note(
            format!("database \"{name}\""),
            "the locale provider is not libc, so full-text search and pg_trgm indexes may miss rows in the new version",
            format!(
                "Before the switchover, run REINDEX on the new primary for the indexes that this query returns: {AFFECTED_INDEXES_SQL};"
            ),
        )
    };
    Some(others.map(|db| note(&db.name)).collect())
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
        case.expect("reindex", Note, "database \"app\": the locale provider is not libc");
        case.cluster.new.version = 17;
        case.expect_none("reindex");
        case.database("app").locale_provider = "b".into();
        (case.cluster.old.version, case.cluster.new.version) = (18, 18);
        case.expect_none("reindex");
        case.cluster.new.version = 19;
        case.expect("reindex", Note, "newer Unicode");
    }
}
