//! Every database can be upgraded, inspected and replicated.

use pgleap_common::units::count;
use pgleap_proto::agent::DatabaseFacts;

use super::{Check, Method, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "databases",
    methods: Method::ALL,
    needs: &[],
    verifies: "Every database accepts connections and can be upgraded and replicated.",
    why: "pg_upgrade upgrades all databases or none, and every database that clients can write to must be replicated.",
    hint: "Allow connections to the database, or rename, create or drop it, as the finding says.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    for db in &server.databases {
        let subject = format!("database \"{}\"", db.name);
        if db.name == "template0" {
            // pg_upgrade refuses this: check.c, check_is_install_user and check_for_connection_status.
            if db.allow_connections && view.cluster.runs_pg_upgrade() {
                problems.push(Problem::error(
                    subject,
                    "the database allows connections, which pg_upgrade rejects",
                    "Run: ALTER DATABASE template0 WITH ALLOW_CONNECTIONS false;",
                ));
            }
        } else if !db.allow_connections {
            problems.push(Problem::error(
                subject,
                if !view.cluster.runs_pg_upgrade() {
                    "the database does not allow connections, so it cannot be replicated"
                } else {
                    "the database does not allow connections, so pg_upgrade rejects the whole cluster"
                },
                format!(
                    "Drop the database, or run: ALTER DATABASE \"{}\" WITH ALLOW_CONNECTIONS true;",
                    db.name.replace('"', "\"\"")
                ),
            ));
        } else if !db.name.is_ascii() && was_not_found(db) {
            // The server compares bytes, and the name was given in the encoding of another database.
            problems.push(Problem::error(
                subject,
                "the database name is not stored in UTF-8, so pgleap cannot connect to it",
                "Rename it to an ASCII name with ALTER DATABASE, in psql connected to another database. Update its clients accordingly.",
            ));
        } else if !db.connect_error.is_empty() {
            problems.push(Problem::error(
                subject,
                format!("could not inspect the database: {}", db.connect_error),
                "Make sure that the agents' superuser can connect to it and read its catalogs.",
            ));
        } else if db.name.contains(['\n', '\r']) {
            problems.push(Problem::error(
                subject,
                "the database name contains a line break, which pg_upgrade does not support",
                "Rename the database.",
            ));
        } else if db.is_template && db.tables > 0 && db.empty_tables.is_empty() {
            problems.push(Problem::warning(
                subject,
                format!("the database is a template with {}, so it is replicated too", count(db.tables, "table", "tables")),
                "CREATE DATABASE with this template fails until the operation ends. Use TEMPLATE template0, or run \"pgleap database suspend\" first.",
            ));
        }
    }
    // Those of a remote server may belong to its provider.
    for name in ["template1", "postgres"].into_iter().filter(|_| !view.cluster.old.is_remote()) {
        if !server.databases.iter().any(|db| db.name == name) {
            problems.push(Problem::error(
                format!("cluster {}", view.cluster.name),
                format!("database \"{name}\" does not exist, but pg_upgrade and the agents connect to it"),
                format!("Run: CREATE DATABASE {name} TEMPLATE template0;"),
            ));
        }
    }
    if super::databases(view).is_some_and(|databases| databases.is_empty()) {
        problems.push(Problem::error(
            format!("cluster {}", view.cluster.name),
            "the cluster has no database that can be replicated",
            "Find out why every database is a template or does not allow connections.",
        ));
    }
    Some(problems)
}
/// Whether the connection failed with `invalid_catalog_name`.
fn was_not_found(db: &DatabaseFacts) -> bool {
    db.connect_diagnostic.as_ref().is_some_and(|error| error.sqlstate == "3D000")
}

#[cfg(test)]
mod tests {
    use crate::check::testing::{database, healthy};
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    #[test]
    fn unusual_names_are_accepted_except_line_breaks() {
        let mut case = healthy();
        case.server(0).databases.push(database("we\"ird ☃", 17_000, false));
        case.expect_none("databases");
        case.server(0).databases.push(database("two\nlines", 17_001, false));
        case.expect("databases", Error, "line break");
    }

    #[test]
    fn connections() {
        let mut case = healthy();
        case.database("app").allow_connections = false;
        case.expect("databases", Error, "ALTER DATABASE \"app\" WITH ALLOW_CONNECTIONS true");

        let mut case = healthy();
        case.database("template0").allow_connections = true;
        case.expect("databases", Error, "database \"template0\"");

        let mut case = healthy();
        case.database("app").name = "café".into();
        case.database("café").connect_error = "database \"café\" does not exist".into();
        let failure = |sqlstate: &str| {
            Some(pgleap_proto::Diagnostic { sqlstate: sqlstate.into(), ..Default::default() })
        };
        case.database("café").connect_diagnostic = failure("42P01");
        case.expect("databases", Error, "does not exist");
        case.database("café").connect_error = "Datenbank »café« existiert nicht".into();
        case.database("café").connect_diagnostic = failure("3D000");
        case.expect("databases", Error, "not stored in UTF-8");
        case.database("café").name = "app".into();
        case.database("app").connect_error = "permission denied".into();
        case.expect("databases", Error, "permission denied");
    }

    #[test]
    fn templates_with_tables_and_missing_ones() {
        let mut case = healthy();
        case.database("template1").tables = 3;
        case.expect("databases", Warning, "template with 3 tables");
        case.database("template1").empty_tables = vec!["monitor.heartbeat (id text)".into()];
        assert!(crate::check::replicated(case.server(0)).all(|db| db.name != "template1"));

        let mut case = healthy();
        case.server(0).databases.retain(|db| db.name != "template1");
        case.expect("databases", Error, "database \"template1\" does not exist");
    }
}
