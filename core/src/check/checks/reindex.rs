//! Indexes that the new major reads otherwise than the old one has written them.

use super::{Check, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "reindex",
    why: "From PostgreSQL 18 on, full-text search and pg_trgm sort letters by the database's own locale provider, not by libc. Their indexes come \
          along as they were written, and may then miss rows.",
    run,
};

/// The first major in which the provider counts.
const SINCE: u32 = 18;

const FOUND: &str = "SELECT i.indexrelid::regclass FROM pg_index i JOIN pg_opclass o ON o.oid = ANY (i.indclass) \
    WHERE o.opcname ~ 'trgm|tsvector|tsquery'";

/// From this major on, databases can have the provider `builtin`, whose Unicode comes with the server.
const BUILTIN_SINCE: u32 = 17;

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let (old, new) = (view.cluster.old.version, view.cluster.new.version);
    if old >= BUILTIN_SINCE && new > old {
        let builtin = server.databases.iter().filter(|db| db.allow_connections && db.locale_provider == "b");
        let note = |name: &str| {
            Problem::note(
                format!("database \"{name}\""),
                "its locale provider is builtin, and the new major comes with a newer Unicode: lower(), upper(), initcap(), casefold(), \
                 normalize() and regular expressions may treat some letters otherwise",
                "before the switchover, REINDEX on the new leader the indexes that use them, if users write letters that Unicode has \
                 gained lately",
            )
        };
        return Some(builtin.map(|db| note(&db.name)).collect());
    }
    if old >= SINCE || new < SINCE {
        return Some(Vec::new());
    }
    let others = server.databases.iter().filter(|db| db.allow_connections && db.locale_provider != "c");
    let note = |name: &str| {
        Problem::note(
            format!("database \"{name}\""),
            "its locale provider is not libc: indexes for full-text search and pg_trgm may miss rows in the new major",
            format!("before the switchover, REINDEX on the new leader what this finds: {FOUND}"),
        )
    };
    Some(others.map(|db| note(&db.name)).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn only_other_providers_are_told() {
        let mut case = healthy();
        case.expect_none("reindex");
        case.database("app").locale_provider = "i".into();
        case.expect("reindex", Note, "database \"app\": its locale provider is not libc");
        case.cluster.new.version = 17;
        case.expect_none("reindex");
        case.database("app").locale_provider = "b".into();
        (case.cluster.old.version, case.cluster.new.version) = (18, 18);
        case.expect_none("reindex");
        case.cluster.new.version = 19;
        case.expect("reindex", Note, "comes with a newer Unicode");
    }
}
