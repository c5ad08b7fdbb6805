//! Dumps and restores the schema of a database in binary-upgrade mode, for the copy and for its rehearsal.
//!
//! Unlike a plain dump, that keeps the order of columns, the OIDs of types, enum values and relations, and the versions
//! and members of extensions. It needs `pg_dump` of the new version, which therefore connects over the network.

use std::path::Path;

use pgleap_common::quote::conninfo;
use pgleap_host::pg::program;
use pgleap_host::upgrade::restore_errors::Failures;
use pgleap_postgres::PROGRAM_OPTIONS;
use pgleap_postgres::run_as::restore;
use pgleap_postgres::{LocalHost, sql, upstream};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::step::upgrade::update_extensions;

/// These override the defaults of the server, the role and the database.
const SETTINGS: &str = "-c standard_conforming_strings=on -c lc_monetary=C -c IntervalStyle=postgres";
const RESTORE_SETTINGS: &str = "-c default_transaction_read_only=off -c synchronous_commit=off -c lc_messages=C \
    -c array_nulls=on -c transform_null_equals=off -c session_replication_role=replica -c jit=off";

/// The beginnings of the entries that are not restored.
const OMITTED: [&str; 7] = [
    // The transaction IDs in the old cluster's files.
    "pg_largeobject ",
    // The old primary's agent sends them with their options.
    "USER MAPPING ",
    // If PL/pgSQL was ever recreated, as by an old `pg_upgrade`, the dump would drop it while pgleap uses it.
    "EXTENSION - plpgsql ",
    "PROCEDURAL LANGUAGE - plpgsql ",
    "FUNCTION pg_catalog plpgsql_call_handler(",
    "FUNCTION pg_catalog plpgsql_inline_handler(",
    "FUNCTION pg_catalog plpgsql_validator(",
];

/// The dump describes the old cluster's files, but the relations here are new and empty.
const FORGET_FILES: &str = "UPDATE pg_class \
    SET relfrozenxid = datfrozenxid, relminmxid = datminmxid, relispopulated = relkind <> 'm' FROM pg_database \
    WHERE datname = current_database() AND pg_class.oid >= 16384 AND relkind IN ('r', 'm', 't')";

/// The indexes are built with this host's collations. And in a wider encoding, a table may need a TOAST table that it
/// did not have; any `ALTER TABLE` with an exclusive lock then adds one.
const ADJUSTMENTS: &str = "SELECT format('ALTER COLLATION %s REFRESH VERSION', oid::regcollation) FROM pg_collation \
    WHERE CASE WHEN oid >= 16384 THEN collversion <> pg_collation_actual_version(oid) END \
    UNION ALL SELECT format('ALTER TABLE %s OWNER TO %s', oid::regclass, relowner::regrole) FROM pg_class \
    WHERE oid >= 16384 AND relkind IN ('r', 'm') AND reltoastrelid = 0 \
      AND oid IN (SELECT attrelid FROM pg_attribute WHERE attlen = -1)";

/// The schema of one database, in a file.
pub struct Archive<'a> {
    cx: &'a Context,
    /// The server to restore into.
    node: &'a Node,
    database: &'a str,
    job: String,
    file: String,
    list: String,
}

impl<'a> Archive<'a> {
    pub fn new(
        cx: &'a Context,
        node: &'a Node,
        directory: &Path,
        (number, database): (usize, &'a str),
    ) -> Self {
        let job = format!("schema-{number}");
        let [file, list] = ["dump", "list"].map(|suffix| format!("{}/{job}.{suffix}", directory.display()));
        Archive { cx, node, database, job, file, list }
    }

    /// `encoding` is that of the new database, if it was chosen. Omits the objects of the operation with this tag.
    pub async fn dump(&self, source: &Conninfo, encoding: Option<&str>, tag: Option<&str>) -> Result<()> {
        let encoding = match encoding {
            Some(encoding) => encoding.to_owned(),
            // The default would be the database's `client_encoding`.
            None => {
                upstream::query(self.node, source, self.database, "SELECT to_json(getdatabaseencoding())")
                    .await?
            }
        };
        let dump = program(self.node, "pg_dump")
            .args(["--binary-upgrade", "--schema-only", "--no-subscriptions", "--quote-all-identifiers"])
            .args(["--format=custom", "--no-sync", "--lock-wait-timeout=10s", "--encoding", &encoding])
            .args(tag.map(|tag| format!("--exclude-schema={tag}*")))
            .args(["-w", "-f", &self.file, "-d"])
            .arg(format!("{} {}", upstream::TIMEOUTS, conninfo(source, Some(self.database), "pgleap")))
            .env("PGOPTIONS", [PROGRAM_OPTIONS, SETTINGS].join(" "));
        self.cx.jobs.run(&self.job, &dump).await.map_err(|error| {
            error
                .context(format!("could not dump the schema of database \"{}\"", self.database))
                .with_code(Code::SchemaRestoreFailed)
                .with_hint(format!(
                    "If permission was denied, grant pg_read_all_data or SELECT on all tables to role \"{}\".",
                    source.user
                ))
        })?;
        let entries = program(self.node, "pg_restore").args(["--list", &self.file]).run().await?.stdout;
        let wanted = String::from_iter(entries.split_inclusive('\n').filter(|entry| {
            // It follows three numbers.
            let object = entry.splitn(4, ' ').last().unwrap_or_default();
            !OMITTED.iter().any(|start| object.starts_with(start))
                && tag.is_none_or(|tag| !object.contains(tag))
        }));
        std::fs::write(&self.list, wanted).with_context(|| format!("could not write file \"{}\"", self.list))
    }

    /// `create` has to replace the database with an empty one. The options are for `pg_restore`.
    pub async fn restore<F: Future<Output = Result<()>>>(
        &self,
        create: impl Fn() -> F,
        options: &[&str],
    ) -> Result<()> {
        let context = || {
            format!(
                "could not restore the schema of database \"{}\" with PostgreSQL {}",
                self.database, self.node.major
            )
        };
        create().await?;
        let mut failures = self.attempt("", options).await.with_context(context)?;
        // See `disable_code.sql`. pg_restore prints no SQLSTATE.
        if failures.first.iter().any(|one| one.error == "cannot use constant expression as partition key") {
            create().await?;
            failures = self.attempt("-c pgleap.opaque_stubs=on", options).await.with_context(context)?;
        }
        let Some(first) = failures.first.first() else { return Ok(()) };
        Err(StepError::new(Code::SchemaRestoreFailed, format!("{}: {}", context(), first.error))
            .with_hint("Install what is missing on the new hosts, or change the object on the old cluster.")
            .with_evidence(failures.evidence()))
    }

    async fn attempt(&self, setting: &str, options: &[&str]) -> Result<Failures> {
        let Archive { cx, node, database, .. } = *self;
        let (session, [before, after]) =
            (sql::connect(node, database).await?, restore::around_binary_upgrade());
        session.batch_execute(&before).await.with_context(|| "could not hide users' code")?;
        let server = Conninfo {
            host: node.socket_dir.clone(),
            port: LocalHost::of(node).port(),
            user: node.superuser.clone(),
            ..Conninfo::default()
        };
        let switch = session.execute("SELECT FROM pg_settings WHERE name = 'event_triggers'", &[]).await;
        let triggers = if switch.with_context(|| "could not read the settings")? > 0 {
            "-c event_triggers=on"
        } else {
            ""
        };
        let restore = program(node, "pg_restore")
            .args(options.iter().copied())
            .args(["--schema-only", "--use-list", &self.list])
            .args(["-d", &conninfo(&server, Some(database), "pgleap"), &self.file])
            .env("PGOPTIONS", [PROGRAM_OPTIONS, SETTINGS, RESTORE_SETTINGS, triggers, setting].join(" "));
        let mut failures = Failures::default();
        let ran = cx.jobs.run_observed(&self.job, &restore, &mut |line: &str| failures.line(line)).await;
        session.batch_execute(FORGET_FILES).await.with_context(|| "could not reset the relations")?;
        if ran.is_err() && failures.count > 0 {
            return Ok(failures);
        }
        ran?;
        session.batch_execute(&after).await.with_context(|| "could not restore users' code")?;
        Ok(Failures::default())
    }
}

/// Whether the login can connect to all of these databases on the old primary. Only the standby has to admit it.
pub async fn is_admitted(
    cx: &Context,
    node: &Node,
    primary: &Conninfo,
    databases: &[impl AsRef<str> + Sync],
) -> bool {
    for database in databases {
        if let Err(error) = upstream::query::<u8>(node, primary, database.as_ref(), "SELECT 1").await {
            cx.report
                .log("pgleap", format!("reading the schema from the standby, because {}", error.message));
            return false;
        }
    }
    true
}

/// Prepares a restored database for its rows, after the server has left binary-upgrade mode.
pub async fn complete(cx: &Context, node: &Node, database: &str) -> Result<()> {
    let context = || format!("could not complete the schema of database \"{database}\"");
    let session = sql::connect(node, database).await?;
    let settings = "SET session_replication_role = replica; SET synchronous_commit = off";
    session.batch_execute(settings).await.with_context(context)?;
    for row in session.query(ADJUSTMENTS, &[]).await.with_context(context)? {
        session.batch_execute(row.get(0)).await.with_context(context)?;
    }
    update_extensions::before_copy(cx, node, database).await
}
