//! Reads a table, or a range of its pages, as of a snapshot.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::sql::{self, ident, literal};
use pgleap_postgres::wire::Wire;
use pgleap_proto::traffic::{PieceRequest, SourceTable};
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Json;

use super::snapshot::{BEGIN, Snapshot, last_value};

/// The table has changed since the snapshot, so it needs a later one.
pub const CHANGED: SqlState = SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE;
/// The rows of this many pages are in the server's memory at a time.
const QUERY_PAGES: u32 = 256;
const IN_RANGE: &str = "WHERE ctid OPERATOR(pg_catalog.>=) $1 AND ctid OPERATOR(pg_catalog.<) $2";

pub async fn describe(snapshot: &Snapshot, request: &PieceRequest) -> Result<SourceTable> {
    let session = snapshot.session.lock().await;
    last_value(&session, "SAVEPOINT describe; SET LOCAL lock_timeout = '2s'; SET LOCAL enable_seqscan = off")
        .await?;
    let rows = session
        .fetch(&session.expand(include_str!("describe.sql")), &[&request.schema, &request.table])
        .await;
    last_value(&session, "ROLLBACK TO describe; RELEASE describe").await?;
    let context = || format!("could not find it on node {}", snapshot.node.name);
    let row = rows
        .with_context(context)?
        .pop()
        .ok_or_else(|| StepError::unspecified(context()).with_sqlstate(&SqlState::UNDEFINED_TABLE))?;
    let Json(table): Json<SourceTable> = row.try_get(0).with_context(context)?;
    Ok(SourceTable { can_split: table.can_split && session.version().has(Feature::TidRangeScans), ..table })
}

/// The column list of `COPY`, and its format.
pub(super) fn columns_and_format(table: &SourceTable, binary: bool) -> (String, &'static str) {
    let columns = Vec::from_iter(table.columns.iter().map(|column| ident(column))).join(", ");
    (
        if columns.is_empty() { columns } else { format!("({columns})") },
        if binary { "binary" } else { "text" },
    )
}

/// Starts `COPY TO STDOUT`.
pub async fn read(snapshot: &Snapshot, request: &PieceRequest, table: &SourceTable) -> Result<Wire> {
    let (name, (columns, format)) = (name(request), columns_and_format(table, request.binary));
    let (function, list) = (
        read_as(snapshot, table),
        Vec::from_iter(table.columns.iter().map(|column| format!("r.{}", ident(column)))).join(", "),
    );
    let (first, pages) =
        if request.pages > 0 { (request.first_page, request.pages) } else { (0, table.pages) };
    let source = if request.pages == 0 && !table.is_view && !table.has_generated_columns {
        format!("{name} {columns}")
    } else if table.can_split {
        let (end, query) =
            (first.saturating_add(pages), literal(&format!("SELECT * FROM ONLY {name} {IN_RANGE}")));
        format!(
            "(SELECT {list} FROM generate_series({first}::bigint, {end} - 1, {QUERY_PAGES}) AS page, \
             {function}(NULL::{name}, {query}, format('(%s,0)', page.page)::tid, \
               format('(%s,0)', least(page.page + {QUERY_PAGES}, {end}))::tid) AS r)"
        )
    } else if request.pages == 0 {
        format!(
            "(SELECT {list} FROM {function}(NULL::{name}, {}, NULL, NULL) AS r)",
            literal(&format!("SELECT * FROM ONLY {name}"))
        )
    } else {
        return Err(StepError::unspecified("its owner can no longer read it").with_sqlstate(&CHANGED));
    };
    run(
        snapshot,
        request,
        table,
        &format!(
            "SET client_encoding = {}; COPY {source} TO STDOUT (FORMAT {format})",
            literal(&request.encoding)
        ),
    )
    .await
}

/// The number of rows in a range, or -1 if one of them may be newer than the request's horizon.
pub async fn count_unchanged(
    snapshot: &Snapshot,
    request: &PieceRequest,
    table: &SourceTable,
) -> Result<i64> {
    let PieceRequest { first_page, pages, horizon, .. } = request;
    let query = format!(
        "SELECT CASE WHEN bool_or(age(xmin) BETWEEN 0 AND age('{horizon}'::xid)) THEN -1 ELSE count(*) END \
         FROM ONLY {} {IN_RANGE}",
        name(request)
    );
    let sql = format!(
        "SELECT {}(NULL::bigint, {}, '({first_page},0)', '({},0)')",
        read_as(snapshot, table),
        literal(&query),
        first_page.saturating_add(*pages)
    );
    run(snapshot, request, table, &sql)
        .await?
        .row()
        .await?
        .concat()
        .parse()
        .with_context(|| "could not count its rows")
}

fn name(request: &PieceRequest) -> String {
    format!("{}.{}", ident(&request.schema), ident(&request.table))
}

fn read_as(snapshot: &Snapshot, table: &SourceTable) -> String {
    format!("{}.read_as_{}", ident(&snapshot.tag), table.owner)
}

/// Statements use the present catalogs, and a rewritten table is empty for older snapshots. So this first compares the
/// catalogs with the snapshot's. The owner's code may run in `sql`, so the session is used for nothing else.
async fn run(snapshot: &Snapshot, request: &PieceRequest, table: &SourceTable, sql: &str) -> Result<Wire> {
    let (name, SourceTable { oid, file, .. }) = (name(request), table);
    // Unlike LOCK TABLE, this accepts materialized views. It plans nothing.
    let lock = literal(&format!("PREPARE pgleap_lock AS SELECT FROM ONLY {name}"));
    let is_same = format!("to_regclass({}) = '{oid}'::oid", literal(&name));
    let check = format!(
        "BEGIN IF {is_same} THEN EXECUTE {lock}; \
         IF {is_same} AND pg_relation_filenode('{oid}') = '{file}' AND NOT EXISTS (SELECT FROM pg_attribute \
         WHERE attrelid = '{oid}' AND attnum > 0 AND NOT attisdropped \
           AND attname::text <> (pg_identify_object_as_address('pg_class'::regclass, attrelid, \
             attnum)).object_names[3]) \
         THEN RETURN; END IF; END IF; \
         RAISE SQLSTATE '{}' USING MESSAGE = 'it was altered, truncated or dropped after the snapshot'; END",
        CHANGED.code()
    );
    let sql = format!(
        "{BEGIN}; SET TRANSACTION SNAPSHOT {}; {}; DO {}; {sql}",
        literal(&snapshot.exported.id),
        sql::PRINTED_ALIKE,
        literal(&check)
    );
    let mut settings = vec![
        ("application_name", "pgleap_copy"),
        ("lock_timeout", "10s"),
        ("row_security", "off"),
        ("work_mem", "16MB"),
        ("enable_seqscan", "off"),
        ("enable_tidscan", "on"),
        ("max_parallel_workers_per_gather", "0"),
        ("synchronize_seqscans", "off"),
        ("quote_all_identifiers", "on"),
    ];
    settings.extend(
        PgVersion(snapshot.node.major)
            .has(Feature::TransactionTimeout)
            .then_some(("transaction_timeout", "0")),
    );
    Wire::start(&snapshot.node, &snapshot.database, &settings, &[&sql, "ROLLBACK"])
        .await
        .with_context(|| "could not connect")
        .with_code(Code::CopyInterrupted)
}
