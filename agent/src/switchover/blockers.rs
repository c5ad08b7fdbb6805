//! Lists the sessions whose open transactions delay a pause, and terminates them if the operator's policy
//! allows it.

use pgleap_postgres::lease;
use pgleap_postgres::sql::query_start;
use pgleap_proto::traffic::{Blocker, BlockersReply, BlockersRequest};
use pgleap_system::error::values::statement;
use pgleap_system::error::{Result, WithContext};

use crate::replication::view::missing_field;

/// The reply contains at most this many characters of a statement.
const MAX_QUERY_LENGTH: usize = 400;

pub(super) async fn run(request: BlockersRequest) -> Result<BlockersReply> {
    let node = request.node.ok_or_else(|| missing_field("node"))?;
    let context = || format!("could not list the open transactions on node {}", node.name);
    // The pause follows immediately, and a dedicated session would exit during it.
    let session = lease::lease_any(&node).await?;
    // A server process that the pooler uses without a transaction is between two statements of a session
    // pool. Its age is the time since its last change of state. The subscriber's agent can take minutes to advance
    // a trailing slot after a long transaction, and the fence may interrupt that. A remote node's superusers are its
    // provider's.
    let sql = "SELECT pid, coalesce(datname::text, ''), coalesce(usename::text, ''), coalesce(application_name, ''), \
               greatest(0, extract(epoch \
                 FROM clock_timestamp() - coalesce(xact_start, state_change, backend_start)) * 1000)::bigint, \
               coalesce(state, ''), coalesce(query, ''), \
               xact_start IS NOT NULL AND clock_timestamp() - xact_start > $2::bigint * interval '1 millisecond' \
               FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() \
               AND NOT (application_name = 'pgleap' AND (client_addr IS NULL OR $4 AND usename = session_user \
                 OR EXISTS (SELECT \
                 FROM pg_replication_slots WHERE active_pid = pid AND slot_name::text ~ '^pgleap_'))) \
               AND NOT ($4 AND usesysid IN (SELECT oid FROM pg_roles WHERE rolsuper)) \
               AND (pid = ANY ($1::int[]) OR ($3 OR cardinality($1::int[]) = 0) AND xact_start IS NOT NULL \
                    AND application_name NOT IN ('Patroni', 'Patroni heartbeat', 'Patroni restapi')) \
               ORDER BY coalesce(xact_start, state_change), pid";
    let after = i64::try_from(request.terminate_after_ms).unwrap_or(i64::MAX / 1000);
    let rows = session
        .fetch(sql, &[&request.pids, &after, &request.all_clients, &node.is_remote()])
        .await
        .with_context(context)?;
    let mut blockers = Vec::new();
    for row in &rows {
        let (pid, old): (i32, bool) = (row.get(0), row.get(7));
        // Terminates only sessions for which the switchover waits.
        let waited_for = request.all_clients || request.pids.contains(&pid);
        let terminated = request.terminate_after_ms > 0 && old && waited_for && {
            let end = session.query_one("SELECT pg_terminate_backend($1)", &[&pid]).await;
            end.with_context(|| format!("could not terminate process {pid} on node {}", node.name))?.get(0)
        };
        blockers.push(Blocker {
            pid,
            database: row.get(1),
            user: row.get(2),
            application: row.get(3),
            age_ms: u64::try_from(row.get::<_, i64>(4)).unwrap_or(0),
            state: row.get(5),
            query: statement(&query_start(row.get(6), MAX_QUERY_LENGTH)),
            terminated,
        });
    }
    session.release();
    Ok(BlockersReply { blockers })
}
