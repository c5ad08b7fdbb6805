//! Describes everything in a cluster that an upgrade could leave behind, as text that can be compared line by
//! line.
//!
//! The description contains no table rows, and nothing that time or load changes.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use pgleap_common::quote::conninfo_value;
use tokio_postgres::SimpleQueryMessage;

use crate::harness::Base;
use crate::harness::postgres::Server;

/// The description of one server, or of several.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Texts, by the name of what they describe.
    sections: BTreeMap<String, String>,
}

/// `GRANT` can restore neither the order of a database's privileges nor their default, NULL.
const GRANTED: &str = "ARRAY(SELECT unnest(coalesce(datacl, acldefault('d', datdba)))::text ORDER BY 1)";

/// Sections that one query describes for the whole cluster: name and query.
const CLUSTER: [(&str, &str); 11] = [
    (
        "settings",
        "SELECT name, setting, source, sourcefile, sourceline, boot_val, reset_val, pending_restart \
         FROM pg_settings WHERE name NOT IN ('application_name') ORDER BY name",
    ),
    (
        "file settings",
        "SELECT sourcefile, sourceline, name, setting, applied, error FROM pg_file_settings ORDER BY 1, 2",
    ),
    (
        "slots",
        "SELECT slot_name, plugin, slot_type, database, temporary, to_jsonb(s) ->> 'two_phase' \
         FROM pg_replication_slots s ORDER BY 1",
    ),
    ("origins", "SELECT * FROM pg_replication_origin ORDER BY 1"),
    ("roles", "SELECT * FROM pg_authid ORDER BY oid"),
    (
        "memberships",
        "SELECT roleid::regrole, member::regrole, grantor::regrole, admin_option FROM pg_auth_members ORDER BY 1, 2",
    ),
    (
        "databases",
        "SELECT oid, datname, datdba, encoding, datcollate, datctype, datistemplate, datallowconn, datconnlimit, \
         dattablespace, datacl FROM pg_database ORDER BY oid",
    ),
    ("tablespaces", "SELECT *, pg_tablespace_location(oid) FROM pg_tablespace ORDER BY oid"),
    ("database and role settings", "SELECT * FROM pg_db_role_setting ORDER BY 1, 2"),
    ("prepared transactions", "SELECT gid, owner, database FROM pg_prepared_xacts ORDER BY 1"),
    (
        "standbys",
        "SELECT application_name, usename FROM pg_stat_replication WHERE state <> 'backup' ORDER BY 1",
    ),
];

/// Sections that one query describes for each database: name and query.
const DATABASE: [(&str, &str); 7] = [
    ("publications", "SELECT * FROM pg_publication ORDER BY oid"),
    ("published tables", "SELECT * FROM pg_publication_rel ORDER BY oid"),
    ("subscriptions", "SELECT * FROM pg_catalog.pg_subscription ORDER BY oid"),
    ("extensions", "SELECT * FROM pg_extension ORDER BY oid"),
    ("comments", "SELECT * FROM pg_description WHERE objoid >= 16384 ORDER BY 1, 2, 3"),
    ("event triggers", "SELECT * FROM pg_event_trigger ORDER BY oid"),
    (
        "relations",
        "SELECT oid, relname, relnamespace, relowner, reltablespace, relpersistence, relkind, relreplident, relacl, \
         reloptions FROM pg_class ORDER BY oid",
    ),
];

impl Snapshot {
    /// Describes the server as it is now.
    pub async fn take(base: &Base, server: &Server) -> Result<Snapshot> {
        let Snapshot { mut sections } = Snapshot::glance(server).await?;
        let sql = "SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1";
        for database in rows(&server.connect("postgres").await?, sql).await?.lines() {
            sections.insert(format!("schema of {database}"), dump(base, server, Some(database)).await?);
        }
        sections.insert("globals".to_owned(), dump(base, server, None).await?);
        Ok(Snapshot { sections })
    }

    /// Like [`Snapshot::take`], but without schema dumps, which take most of the time.
    pub async fn glance(server: &Server) -> Result<Snapshot> {
        let mut sections = BTreeMap::new();
        let client = server.connect("postgres").await?;
        for (name, sql) in CLUSTER {
            let sql = if server.is_managed() { &sql.replace("datacl", GRANTED) } else { sql };
            sections.insert(name.to_owned(), rows(&client, &server.adapt(sql)).await?);
        }
        for name in ["postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf"] {
            let path = server.data_dir.join(name);
            let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            sections.insert(format!("file {name}"), text);
        }
        for directory in ["", "pg_replslot", "pg_tblspc"] {
            sections.insert(format!("entries of data directory/{directory}"), entries(server, directory)?);
        }
        let sql = "SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1";
        for database in rows(&client, sql).await?.lines() {
            let client = server.connect(database).await?;
            for (name, sql) in DATABASE {
                sections.insert(format!("{name} of {database}"), rows(&client, &server.adapt(sql)).await?);
            }
        }
        Ok(Snapshot { sections })
    }

    /// Adds a section.
    pub fn note(&mut self, name: impl Into<String>, text: String) {
        self.sections.insert(name.into(), text);
    }

    /// Adds the sections of another description. `name` becomes part of their names.
    pub fn absorb(&mut self, name: &str, other: Snapshot) {
        self.sections
            .extend(other.sections.into_iter().map(|(part, text)| (format!("{name}: {part}"), text)));
    }

    /// Returns the lines that only one of the two descriptions has, with the names of their sections.
    pub fn differences(&self, later: &Snapshot) -> Vec<String> {
        let mut out = Vec::new();
        let names: std::collections::BTreeSet<&String> =
            self.sections.keys().chain(later.sections.keys()).collect();
        let nothing = String::new();
        for name in names {
            let before = self.sections.get(name).unwrap_or(&nothing);
            let after = later.sections.get(name).unwrap_or(&nothing);
            if before == after {
                continue;
            }
            let found = out.len();
            let (old, new): (Vec<&str>, Vec<&str>) = (before.lines().collect(), after.lines().collect());
            out.extend(old.iter().filter(|l| !new.contains(l)).map(|line| format!("{name}: - {line}")));
            out.extend(new.iter().filter(|l| !old.contains(l)).map(|line| format!("{name}: + {line}")));
            if out.len() == found {
                out.push(format!("{name}: the same lines in another order or number"));
            }
        }
        out
    }

    /// Fails if `later` differs.
    pub fn require_same(&self, later: &Snapshot) -> Result<()> {
        let differences = self.differences(later);
        anyhow::ensure!(differences.is_empty(), "not as it was found:\n{}", differences.join("\n"));
        Ok(())
    }
}

/// Returns the rows of a query, one on each line, with columns separated by `|`.
async fn rows(client: &tokio_postgres::Client, sql: &str) -> Result<String> {
    let answers = client.simple_query(sql).await.with_context(|| sql.to_owned())?;
    let mut text = String::new();
    for answer in answers {
        if let SimpleQueryMessage::Row(row) = answer {
            let columns: Vec<&str> = (0..row.len()).map(|n| row.get(n).unwrap_or("NULL")).collect();
            text.push_str(&columns.join("|"));
            text.push('\n');
        }
    }
    Ok(text)
}

fn entries(server: &Server, directory: &str) -> Result<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(server.data_dir.join(directory))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names.join("\n"))
}

/// Returns the output of `pg_dump --schema-only` for a database, or of `pg_dumpall --globals-only` without
/// one.
async fn dump(base: &Base, server: &Server, database: Option<&str>) -> Result<String> {
    let (host, port) = (server.socket_dir.to_string_lossy().into_owned(), server.port.to_string());
    let mut arguments = vec!["-h", &host, "-p", &port, "-U", server.superuser];
    // `-d` could misread a plain name with quotes and blanks as a connection string, so pass a connection
    // string.
    let conninfo = database.map(|name| format!("dbname={}", conninfo_value(name)));
    let program = match &conninfo {
        Some(conninfo) => {
            arguments.extend(["--schema-only", "-d", conninfo]);
            "pg_dump"
        }
        None => {
            arguments.push("--globals-only");
            "pg_dumpall"
        }
    };
    let text = base.run(server.bin_dir.join(program), &arguments).await?;
    // Drop the lines with the `\restrict` key, because the key is new in each dump.
    let kept =
        text.lines().filter(|line| !line.starts_with("\\restrict") && !line.starts_with("\\unrestrict"));
    Ok(kept.collect::<Vec<_>>().join("\n"))
}
