//! Finds local writes on the subscriber: rows that were written there, but not by replication. A session that
//! made itself read-write may have written them, or something inside the server. The publisher does not have
//! these rows. The subscriber's own slots contain them. The changes that pgleap applies
//! have its replication origins. So do the manual repairs of the runbook, with the origin `repair`. Local writes have
//! none, or that of another tool.
//!
//! The server counts the rows, so that only totals are sent. From PostgreSQL 16 on, decoding skips changes
//! with an origin, which costs as little as moving the slot. Before, or while another tool has an origin, the
//! server decodes every applied change (about 10 µs a row).

use futures::future::try_join_all;
use pgleap_common::units;
use pgleap_postgres::ddl;
use pgleap_postgres::sql::{self, ident};
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{SideDatabase, StrayRows};
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::sessions::{Database, Sessions, make_durable};
use super::{slot_reader, slots};
use crate::replication::view::View;

/// Where the operator reads what to do with such rows.
pub(super) const RUNBOOK_SECTION: &str = "docs/runbook.md, Local writes on the subscriber";

/// The most tables to name in each database.
const MAX_TABLES: i64 = 20;

/// The replication origins of other tools.
macro_rules! other_origins {
    () => {
        "pg_replication_origin WHERE roname !~ '^(pgleap_|repair$)' \
         AND NOT EXISTS (SELECT FROM pg_stat_subscription \
           WHERE subname ~ '^pgleap_' AND roname ~ ('^pg_' || subid || '(_|$)'))"
    };
}
pub(super) use other_origins;

/// The query `found` with these kinds of pgoutput messages (version 1) from slot `$1` up to `$2`, and the query `applied`
/// with the transactions that pgleap has applied. Origin (79) follows their Begin, and has the name after a position.
/// Old versions send an empty message for an origin that they cannot find.
macro_rules! with_changes {
    ($columns:literal, $kinds:literal) => {
        concat!(
            "WITH others AS @materialized() (SELECT textsend(roname) || decode('00', 'hex') AS name \
               FROM ",
            $crate::switchover::local_writes::other_origins!(),
            "), \
             found AS @materialized() (SELECT xid, get_byte(data, 0) AS kind, CASE get_byte(data, 0) \
               WHEN 79 THEN substring(data FROM 10) END AS origin, ",
            $columns,
            " FROM pg_logical_slot_peek_binary_changes($1::text::name, $2::text::pg_lsn, NULL, VARIADIC $3::text[] \
                 || CASE WHEN current_setting('server_version_num')::int >= 160000 \
                 AND NOT EXISTS (TABLE others) THEN '{origin, none}'::text[] END) \
               WITH ORDINALITY AS change(lsn, xid, data, n) WHERE get_byte(nullif(data, ''), 0) IN (79, ",
            $kinds,
            ")), applied AS (SELECT xid FROM found WHERE kind = 79 AND origin NOT IN (TABLE others)) "
        )
    };
}
pub(super) use with_changes;

/// Counts changes by table. Insert, Update and Delete have the table's oid at offset `$7`. Truncate has its first oid after a count
/// and a byte. The numbers are the codes of the messages' letters.
const COUNT: &str = concat!(
    with_changes!(
        "lsn, ('x' || encode(substring(data FROM CASE get_byte(data, 0) WHEN 84 THEN 7 ELSE $7::int END FOR 4), \
           'hex'))::bit(32)::bigint AS relation",
        "73, 85, 68, 84"
    ),
    "SELECT CASE WHEN c.oid IS NULL THEN 'that was dropped' ELSE format('%I.%I', n.nspname, c.relname) END, count(*) \
     FROM found f LEFT JOIN pg_class c ON c.oid::bigint = f.relation \
     LEFT JOIN pg_namespace n ON n.oid = c.relnamespace \
     WHERE f.kind <> 79 AND f.xid NOT IN (TABLE applied) AND n.nspname::text IS DISTINCT FROM $4 \
       AND NOT EXISTS (SELECT FROM jsonb_to_recordset($6::text::jsonb) AS r(relation bigint, since pg_lsn, \
         until pg_lsn) \
         WHERE r.relation = f.relation AND f.lsn BETWEEN r.since AND r.until) \
     GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $5"
);

/// Options that make the output plugin send what this cluster publishes. Changes with an origin may be left out.
pub(super) fn options(view: &View) -> Vec<String> {
    options_for(view, false)
}

pub(super) fn options_for(view: &View, with_origins: bool) -> Vec<String> {
    let mut options = pgleap_common::statements::output_options(view.publication(), view.node().pglogical);
    if with_origins && view.node().pglogical {
        options.extend(["pglogical.forward_origins", "all"].map(str::to_owned));
    }
    options
}

/// Counts the rows in this cluster's slot of one database, up to a position.
pub(super) async fn count(view: &View, database: &Database, from: Lsn, upto: Lsn) -> Result<Vec<StrayRows>> {
    let slot = view.own_slot(&database.facts);
    let position = upto.to_string();
    let (session, schema, options) = (&database.session, &view.cluster.tag, options(view));
    let context = || format!("could not check replication slot \"{slot}\" for local writes");
    // pglogical's messages have one more byte before the table's OID.
    let offset: i32 = if view.node().pglogical { 3 } else { 2 };
    let count_without = async |replaced: &str| {
        let _held = pgleap_host::fence::hold_idle_slot(view.node(), slot).await;
        session
            .fetch(
                &session.expand(COUNT),
                &[&slot, &position, &options, schema, &MAX_TABLES, &replaced, &offset],
            )
            .await
            .with_context(context)
    };
    let mut rows = count_without("[]").await?;
    if !rows.is_empty() && ddl::has_functions(session, schema).await? {
        let sql = format!("SELECT jsonb_agg(r)::text FROM {}.replaced_rows() AS r", ident(schema));
        if let Some(replaced) = session.query_one(&sql, &[]).await.with_context(context)?.get(0) {
            rows = count_without(replaced).await?;
        }
    }
    let local_writes = |row: &tokio_postgres::Row| StrayRows {
        database: database.facts.database.clone(),
        table: row.get(0),
        rows: u64::try_from(row.get::<_, i64>(1)).unwrap_or_default(),
        slot: slot.to_owned(),
        confirmed_lsn: from.0,
    };
    Ok(rows.iter().map(local_writes).collect())
}

/// The label of a copy that has no local writes although it has no slot: it is incomplete, or about to be dropped.
pub(crate) fn slotless_key(facts: &SideDatabase) -> String {
    format!("without slot {}", facts.forward_slot)
}

/// The local writes in a database that is not monitored. Fails if its copy has lost the slot that records them.
pub(crate) async fn unmonitored_writes(view: &View, facts: &SideDatabase) -> Result<Vec<StrayRows>> {
    let server = sql::connect_any(view.node()).await?;
    let slot = pgleap_postgres::slots::find(&server, view.own_slot(facts)).await?;
    let Some(slot) = slot.filter(|slot| slot.confirmed.is_valid()) else {
        let copies =
            concat!("SELECT FROM pg_subscription WHERE ", pgleap_common::unsplit!("subslotname"), " = $1");
        let copies = server.execute(copies, &[&view.upstream_slot(facts)]).await;
        if copies.with_context(|| "could not list subscriptions")? == 0
            || pgleap_postgres::labels::get(&server, &slotless_key(facts)).await? == Some(true)
        {
            return Ok(Vec::new());
        }
        return Err(StepError::unspecified(format!(
            "database \"{}\" has lost its replication slot",
            facts.database
        )));
    };
    // Either cluster's database may have been renamed.
    let database =
        Database { facts: facts.clone(), session: sql::connect(view.node(), &slot.database).await? };
    slot_reader::release(view, &database).await?;
    count(view, &database, slot.confirmed, make_durable(&database.session, "position").await?).await
}

/// Has the server plan the count. With a limit of no rows, it reads no slot.
pub(super) async fn warm_up(view: &View, database: &Database) -> Result<()> {
    let planned = database
        .session
        .fetch(&database.session.expand(COUNT), &[&"", &"0/0", &options(view), &"", &0_i64, &"[]", &2_i32])
        .await;
    planned.map(drop).with_context(|| "could not prepare statements")
}

/// Fails if there are local writes: advancing the slots would skip them.
pub(super) async fn refuse(view: &View, sessions: &Sessions, upto: Lsn) -> Result<()> {
    let in_database = async |database| {
        slot_reader::release(view, database).await?;
        let found = count(view, database, Lsn::INVALID, upto).await?;
        if found.is_empty() || slots::skip_delivered(view, database).await?.is_none() {
            return Ok(found);
        }
        count(view, database, Lsn::INVALID, upto).await
    };
    let all = sessions.0.iter().map(in_database);
    let found: Vec<StrayRows> = try_join_all(all).await?.into_iter().flatten().collect();
    let Some(first) = found.first() else { return Ok(()) };
    Err(StepError::new(
        Code::AttemptLocalWrites,
        format!(
            "{} of table {} in database \"{}\" {} written on node {} while it was the subscriber",
            units::count(first.rows, "row", "rows"),
            first.table,
            first.database,
            if first.rows == 1 { "was" } else { "were" },
            view.node().name
        ),
    )
    .with_detail("The publisher does not have these changes.")
    .with_hint(format!(
        "Find the rows and copy them to the publisher ({RUNBOOK_SECTION}), then retry the switchover."
    ))
    .with_evidence(found.iter().map(describe)))
}

fn describe(local_writes: &StrayRows) -> String {
    format!(
        "database \"{}\": {} of {}",
        local_writes.database,
        units::count(local_writes.rows, "row", "rows"),
        local_writes.table
    )
}
