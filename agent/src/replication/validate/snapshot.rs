//! One snapshot of one table of a node of this host. It has a time limit, and gives way to DDL.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::BoxFuture;
use pgleap_postgres::dialect::Dialect;
use pgleap_postgres::lease::lease;
use pgleap_postgres::run_as::read::Reader;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::agent::standby_read::Stage;
use pgleap_proto::agent::{HashRowsReply, HashRowsRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext, required};
use tokio::time::sleep;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use super::{located, positions, standby_read};

/// About the longest time for which a statement waits for a reader's lock.
const WAITER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A standby does not show for whose snapshot or buffer pin its replay waits.
const WAITERS: &str = "SELECT FROM pg_stat_activity \
    WHERE CASE WHEN wait_event = 'relation' THEN $1 = ANY (pg_blocking_pids(pid)) \
      WHEN backend_type = 'startup' THEN wait_event ~ '^(RecoveryConflict|Buffer(Pin|Cleanup))' END LIMIT 1";

/// Every commit in the snapshot ends at or before `lsn`. That is the insert position, because a commit can be visible
/// before its record is written out. `missed` counts the bytes of the table that were not in shared buffers.
const STATE: &str = "SELECT CASE WHEN pg_is_in_recovery() \
        THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) \
        ELSE pg_current_wal_insert_lsn() END::text AS lsn, pg_backend_pid() AS pid, \
      coalesce(sum(pg_stat_get_xact_blocks_fetched(id) - pg_stat_get_xact_blocks_hit(id)), 0)::int8 \
        * current_setting('block_size')::int8 AS missed \
    FROM pg_class, unnest(ARRAY[oid, reltoastrelid]) AS id WHERE oid = to_regclass($1)";

/// What a read may use.
pub struct Snapshot<'a> {
    /// For the catalogs.
    pub session: &'a Session,
    /// For the rows.
    pub reader: Reader<'a>,
    /// What to read.
    pub request: &'a HashRowsRequest,
    /// The table's quoted name.
    pub name: String,
}

/// Runs `work` with these `SET LOCAL` statements, and completes its reply.
pub async fn read(
    request: &HashRowsRequest,
    settings: &str,
    work: impl for<'a> FnOnce(&'a Snapshot<'a>) -> BoxFuture<'a, Result<HashRowsReply>>,
) -> Result<HashRowsReply> {
    let node = required(&request.node, "node")?;
    let HashRowsRequest { database, schema, table, .. } = request;
    let context = || {
        format!(
            "could not read row hashes of table {schema}.{table} in database \"{database}\" on node {}",
            node.name
        )
    };
    let name = format!("{}.{}", ident(schema), ident(table));
    let at = |stage| request.standby.as_ref().filter(|read| read.stage() == stage);
    if let Some(read) = at(Stage::End) {
        return standby_read::set_functions(request, read, None).await.map(|()| HashRowsReply::default());
    }
    if let Some(read) = at(Stage::Prepare) {
        standby_read::set_functions(request, read, Some(&name)).await?;
    }
    let limit = request.timeout_ms.min(i32::MAX.unsigned_abs().into());
    // The lock precedes the snapshot, in which a table that was rewritten later would be empty. The server's timeouts
    // take effect if the agent hangs.
    let settings = format!(
        "SET LOCAL lock_timeout = '30s'; LOCK TABLE ONLY {name} IN ACCESS SHARE MODE; {settings}; \
         SET LOCAL statement_timeout = {limit}; SET LOCAL idle_in_transaction_session_timeout = {limit}"
    );
    // An early return drops the lease, which cancels its statement.
    let session = lease(node, database).await?;
    let reader = match at(Stage::Read) {
        Some(read) => {
            standby_read::wait_for_replay(&session, read).await?;
            Reader::begin_on_standby(&session, &read.schema, &name, &settings).await
        }
        None => Reader::begin(&session, schema, table, &settings).await,
    };
    let reader = reader.with_context(context)?;
    let deadline = sleep(Duration::from_millis(limit - limit / 20));
    let snapshot = Snapshot { session: &session, reader, request, name };
    let before = snapshot.describe(STATE).await.with_context(context)?;
    let mut storage = None;
    if let Some(read) = at(Stage::Read)
        && storage.insert(located::table_storage(&snapshot).await?).version != read.version
    {
        return Err(StepError::unspecified(
            "the table was altered, or the node does not stream from the primary",
        ));
    }
    let reply = tokio::select! {
        biased;
        () = deadline, if limit > 0 => return Ok(HashRowsReply { timed_out: true, ..Default::default() }),
        reply = work(&snapshot) => reply,
        Err(error) = fail_when_blocking(node, database, before.get("pid")) => Err(error),
    };
    let mut reply = reply.map_err(|error| error.context(context()))?;
    let after = snapshot.describe(STATE).await.with_context(context)?;
    snapshot.reader.end().await.with_context(context)?;
    session.release();
    if at(Stage::Prepare).is_some() {
        // An idle primary would not flush its WAL up to the position for which the standby waits.
        positions::nudge(node, database).await?;
    }
    if request.written_since == 0 {
        reply.storage = reply.storage.or(storage);
    }
    reply.lsn = sql::lsn(&before, "lsn")?.0;
    reply.bytes_read = reply.bytes_read.max(after.get::<_, i64>("missed").abs_diff(before.get("missed")));
    Ok(reply)
}

impl Snapshot<'_> {
    /// Runs a query of the catalogs, whose parameter is the table's name.
    pub async fn describe(&self, query: &'static str) -> Result<tokio_postgres::Row, tokio_postgres::Error> {
        let query = self.session.expand(query);
        let query = Dialect::new(self.session.version(), self.session.uses_pglogical()).adapt(&query);
        tokio_postgres::Client::query_typed_one(self.session, &query, &[(&self.name, Type::TEXT)]).await
    }
}

/// Fails as soon as a statement waits for this process, because all clients of the table queue behind that one.
async fn fail_when_blocking(node: &Node, database: &str, pid: i32) -> Result<Infallible> {
    loop {
        sleep(WAITER_POLL_INTERVAL).await;
        let session = lease(node, database).await?;
        let waiters = session.query_typed(WAITERS, &[(&pid, Type::INT4)]).await;
        session.release();
        if !waiters.with_context(|| "could not list the waiting statements")?.is_empty() {
            return Err(StepError::unspecified(
                "another statement needs to lock the table, or the replay of WAL is waiting",
            )
            .with_sqlstate(&SqlState::LOCK_NOT_AVAILABLE));
        }
    }
}
