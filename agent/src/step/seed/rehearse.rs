//! Rehearse: restores the old schema into a scratch cluster of the new major, as `pg_upgrade` will do later.
//!
//! `pg_upgrade --check` compares versions, libraries and data types, but never restores the schema. That is
//! where upgrades really fail: on an option that the new release does not know, a function that has changed,
//! or an extension that is not installed. So the new binaries dump the old schema in binary-upgrade mode over
//! the network. They restore it into a scratch server that runs in that mode (`-b`), with the same options as
//! `create_new_objects` (pg_upgrade.c).
//!
//! There are four differences to `pg_upgrade`. The rehearsal collects every error instead of stopping at the
//! first. It leaves out tablespaces, because their directories are the real ones. It does not read passwords.
//! It leaves out sequence values, because an unlogged sequence cannot be read on a standby.
//!
//! The agent creates the scratch cluster while it dumps the schema, since neither needs the other.
//!
//! Then it updates the extensions, and writes some real rows into tables whose indexes, constraints or generated columns call functions
//! of users.
//!
//! For `check`, it finally tries the application's statements and functions there.
//!
//! The rehearsal changes nothing on the old cluster and leaves nothing on this host. It returns a fingerprint
//! of what it rehearsed, so that a later step need not rehearse the same schema again.
//!
//! A logical copy restores the databases in its own way; see `copy.rs` and `remote.rs`.

mod copy;
mod remote;

use std::collections::BTreeMap;
use std::sync::OnceLock;

use async_trait::async_trait;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::conninfo;
use pgleap_common::statements::event_triggers::quiet_login;
use pgleap_common::units::count;
use pgleap_host::pg::program;
use pgleap_host::upgrade::fingerprint;
use pgleap_host::upgrade::restore_errors::Failures;
use pgleap_host::upgrade::sample_rows;
use pgleap_host::upgrade::scratch::Scratch;
use pgleap_postgres::upstream::{Kind, psql};
use pgleap_postgres::{PROGRAM_OPTIONS, sql};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{Output, Rehearse, RehearsedOutput, output};
use pgleap_system::context::{Context, REHEARSAL};
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::program::Program;

use crate::step::copy::archive;
use crate::step::{Probe, Step};
use crate::workload::trial;

/// Number of attempts for a dump. A standby cancels a dump if replaying a lock conflicts with it ("conflict
/// with recovery"), and roles may change meanwhile.
const DUMP_ATTEMPTS: u32 = 3;

/// Maximum number of databases that are dumped or restored in parallel.
const MAX_PARALLEL_JOBS: usize = 4;

/// Objects in one transaction of the restore. Much larger transactions are slower again.
const TRANSACTION_SIZE: usize = 50;

/// See [`Rehearse`].
pub struct RehearseStep {
    params: Rehearse,
    /// The result of `act`, for `verify`.
    rehearsed: OnceLock<RehearsedOutput>,
}

impl RehearseStep {
    /// The step with these parameters.
    pub fn new(params: Rehearse) -> RehearseStep {
        RehearseStep { params, rehearsed: OnceLock::new() }
    }
}

#[async_trait]
impl Step for RehearseStep {
    async fn probe(&self, _cx: &Context) -> Result<Probe> {
        // Schema and binaries may have changed since the last rehearsal.
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let output = rehearse(cx, &self.params, "").await?;
        self.rehearsed.get_or_init(|| output);
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let output = self.rehearsed.get().cloned().unwrap_or_default();
        Ok(Output { kind: Some(output::Kind::Rehearsed(output)) })
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        remote::clean_up(cx, required(&self.params.node, "node")?).await
    }
}

/// Runs the rehearsal and removes the scratch cluster in any case. Returns the fingerprint of what it
/// rehearsed, or an empty text if there is none. Does nothing if the fingerprint equals `rehearsed`.
pub async fn rehearse(cx: &Context, params: &Rehearse, rehearsed: &str) -> Result<RehearsedOutput> {
    if let Some(source) = &params.remote_source {
        let trial = Box::pin(remote::rehearse(cx, params, source)).await?;
        return Ok(RehearsedOutput { fingerprint: String::new(), trial: trial.map(Box::new) });
    }
    let node = required(&params.node, "node")?;
    let local = cx.config.installation.preview.as_ref().map(|own| Conninfo {
        host: own.socket_dir.clone(),
        port: own.port,
        user: own.superuser.clone(),
        ..Conninfo::default()
    });
    let upstream = match &params.primary {
        Some(primary) if archive::is_admitted(cx, node, primary, &params.databases).await => primary,
        _ => local.as_ref().map_or_else(|| required(&params.upstream, "upstream"), Ok)?,
    };
    let mut old = inspect_old_server(node, upstream, &params.databases).await?;
    old.libraries.get_or_insert_with(|| params.libraries.clone());
    old.databases.retain(|name| params.copy.is_none() || name != "template0");
    if let Some(locale) = params.copy.as_ref().and_then(|options| options.locale.as_ref()) {
        old.encoding.clone_from(&locale.encoding);
    }
    if !rehearsed.is_empty() && fingerprint(cx, node, upstream, &old).await == rehearsed {
        cx.report
            .log("pgleap", "skipping the restore because the schema is unchanged since the last rehearsal");
        return Ok(RehearsedOutput { fingerprint: rehearsed.to_owned(), trial: None });
    }
    let scratch = Scratch::of(cx, node, &old.install_user)?;
    let mut attempt = 1;
    loop {
        let outcome = match &params.copy {
            Some(options) => {
                let locale = options.locale.as_ref();
                Box::pin(copy::rehearse(cx, upstream, &old, &scratch, locale)).await.map(|()| String::new())
            }
            None => restore(cx, node, upstream, &old, &scratch).await,
        };
        let outcome = match (outcome, &params.trial) {
            (Ok(fingerprint), Some(wanted)) => {
                let restarted = scratch.restart_normally(old.libraries.as_deref().unwrap_or_default());
                let tried = restarted.and_then(|()| Box::pin(trial::run(&scratch.node, wanted))).await;
                tried.map(|result| RehearsedOutput { fingerprint, trial: Some(Box::new(result)) })
            }
            (outcome, _) => outcome.map(|fingerprint| RehearsedOutput { fingerprint, trial: None }),
        };
        let removed = scratch.remove(cx).await;
        if attempt == DUMP_ATTEMPTS || !outcome.as_ref().is_err_and(lacks_a_role) {
            return outcome.and_then(|output| removed.map(|()| output));
        }
        removed?;
        attempt += 1;
        cx.report.log(
            "pgleap",
            "the schema refers to a role that is missing from the dump of the roles; retrying",
        );
    }
}

/// Roles and databases are dumped one after the other, so a role may be created or renamed in between. The
/// messages come from the scratch cluster, which is initialized without a locale.
fn lacks_a_role(error: &StepError) -> bool {
    error.evidence.iter().any(|line| line.starts_with("role \"") && line.ends_with("\" does not exist"))
}

/// As [`fingerprint::of`]. If the fingerprint cannot be computed, the rehearsal continues, since the schema
/// may still be fine.
async fn fingerprint(cx: &Context, node: &Node, upstream: &Conninfo, old: &OldServer) -> String {
    // `check` belongs to no operation, so no later step uses the fingerprint.
    if cx.operation == REHEARSAL {
        return String::new();
    }
    let libraries = old.libraries.as_deref().unwrap_or_default();
    let subject = fingerprint::Subject { node, upstream, databases: &old.databases, libraries };
    match fingerprint::of(subject, parallel_jobs()).await {
        Ok(found) => found.unwrap_or_default(),
        Err(error) => {
            cx.report.log("pgleap", format!("could not compute the schema fingerprint: {error}"));
            String::new()
        }
    }
}

/// Facts about the old server.
#[derive(Debug, serde::Deserialize)]
struct OldServer {
    version: String,
    install_user: String,
    /// Of the database from which `pg_dumpall` reads the roles. Their names have to keep their bytes.
    encoding: String,
    /// Oid of the role that reads over the network.
    reader_oid: u32,
    /// All databases that accept connections: `pg_upgrade` restores every one of them.
    databases: Vec<String>,
    libraries: Option<String>,
}

async fn inspect_old_server(node: &Node, upstream: &Conninfo, wanted: &[String]) -> Result<OldServer> {
    let query = "SELECT pg_catalog.json_build_object(
        'version', pg_catalog.current_setting('server_version'),
        'install_user', (SELECT rolname FROM pg_catalog.pg_roles WHERE oid = 10),
        'encoding', (SELECT pg_catalog.pg_encoding_to_char(encoding) FROM pg_catalog.pg_database
                     WHERE datname IN ('postgres', 'template1') ORDER BY datname LIMIT 1),
        'reader_oid', (SELECT oid::bigint FROM pg_catalog.pg_roles WHERE rolname = current_user),
        'databases', (SELECT pg_catalog.json_agg(datname ORDER BY datname) FROM pg_catalog.pg_database \
          WHERE datallowconn),
        'libraries', (SELECT setting FROM pg_catalog.pg_settings WHERE name = 'shared_preload_libraries'))";
    let printed = psql(node, upstream, Kind::Sql("template1"), &[query])?.run().await.map_err(|error| {
        error
            .context(format!(
                "could not query the old server at {}:{} as role \"{}\" from host {}",
                upstream.host, upstream.port, upstream.user, node.host
            ))
            .with_code(Code::SchemaRestoreFailed)
    })?;
    let old: OldServer = serde_json::from_str(printed.stdout.trim())
        .with_context(|| "could not parse the reply of the old server")?;
    if let Some(missing) = wanted.iter().find(|name| !old.databases.contains(name)) {
        return Err(StepError::new(
            Code::DatabaseUnavailable,
            format!(
                "database \"{missing}\" on the old server at {}:{} does not exist or does not allow \
                 connections",
                upstream.host, upstream.port
            ),
        )
        .with_hint(
            "Allow connections and retry, or cancel the operation and start a new one without \
                 this database.",
        ));
    }
    Ok(old)
}

/// A dump, and the command that restores it.
#[derive(Clone)]
struct Dump {
    job: String,
    /// What the dump contains, in words.
    place: String,
    restore: Program,
    /// Whether nothing else may be restored meanwhile.
    alone: bool,
}

/// Restores everything, and returns the fingerprint of what was restored.
async fn restore(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    old: &OldServer,
    scratch: &Scratch,
) -> Result<String> {
    scratch.prepare(cx).await?;
    let dumped = async {
        // Computed before the first dump: if the schema changes in between, the fingerprint is that of an
        // older schema and never of a newer one.
        let fingerprint = fingerprint(cx, node, upstream, old).await;
        dump(cx, node, upstream, old, scratch).await.map(|dumps| (fingerprint, dumps))
    };
    let ((), (fingerprint, dumps)) = tokio::try_join!(create_scratch(cx, upstream, old, scratch), dumped)?;
    // Transactions of many objects are quicker, as in pg_upgrade, but they end at the first error.
    let batched = PgVersion(node.major).has(Feature::BatchedRestore);
    let mut restored = restore_dumps(cx, old, dumps.clone(), batched).await;
    if batched && !restored.as_ref().is_ok_and(|(failures, _)| failures.count == 0) {
        scratch.empty(cx).await?;
        create_scratch(cx, upstream, old, scratch).await?;
        restored = restore_dumps(cx, old, dumps, false).await;
    }
    let (failures, place) = restored?;
    check_restore(node, upstream, old, &failures, &place)?;
    let libraries = old.libraries.as_deref().unwrap_or_default();
    Box::pin(crate::step::upgrade::update_extensions::rehearse(cx, scratch, libraries)).await?;
    write_sample_rows(cx, node, upstream, old, scratch).await.map(|()| fingerprint)
}

async fn write_sample_rows(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    old: &OldServer,
    scratch: &Scratch,
) -> Result<()> {
    let mut failing = Vec::new();
    let samples = old.databases.iter().cloned().map(|database| async move {
        sample_rows::failures(cx, (node, upstream), scratch, &database).await.map(|found| (database, found))
    });
    let (mut samples, mut done) = (futures::stream::iter(samples).buffered(parallel_jobs()), 0);
    while let Some((database, found)) = samples.try_next().await? {
        done += 1;
        cx.report.progress(done, old.databases.len() as u64, "databases tested with sample rows", &database);
        failing.extend(found.into_iter().map(|failure| format!("{failure} (database \"{database}\")")));
    }
    check_sample_rows(node, &failing)
}

/// Restores the dumps, several at the same time where possible. Returns the errors of all statements, and the
/// place of the first one.
async fn restore_dumps(
    cx: &Context,
    old: &OldServer,
    dumps: Vec<Dump>,
    batched: bool,
) -> Result<(Failures, String)> {
    let mut failures = Failures::expecting(format!("role \"{}\" already exists", old.install_user));
    let mut place = None;
    let total = dumps.len() as u64;
    // A database that exists already is dropped first, which fails as long as another session is connected.
    let (alone, together): (Vec<Dump>, Vec<Dump>) = dumps.into_iter().partition(|dump| dump.alone);
    for (done, dump) in (0..).zip(&alone) {
        cx.report.progress(done, total, "databases restored", &dump.place);
        let found = run_restore(cx, dump, std::mem::take(&mut failures)).await?;
        failures = found;
        if failures.count > 0 && place.is_none() {
            place = Some(dump.place.clone());
        }
    }
    let restores = together.into_iter().map(|mut dump| async move {
        if batched {
            dump.restore = dump.restore.arg(format!("--transaction-size={TRANSACTION_SIZE}"));
        }
        let found = run_restore(cx, &dump, Failures::default()).await?;
        Ok::<_, StepError>((dump.place, found))
    });
    let mut restores = futures::stream::iter(restores).buffer_unordered(parallel_jobs());
    let mut all = BTreeMap::new();
    while let Some((restored, found)) = restores.try_next().await? {
        cx.report.progress((alone.len() + all.len() + 1) as u64, total, "databases restored", &restored);
        all.insert(restored, found);
    }
    for (restored, found) in all {
        if found.count > 0 && place.is_none() {
            place = Some(restored);
        }
        failures.add(found);
    }
    Ok((failures, place.unwrap_or_default()))
}

/// Fails if a function failed on sample rows.
fn check_sample_rows(node: &Node, failing: &[String]) -> Result<()> {
    let Some(first) = failing.first() else { return Ok(()) };
    let more = match failing.len() {
        1 => String::new(),
        more => {
            format!(" Such functions are also used by {}.", count(more - 1, "other table", "other tables"))
        }
    };
    Err(StepError::new(
        Code::SampleRowsRejected,
        format!(
            "PostgreSQL {} cannot write rows of the old cluster with an empty search_path: {first}",
            node.major
        ),
    )
    .with_detail(format!("Logical replication and ANALYZE run functions with an empty search_path.{more}"))
    .with_hint(
        "Run ALTER FUNCTION … SET search_path = SCHEMA, pg_temp on the old cluster, or \
             schema-qualify the name.",
    )
    .with_evidence(failing.iter().cloned()))
}

/// Creates and starts the scratch cluster.
async fn create_scratch(cx: &Context, upstream: &Conninfo, old: &OldServer, scratch: &Scratch) -> Result<()> {
    scratch.make(cx, &old.encoding).await?;
    scratch.start(cx, old.libraries.as_deref().unwrap_or_default()).await?;
    // In binary-upgrade mode pg_dumpall does not create the role that it connects as (dumpRoles). For
    // pg_upgrade that is the install user, which initdb has created. Here it is the reader, so this function
    // creates the reader. The restore then fails to create the install user, which exists already.
    if upstream.user == old.install_user {
        return Ok(());
    }
    let set_oid = format!("SELECT binary_upgrade_set_next_pg_authid_oid('{}')", old.reader_oid);
    let create = format!("CREATE ROLE {}", sql::ident(&upstream.user));
    let psql = scratch.client("psql").args(["-X", "-q", "-d", "template1", "-o", "/dev/null"]);
    psql.args(["-v", "ON_ERROR_STOP=1", "-c", &set_oid, "-c", &create]).run().await.map(drop)
}

/// Dumps everything into the scratch cluster's directory. Returns the dumps in the order in which they have
/// to be restored.
async fn dump(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    old: &OldServer,
    scratch: &Scratch,
) -> Result<Vec<Dump>> {
    let total = old.databases.len() as u64 + 1;
    cx.report.progress(0, total, "databases dumped", "roles and settings");
    let mut dumps = vec![dump_globals(cx, node, upstream, old, scratch).await?];
    let databases = old.databases.iter().cloned().enumerate().map(|(number, database)| async move {
        dump_database(cx, (node, upstream), scratch, (number, &database), &login_options(upstream, old))
            .await
            .map(|dump| (database, dump))
    });
    let mut databases = futures::stream::iter(databases).buffered(parallel_jobs());
    while let Some((database, dump)) = databases.try_next().await? {
        cx.report.progress(dumps.len() as u64, total, "databases dumped", &database);
        dumps.push(dump);
    }
    Ok(dumps)
}

/// Only a superuser can keep login triggers from firing.
fn login_options(upstream: &Conninfo, old: &OldServer) -> String {
    let version = PgVersion::parse(&old.version).filter(|_| upstream.user == old.install_user);
    format!("{PROGRAM_OPTIONS} {}", version.map_or("", |version| quiet_login(version.0)))
}

async fn dump_globals(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    old: &OldServer,
    scratch: &Scratch,
) -> Result<Dump> {
    let file = scratch.directory.join("globals.sql").to_string_lossy().into_owned();
    let target = conninfo(upstream, Some("template1"), "pgleap");
    let globals =
        program(node, "pg_dumpall").args(["--globals-only", "--quote-all-identifiers", "--binary-upgrade"]);
    let globals = globals.args(["--no-tablespaces", "--no-role-passwords", "-d", &target, "-f", &file]);
    let globals = globals.env("PGOPTIONS", login_options(upstream, old));
    run_dump(cx, "globals", &globals, upstream).await?;
    pgleap_common::failpoint::reach("rehearse.roles-dumped")
        .await
        .with_context(|| "could not dump the schema")?;
    let psql = scratch.client("psql").args(["-X", "-q", "-b", "-d", "template1", "-o", "/dev/null"]);
    Ok(Dump {
        job: "globals".to_owned(),
        place: "the roles and settings of all databases".to_owned(),
        restore: psql.args(["-f", &file]),
        alone: true,
    })
}

async fn dump_database(
    cx: &Context,
    (node, upstream): (&Node, &Conninfo),
    scratch: &Scratch,
    (number, database): (usize, &str),
    login: &str,
) -> Result<Dump> {
    let file = scratch.directory.join(format!("database-{number}.dump")).to_string_lossy().into_owned();
    let target = conninfo(upstream, Some(database), "pgleap");
    let dump =
        program(node, "pg_dump").args(["--quote-all-identifiers", "--binary-upgrade", "--format=custom"]);
    // pg_upgrade 18 carries statistics over, and --schema-only would exclude them.
    let what: &[&str] = if PgVersion(node.major).has(Feature::DumpedStatistics) {
        &["--no-data", "--statistics"]
    } else {
        &["--schema-only"]
    };
    let dump =
        dump.args(what.iter().copied()).args(["--no-tablespaces", "--no-sync"]).env("PGOPTIONS", login);
    let job = format!("database-{number}");
    run_dump(cx, &job, &dump.args(["-d", &target, "-f", &file]), upstream).await?;
    // As in create_new_objects: the two existing databases are created again, from a session in another one.
    let exists = ["template1", "postgres"].contains(&database);
    let from = if database == "template1" { "postgres" } else { "template1" };
    let mut restore = scratch.client("pg_restore").args(["--create", "--no-tablespaces", "-d", from]);
    if exists {
        restore = restore.args(["--clean", "--if-exists"]);
    }
    Ok(Dump { job, place: format!("database \"{database}\""), restore: restore.arg(&file), alone: exists })
}

/// Databases that are dumped or restored at the same time.
fn parallel_jobs() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(MAX_PARALLEL_JOBS)
}

fn check_restore(
    node: &Node,
    upstream: &Conninfo,
    old: &OldServer,
    failures: &Failures,
    place: &str,
) -> Result<()> {
    let Some(first) = failures.first.first() else { return Ok(()) };
    let hint = if first.error.contains("unrecognized") {
        "The schema uses an option of a later minor release. Update the new binaries to a minor \
             release that is at least as recent as the old server's."
    } else if first.error.contains("could not access file") || first.error.contains("could not load library")
    {
        "Install the package that provides this library for the new major version."
    } else if first.error.starts_with("database ") && !first.error.is_ascii() {
        "pg_restore converts the name of a database from that database's encoding. Rename it to an ASCII name."
    } else {
        ""
    };
    Err(StepError::new(
        Code::SchemaRestoreFailed,
        format!(
            "could not restore the schema of the old cluster with PostgreSQL {}: {}, in {place}",
            node.major, first.error
        ),
    )
    .with_detail(format!(
        "{} failed, so pg_upgrade would also fail. The old server is PostgreSQL {} at {}:{}. The \
             new binaries are in \"{}\" on host {}.",
        count(failures.count, "statement", "statements"),
        old.version,
        upstream.host,
        upstream.port,
        node.bin_dir,
        node.host
    ))
    .with_hint(hint)
    .with_evidence(failures.evidence()))
}

async fn run_dump(cx: &Context, name: &str, dump: &Program, upstream: &Conninfo) -> Result<()> {
    let mut attempt = 1;
    loop {
        let error = match cx.jobs.run(&format!("dump-{name}"), dump).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        // pg_dump prints no SQLSTATE, and the server's message may be translated. Only pg_dump's own prefix
        // is reliable, so every failed query is treated as a possible recovery conflict or missing privilege.
        let query_failed = error.evidence.iter().any(|line| line.contains("query failed"));
        if query_failed && attempt < DUMP_ATTEMPTS {
            attempt += 1;
            cx.report
                .log("pgleap", "a query of the dump failed, possibly in a conflict with recovery; retrying");
            continue;
        }
        let error = error
            .context(format!("could not dump the schema from {}:{}", upstream.host, upstream.port))
            .with_code(Code::SchemaRestoreFailed);
        if !query_failed {
            return Err(error);
        }
        return Err(error.with_hint(format!(
            "If permission was denied, make role \"{}\" a superuser or, on PostgreSQL 14 and \
                 later, a member of pg_read_all_data.",
            upstream.user
        )));
    }
}

/// Adds the errors of statements to those before. If the program fails without such an error, returns the
/// program's own error.
async fn run_restore(cx: &Context, dump: &Dump, mut failures: Failures) -> Result<Failures> {
    let before = failures.count;
    let mut observe = |line: &str| failures.line(line);
    let outcome = cx.jobs.run_observed(&format!("restore-{}", dump.job), &dump.restore, &mut observe).await;
    match outcome {
        Err(error) if failures.count == before => Err(error),
        _ => Ok(failures),
    }
}
