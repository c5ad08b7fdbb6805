//! Try and Write: insert the offered rows on the primary that accepts writes. Triggers do not fire, as with
//! replication: they fired where the rows were first written. The agent checks foreign keys itself.

use pgleap_common::tls::TlsIdentity;
use pgleap_common::units::count;
use pgleap_host::fence::may_write;
use pgleap_postgres::run_as;
use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::agent::{OfferedRowsReply, OfferedRowsRequest, OfferedTable};
use pgleap_proto::traffic::{CarryReply, SlotAt};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::peer_client;

use super::{LocalTable, name_of, open, reconciled_row, sequences, texts};
use crate::replication::view::View;
use crate::switchover::sessions::Database;

pub(super) async fn run(view: &View, tls: &TlsIdentity, commit: bool) -> Result<CarryReply> {
    let other = view.other();
    let host = other.node.as_ref().map_or("", |node| node.host.as_str());
    let mut peer = peer_client::connect(&other.agent, host, tls).await?;
    let sessions = open(view).await?;
    let Some(_held) = may_write(view.node(), sessions.any()?).await? else {
        return Err(StepError::new(
            Code::RowsNotCopied,
            format!("cannot copy rows to node {} because it does not accept writes", view.node().name),
        ));
    };
    let mut reply = CarryReply::default();
    for database in &sessions.0 {
        let name = database.facts.database.clone();
        let request =
            OfferedRowsRequest { operation: view.cluster.operation.clone(), database: name.clone() };
        let rows = peer.offered_rows(request).await;
        let rows =
            rows.map_err(|status| peer_client::refused(host, "could not read the offered rows", &status))?;
        let rows = rows.into_inner();
        if rows.tables.is_empty() {
            continue;
        }
        if let Some(lsn) = add(view, database, &rows, commit).await? {
            let slot = view.upstream_slot(&database.facts).to_owned();
            reply.carried.push(SlotAt { database: name, slot, lsn });
        }
    }
    Ok(reply)
}

/// Returns the position up to which the rows of this database are copied, if these rows are among them:
/// by this call or by an earlier one.
async fn add(view: &View, database: &Database, rows: &OfferedRowsReply, commit: bool) -> Result<Option<u64>> {
    let session = &database.session;
    let context = || {
        let (database, node) = (&database.facts.database, &view.node().name);
        format!("could not insert rows in database \"{database}\" of node {node}")
    };
    let marker = format!("{}.marker", ident(&view.cluster.tag));
    let row = reconciled_row(view.other_row());
    session
        .batch_execute("BEGIN; SET LOCAL session_replication_role = replica")
        .await
        .with_context(context)?;
    let sql = format!("INSERT INTO {marker} VALUES ($1, clock_timestamp(), 0) ON CONFLICT DO NOTHING");
    session.execute(&sql, &[&row]).await.with_context(context)?;
    let sql = format!("SELECT mark FROM {marker} WHERE side = $1 FOR UPDATE");
    let mark = session.query_one(&sql, &[&row]).await.with_context(context)?.get::<_, i64>(0).cast_unsigned();
    if mark > rows.from {
        session.batch_execute("ROLLBACK").await.with_context(context)?;
        return Ok(Some(mark));
    }
    let mut added = Vec::new();
    for table in &rows.tables {
        let local = LocalTable::find(session, table).await?;
        // Advances the sequences before it inserts: a client that gets one of these values meanwhile could
        // not insert its own row. A rollback does not return sequence values.
        sequences::advance(session, table, local.oid, commit).await?;
        let ctids = insert(session, table, &local).await?;
        added.push((table, local, ctids));
    }
    for (table, local, ctids) in &added {
        refuse_dangling(session, table, local, ctids).await?;
    }
    if !commit {
        session.batch_execute("ROLLBACK").await.with_context(context)?;
        return Ok(None);
    }
    let sql = format!("UPDATE {marker} SET at = clock_timestamp(), mark = $2 WHERE side = $1");
    session.execute(&sql, &[&row, &rows.upto.cast_signed()]).await.with_context(context)?;
    session.batch_execute("COMMIT").await.with_context(context)?;
    Ok(Some(rows.upto))
}

/// Inserts the rows and returns their places (`ctid`) as the server prints them.
async fn insert(session: &Session, table: &OfferedTable, local: &LocalTable) -> Result<Vec<String>> {
    let name = name_of(table);
    let columns: Vec<String> = table.columns.iter().map(|column| ident(column)).collect();
    let values: Vec<String> = (0..columns.len()).map(|at| local.value(at, at + 1)).collect();
    let sql = format!(
        "INSERT INTO {name} ({}) OVERRIDING SYSTEM VALUE VALUES ({}) RETURNING ctid::text",
        columns.join(", "),
        values.join(", ")
    );
    let rows = table.rows.iter().map(|row| texts(row.values.iter())).collect::<Result<Vec<_>>>()?;
    run_as::write::run(session, &local.owner, &sql, rows.into_iter()).await
}

/// Foreign keys of a table: name, the other table, its owner, the key's columns in this table, and the
/// condition for the other table `p`. A key to a partitioned table has a child constraint for each referenced
/// partition. These are left out, because a row is in only one partition.
const REFERENCES: &str = "SELECT k.conname::text, format('%I.%I', n.nspname, t.relname), \
    pg_get_userbyid(t.relowner)::text, \
       array_agg(quote_ident(ca.attname) ORDER BY u.at), \
       string_agg(format('p.%I OPERATOR(%I.%s) $1[%s]::%s', pa.attname, opn.nspname, o.oprname, u.at, \
         format_type(pa.atttypid, -1)), ' AND ') \
     FROM pg_constraint k CROSS JOIN LATERAL unnest(k.conkey, k.confkey, k.conppeqop) WITH ORDINALITY AS u(own, \
       other, op, at) \
     JOIN pg_attribute ca ON ca.attrelid = k.conrelid AND ca.attnum = u.own \
     JOIN pg_attribute pa ON pa.attrelid = k.confrelid AND pa.attnum = u.other \
     JOIN pg_operator o ON o.oid = u.op JOIN pg_namespace opn ON opn.oid = o.oprnamespace \
     JOIN pg_class t ON t.oid = k.confrelid JOIN pg_namespace n ON n.oid = t.relnamespace \
     WHERE k.contype = 'f' AND k.conrelid = $1 \
       AND NOT EXISTS (SELECT FROM pg_constraint parent \
         WHERE parent.oid = @conparentid(k) AND parent.conrelid = k.conrelid) \
     GROUP BY k.oid, k.conname, n.nspname, t.relname, t.relowner";

/// Refuses rows whose foreign keys refer to missing rows. The server checks foreign keys by triggers, which
/// do not fire for replicated rows. As those triggers do, this check reads each table as its owner, and locks
/// the referenced rows.
async fn refuse_dangling(
    session: &Session,
    table: &OfferedTable,
    local: &LocalTable,
    ctids: &[String],
) -> Result<()> {
    let name = name_of(table);
    let context = || format!("could not check the foreign keys of table {name}");
    for key in session.query(&session.expand(REFERENCES), &[&local.oid]).await.with_context(context)? {
        let (constraint, other, other_owner, columns, same): (&str, &str, &str, Vec<&str>, &str) =
            (key.get(0), key.get(1), key.get(2), key.get(3), key.get(4));
        let sql = format!(
            "SELECT unnest(ARRAY[format('%s', {})]) FROM ONLY {name} WHERE ctid = $1[1]::tid AND num_nulls({}) = 0",
            columns.join("), format('%s', "),
            columns.join(", ")
        );
        let ctids = ctids.iter().map(|place| vec![Some(place.as_str())]);
        let values = run_as::write::run(session, &local.owner, &sql, ctids).await?;
        let keys =
            values.chunks(columns.len()).map(|key| key.iter().map(|value| Some(value.as_str())).collect());
        let sql =
            format!("SELECT ''::text WHERE NOT EXISTS (SELECT FROM {other} p WHERE {same} FOR KEY SHARE)");
        let dangling = run_as::write::run(session, other_owner, &sql, keys).await?.len();
        if dangling > 0 {
            return Err(StepError::new(
                Code::RowsNotCopied,
                format!(
                    "{} for table {name} would violate foreign key {constraint}",
                    count(dangling, "row", "rows")
                ),
            )
            .with_detail(format!("The referenced rows do not exist in table {other}. Nothing was copied."))
            .with_hint(format!(
                "Reconcile the rows manually ({}).",
                crate::switchover::local_writes::RUNBOOK_SECTION
            )));
        }
    }
    Ok(())
}
