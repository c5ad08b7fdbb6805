//! Clear: deletes the offered rows on the subscriber, without this deletion being replicated. Replication
//! then delivers the same rows from the publisher.

use pgleap_postgres::run_as;
use pgleap_postgres::sql::{Session, ident, literal};
use pgleap_proto::agent::{OfferedRow, OfferedRowsReply, OfferedTable};
use pgleap_proto::traffic::CarryReply;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Result, WithContext};

use super::{LocalTable, name_of, no_offer, offered, open, replicated_back, texts};
use crate::replication::view::View;
use crate::switchover::sessions::Database;
use crate::switchover::slots;

pub(super) async fn run(view: &View) -> Result<CarryReply> {
    let sessions = open(view).await?;
    let _held = pgleap_host::fence::hold(view.node()).await;
    slots::check_idle(view, &sessions).await?;
    for database in &sessions.0 {
        let operation = &view.cluster.operation;
        let (_, rows) = offered(operation, &database.facts.database).ok_or_else(|| no_offer(operation))?;
        if let Some(rows) = rows {
            clear(view, database, &rows).await?;
        }
    }
    Ok(CarryReply::default())
}

async fn clear(view: &View, database: &Database, rows: &OfferedRowsReply) -> Result<()> {
    let session = &database.session;
    let context = || {
        let (database, node) = (&database.facts.database, &view.node().name);
        format!("could not delete the rows to be copied in database \"{database}\" of node {node}")
    };
    let origin = literal(&origin(view));
    // The origin marks this deletion, so that pgleap does not count it as a local write.
    let begin = format!(
        "SELECT pg_replication_origin_create({origin}) WHERE NOT EXISTS (SELECT FROM pg_replication_origin \
           WHERE roname = {origin}); \
         SELECT pg_replication_origin_session_setup({origin})"
    );
    session.batch_execute(&begin).await.with_context(context)?;
    // One snapshot for the whole transaction: the mark arrives in the same transaction as the rows.
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL session_replication_role = replica";
    session.batch_execute(begin).await.with_context(context)?;
    if replicated_back(view, database).await?.0 <= rows.from {
        for table in &rows.tables {
            let local = LocalTable::find(session, table).await?;
            let sql = delete(table, &local);
            let rows =
                table.rows.iter().map(|row| identifying_values(table, row)).collect::<Result<Vec<_>>>()?;
            run_as::write::run(session, &local.owner, &sql, rows.into_iter()).await?;
        }
    }
    let end = "COMMIT; SELECT pg_replication_origin_session_reset()";
    session.batch_execute(end).await.with_context(context)
}

/// The values that identify one row.
fn identifying_values<'r>(table: &OfferedTable, row: &'r OfferedRow) -> Result<Vec<Option<&'r str>>> {
    match table.key.is_empty() {
        true => texts(row.values.iter()),
        false => texts(table.key.iter().filter_map(|at| row.values.get(*at as usize))),
    }
}

/// Deletes exactly one row, even if several are equal. Without a key it compares the printed values, because
/// not every type has an equality operator.
fn delete(table: &OfferedTable, local: &LocalTable) -> String {
    let column = |at: usize| table.columns.get(at).map(|name| ident(name)).unwrap_or_default();
    let conditions: Vec<String> = match table.key.is_empty() {
        true => (0..table.columns.len())
            .map(|at| {
                let (column, n) = (column(at), at + 1);
                format!("({column} IS NULL) = ($1[{n}] IS NULL) AND format('%s', {column}) = coalesce($1[{n}], '')")
            })
            .collect(),
        false => {
            let equal = |(n, at): (usize, &u32)| {
                format!("{} = {}", column(*at as usize), local.value(*at as usize, n + 1))
            };
            table.key.iter().enumerate().map(equal).collect()
        }
    };
    let (name, conditions) = (name_of(table), conditions.join(" AND "));
    let delete = Statement::DeleteRows.sql(Evidence::Replicated);
    format!(
        "{delete} {name} WHERE ctid = (SELECT ctid FROM ONLY {name} WHERE {conditions} LIMIT 1) RETURNING ctid::text"
    )
}

fn origin(view: &View) -> String {
    format!("{}_carry", view.cluster.tag)
}

/// Drops the replication origin. Call this only when the slots are past everything that Clear deleted. Before
/// PostgreSQL 16, changes of a dropped origin look like changes of any client.
pub(super) async fn drop_origin(view: &View, session: &Session) -> Result<()> {
    if session.is_remote() {
        return Ok(());
    }
    let sql = "SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin WHERE roname = $1";
    let dropped = session.query(sql, &[&origin(view)]).await;
    dropped.map(drop).with_context(|| format!("could not drop replication origin \"{}\"", origin(view)))
}
