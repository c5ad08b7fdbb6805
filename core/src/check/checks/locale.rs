//! The new major supports the old cluster's locale provider and encoding.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "locale",
    methods: &[Method::Upgrade],
    needs: &[],
    verifies: "The new version supports the encoding and locale provider of every database.",
    why: "pg_upgrade requires the same encoding, locale provider and locale for template0 on both clusters, so initdb of the new version must support them.",
    hint: "Choose a version that supports them, or dump the database and restore it with another encoding.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let new = view.cluster.new.version;
    let mut problems = Vec::new();
    for db in &server.databases {
        let subject = format!("database \"{}\"", db.name);
        if db.locale_provider == "b" && !PgVersion(new).has(Feature::BuiltinLocale) {
            problems.push(Problem::error(
                subject,
                format!(
                    "the database uses the builtin locale provider, which PostgreSQL {new} does not have"
                ),
                "Upgrade to PostgreSQL 17 or later.",
            ));
        } else if db.encoding == "MULE_INTERNAL" && PgVersion(new).has(Feature::NoMuleEncoding) {
            problems.push(Problem::error(
                subject,
                format!("encoding {} is not supported by PostgreSQL {new}", db.encoding),
                "Dump the database and restore it with encoding UTF8 first.",
            ));
        } else if db.encoding == "SQL_ASCII" {
            problems.push(Problem::note(
                subject,
                "encoding SQL_ASCII accepts any bytes",
                "No action is required. Bytes are copied unchanged, and both clusters use the same encoding.",
            ));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn what_the_new_major_lacks() {
        let mut case = healthy();
        case.database("app").locale_provider = "b".into();
        case.expect_none("locale");
        case.cluster.new.version = 16;
        case.expect("locale", Error, "builtin locale provider");
    }

    #[test]
    fn sql_ascii_is_noted() {
        let mut case = healthy();
        case.database("app").encoding = "SQL_ASCII".into();
        case.expect("locale", Note, "SQL_ASCII");
    }
}
