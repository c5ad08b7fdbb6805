//! Offer: reads the rows that were inserted on the subscriber from the subscriber's own slots.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::TryStreamExt as _;
use pgleap_common::slot::{Purpose, SlotName};
use pgleap_common::units::count;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{OfferedRowsReply, OfferedTable};
use pgleap_proto::traffic::{CarryReply, SlotAt, StrayRows};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::types::ToSql;

use super::changes::Changes;
use super::{OFFERS, Offer, clear, name_of, open, replicated_back};
use crate::replication::view::View;
use crate::switchover::sessions::{Database, Sessions, make_durable};
use crate::switchover::{local_writes, slot_reader, slots};

/// The most rows of one database that pgleap copies at once. More rows need a migration of their own.
const MAX_ROWS: usize = 10_000;
/// The most bytes that the changes of these rows may have: an offer is sent as one message.
const MAX_BYTES: usize = 8 << 20;
/// Longest wait for copied rows to be replicated back.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(view: &View, carried: &[SlotAt]) -> Result<CarryReply> {
    let sessions = open(view).await?;
    wait_for_return(view, &sessions, carried).await?;
    // Advances the slots past rows that were replicated back, up to the first rows that exist only here.
    let idle = slots::advance_idle(&view.cluster, view.node(), view.side).await?;
    let mut offer = Offer {
        reader: view.other().node.as_ref().map(|node| node.host.clone()).unwrap_or_default(),
        databases: HashMap::new(),
    };
    let mut reply = CarryReply::default();
    if idle.local_rows.is_empty() {
        clear::drop_origin(view, sessions.any()?).await?;
    } else {
        let upto = make_durable(sessions.any()?, "carried").await?;
        let has_some =
            |database: &&Database| idle.local_rows.iter().any(|one| one.database == database.facts.database);
        for database in sessions.0.iter().filter(has_some) {
            let rows = read(view, database, upto).await?;
            if rows.tables.is_empty() {
                // The inserted rows were deleted again, so there is nothing to copy.
                let _held = pgleap_host::fence::hold(view.node()).await;
                slot_reader::release(view, database).await?;
                slots::advance_one(view, database, upto).await?;
                continue;
            }
            if view.node().is_remote() {
                let message = format!("cannot copy the local writes of remote node {}", view.node().name);
                return Err(StepError::new(Code::RowsNotCopied, message)
                    .with_detail("That requires a replication origin, which pgleap cannot create there.")
                    .with_hint(
                        "Write the rows on the publisher, then run \"pgleap resync\" for their tables.",
                    ));
            }
            for table in &rows.tables {
                reply.rows.push(StrayRows {
                    database: database.facts.database.clone(),
                    table: describe(&database.session, table).await?,
                    rows: table.rows.len() as u64,
                    slot: view.own_slot(&database.facts).to_owned(),
                    confirmed_lsn: rows.from,
                });
            }
            offer.databases.insert(database.facts.database.clone(), Arc::new(rows));
        }
    }
    let mut offers = OFFERS.lock().unwrap_or_else(PoisonError::into_inner);
    match reply.rows.is_empty() {
        true => offers.remove(&view.cluster.operation),
        false => offers.insert(view.cluster.operation.clone(), offer),
    };
    Ok(reply)
}

async fn wait_for_return(view: &View, sessions: &Sessions, carried: &[SlotAt]) -> Result<()> {
    let wait = Wait::of(REPLICATION_TIMEOUT);
    for at in carried {
        let database = sessions.0.iter().find(|database| database.facts.database == at.database);
        let Some(database) = database else { continue };
        while replicated_back(view, database).await? < Lsn(at.lsn) {
            if !wait.again().await {
                return Err(StepError::timeout(
                    Code::RowsNotCopied,
                    format!(
                        "rows copied from database \"{}\" were not replicated back to node {} within {} s",
                        at.database,
                        view.node().name,
                        REPLICATION_TIMEOUT.as_secs()
                    ),
                )
                .with_hint("Check the node's replication with \"pgleap status\", then retry."));
            }
        }
    }
    Ok(())
}

const POSITION: &str =
    "SELECT confirmed_flush_lsn::text AS lsn FROM pg_replication_slots WHERE slot_name::text = $1";
/// Messages of the kinds Relation, Insert, Update, Delete and Truncate, in their order. Leaves out
/// the transactions that pgleap has applied, see [`local_writes`].
const CHANGES: &str = concat!(
    local_writes::with_changes!("n, data", "82, 73, 85, 68, 84"),
    "SELECT data FROM found WHERE kind = 82 OR kind <> 79 AND xid NOT IN (TABLE applied) ORDER BY n"
);

async fn read(view: &View, database: &Database, upto: Lsn) -> Result<OfferedRowsReply> {
    let (name, session) = (&database.facts.database, &database.session);
    let context =
        || format!("could not read the local writes in database \"{name}\" of node {}", view.node().name);
    let own = view.own_slot(&database.facts);
    // Other code checks the original slot every second, and a switchover may need it.
    let copy = SlotName::Session(Purpose::LocalWrites).copy(SlotName::Database(own));
    let (slot, held): (String, _) = match pgleap_postgres::slots::check_copies(view.node()) {
        Ok(()) => (session.query_one(&copy, &[]).await.with_context(context)?.get("slot_name"), None),
        Err(_) => (own.to_owned(), Some(pgleap_host::fence::hold(view.node()).await)),
    };
    if held.is_some() {
        slot_reader::release(view, database).await?;
    }
    let from = sql::lsn(&session.query_one(POSITION, &[&slot]).await.with_context(context)?, "lsn")?;
    let (position, options) = (upto.to_string(), local_writes::options(view));
    let parameters: [&(dyn ToSql + Sync); 3] = [&slot, &position, &options];
    let _reading = pgleap_host::fence::hold_idle_slot(view.node(), &slot).await;
    let messages = session.query_raw(&session.expand(CHANGES), parameters).await.with_context(context)?;
    let mut messages = pin!(messages);
    let (mut changes, mut bytes) = (Changes::new(session.charset()), 0);
    while let Some(row) = messages.try_next().await.with_context(context)? {
        let message: &[u8] = row.get(0);
        bytes += message.len();
        if bytes > MAX_BYTES {
            return Err(too_many(view, name, "8 MiB of changes"));
        }
        changes.take(message).with_context(context)?;
    }
    let (tables, touched) = changes.end(&view.cluster.tag);
    if let Some((table, rows)) = touched.first() {
        let table = describe(session, table).await?;
        return Err(StepError::new(
            Code::RowsNotCopied,
            format!(
                "{} of table {table} in database \"{name}\" {} changed or deleted on node {}",
                count(*rows, "row", "rows"),
                if *rows == 1 { "was" } else { "were" },
                view.node().name
            ),
        )
        .with_detail("Only inserted rows can be copied automatically. Nothing was copied.")
        .with_hint(format!("Reconcile the rows manually ({}).", local_writes::RUNBOOK_SECTION))
        .with_evidence(touched.iter().map(|(table, rows)| {
            let rows = count(*rows, "existing row", "existing rows");
            format!("database \"{name}\": {rows} of {} changed or deleted", name_of(table))
        })));
    }
    if tables.iter().map(|table| table.rows.len()).sum::<usize>() > MAX_ROWS {
        return Err(too_many(view, name, &format!("{MAX_ROWS} rows")));
    }
    if held.is_none() {
        let drop = format!("SELECT {}($1::text::name)", Statement::DropSlot.sql(Evidence::Scratch));
        session.query_one(&drop, &[&slot]).await.with_context(context)?;
    }
    Ok(OfferedRowsReply { from: from.0, upto: upto.0, tables })
}

/// Returns a table's name, quoted only where necessary.
async fn describe(session: &Session, table: &OfferedTable) -> Result<String> {
    let row =
        session.query_one("SELECT format('%I.%I', $1::text, $2::text)", &[&table.schema, &table.name]).await;
    Ok(row.with_context(|| "could not format a table name")?.get(0))
}

fn too_many(view: &View, database: &str, limit: &str) -> StepError {
    StepError::new(
        Code::RowsNotCopied,
        format!(
            "more than {limit} were written in database \"{database}\" of node {} while it was the \
             subscriber",
            view.node().name
        ),
    )
    .with_hint(format!("Copy the rows manually ({}).", local_writes::RUNBOOK_SECTION))
}
