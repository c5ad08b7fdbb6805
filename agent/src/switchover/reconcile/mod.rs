//! Copies rows that were inserted on the subscriber to the publisher. Updated and deleted rows have to be
//! reconciled manually.
//!
//! | part | on the | file |
//! | --- | --- | --- |
//! | offer | subscriber | `offer.rs`: reads the rows from its own slots (`changes.rs`), and keeps them for the publisher's agent |
//! | try | publisher | `add.rs`: inserts the rows and rolls back, so that nothing changes if one of them does not fit |
//! | clear | subscriber | `clear.rs`: deletes the rows, since replication delivers them again |
//! | write | publisher | `add.rs`: inserts the rows, together with a mark of how far the slot has been copied |
//!
//! The slots retain the rows until they have been replicated back, so every part can be repeated. Even
//! coordinators that do not know of each other may repeat one: the mark arrives in the same transaction as
//! the rows, and no part inserts or deletes rows before the mark a second time.

mod add;
mod changes;
mod clear;
mod offer;
mod sequences;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use pgleap_common::tls::TlsIdentity;
use pgleap_postgres::sql::{PRINTED_ALIKE, Session, ident};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{OfferedRowsReply, OfferedRowsRequest, OfferedTable, OfferedValue};
use pgleap_proto::traffic::{CarryPart, CarryReply, CarryRequest};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::sessions::{Database, Sessions};
use crate::replication::view::{View, missing_field};

/// Time limits of every statement and every lock in this module.
const TIMEOUTS: &str = "SET statement_timeout = '60s'; SET lock_timeout = '10s'";

/// The rows that one operation offers, by database.
struct Offer {
    /// The host whose agent may read the rows.
    reader: String,
    databases: HashMap<String, Arc<OfferedRowsReply>>,
}

/// The latest offer of each operation on this host. If the agent restarts, the offer is lost and the
/// coordinator asks for a new one.
static OFFERS: LazyLock<Mutex<HashMap<String, Offer>>> = LazyLock::new(Mutex::default);

/// Returns the host that may read the offer, and the offered rows of one database. `None` if the operation
/// offers nothing.
fn offered(operation: &str, database: &str) -> Option<(String, Option<Arc<OfferedRowsReply>>)> {
    let offers = OFFERS.lock().unwrap_or_else(PoisonError::into_inner);
    let offer = offers.get(operation)?;
    Some((offer.reader.clone(), offer.databases.get(database).cloned()))
}

/// Returns the rows that are offered to this host; an empty reply for a database without such rows.
pub(crate) fn read(reader: &str, request: &OfferedRowsRequest) -> Result<OfferedRowsReply> {
    match offered(&request.operation, &request.database) {
        Some((to, rows)) if to == reader => Ok(rows.map(|rows| rows.as_ref().clone()).unwrap_or_default()),
        _ => Err(no_offer(&request.operation)),
    }
}

fn no_offer(operation: &str) -> StepError {
    StepError::new(Code::RowsNotCopied, format!("operation {operation} has no rows prepared for copying"))
        .with_hint("Run the command again.")
}

/// Runs one part. After an error, that part has changed nothing.
pub(crate) async fn run(
    config: &AgentConfig,
    tls: &TlsIdentity,
    request: CarryRequest,
) -> Result<CarryReply> {
    let part = request.part();
    let view = View::of(config, request.cluster, request.side)?;
    match part {
        CarryPart::Offer => offer::run(&view, &request.carried).await,
        CarryPart::Try => add::run(&view, tls, false).await,
        CarryPart::Clear => clear::run(&view).await,
        CarryPart::Write => add::run(&view, tls, true).await,
        CarryPart::Unspecified => Err(missing_field("part")),
    }
}

async fn open(view: &View) -> Result<Sessions> {
    let sessions = Sessions::open(view).await?;
    for database in &sessions.0 {
        for settings in [PRINTED_ALIKE, TIMEOUTS] {
            database.session.batch_execute(settings).await.with_context(|| "could not prepare a session")?;
        }
    }
    Ok(sessions)
}

/// Name of the row in the marker table that records up to where the rows of a cluster were copied.
fn reconciled_row(of: &str) -> String {
    format!("{of}, carried over")
}

/// Returns the position up to which this cluster's rows of a database were copied and replicated back.
pub(super) async fn replicated_back(view: &View, database: &Database) -> Result<Lsn> {
    super::slots::marker_position(view, database, &reconciled_row(view.row())).await
}

/// A table of an offer, as this server defines it.
struct LocalTable {
    oid: u32,
    /// The agent writes rows as the table's owner, so that no function of a user runs as superuser.
    owner: String,
    /// Each column's type, as in SQL.
    types: Vec<String>,
}

impl LocalTable {
    async fn find(session: &Session, table: &OfferedTable) -> Result<LocalTable> {
        let context = || format!("could not find table {}", name_of(table));
        let sql = "SELECT c.oid, pg_get_userbyid(c.relowner)::text, \
                   ARRAY(SELECT format_type(a.atttypid, a.atttypmod) \
                     FROM unnest($3::text[]) WITH ORDINALITY AS given(name, n) \
                     JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname::text = given.name AND a.attnum > 0 \
                     ORDER BY n) \
                   FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                   WHERE n.nspname::text = $1 AND c.relname::text = $2";
        let row = session
            .query_opt(sql, &[&table.schema, &table.name, &table.columns])
            .await
            .with_context(context)?;
        let types: Vec<String> = row.as_ref().map(|row| row.get(2)).unwrap_or_default();
        match row {
            Some(row) if types.len() == table.columns.len() => {
                Ok(LocalTable { oid: row.get(0), owner: row.get(1), types })
            }
            _ => Err(StepError::new(Code::RowsNotCopied, format!("{} with the expected columns", context()))),
        }
    }

    /// The SQL expression for a column's value at this place among the values given to `run_as::write::run`.
    fn value(&self, column: usize, place: usize) -> String {
        format!("$1[{place}]::{}", self.types.get(column).map_or("text", String::as_str))
    }
}

/// Converts values to the text that `run_as::write::run` takes.
fn texts<'r>(values: impl Iterator<Item = &'r OfferedValue>) -> Result<Vec<Option<&'r str>>> {
    let text = |value: &'r OfferedValue| value.text.as_deref().map(std::str::from_utf8).transpose();
    values
        .map(text)
        .collect::<std::result::Result<_, _>>()
        .with_context(|| "could not decode a value as UTF-8")
}

fn name_of(table: &OfferedTable) -> String {
    format!("{}.{}", ident(&table.schema), ident(&table.name))
}
