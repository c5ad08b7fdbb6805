//! Finds out why the copy of a table into a remote node fails. Its worker reports that only in the server log.

use pgleap_common::statements::schema_of;
use pgleap_system::error::{Result, WithContext};

use super::{Refresh, remote};
use crate::sql::{self, ident, literal};
use crate::upstream;

/// How much of the table is tried.
const SAMPLE_BYTES: u64 = 16 << 20;

const OF_PUBLISHER: &str = "SELECT to_json(ARRAY(SELECT name || ' is too low on the publisher' FROM (VALUES \
      ('max_replication_slots', (SELECT count(*) FROM pg_replication_slots)), \
      ('max_wal_senders', (SELECT count(*) FROM pg_stat_replication))) AS limits(name, used) \
    WHERE used >= current_setting(name)::int))";

const OF_SUBSCRIBER: &str = "SELECT name || ' is too low on the subscriber' FROM (VALUES \
      ('max_sync_workers_per_subscription', 0), \
      ('max_logical_replication_workers', (SELECT count(pid) FROM pg_stat_subscription)), \
      ('max_worker_processes', (SELECT count(pid) + 1 FROM pg_stat_subscription))) AS limits(name, used) \
    WHERE used >= current_setting(name)::int LIMIT 1";

impl Refresh<'_> {
    /// Repeats what a worker does for this empty table, and returns the first obstacle. It changes nothing.
    pub async fn explain_failure(&self, database: &str, table: u32) -> Result<Option<String>> {
        // Users' code may run in this session, so it is not used again.
        let (session, schema) = (sql::connect(self.node, database).await?, ident(schema_of(self.name)));
        let (publisher, context) = (self.upstream(&session).await?.0, || "could not examine a failed copy");
        let limits: Vec<String> = upstream::query(self.node, &publisher, database, OF_PUBLISHER).await?;
        let own = session.query_opt(OF_SUBSCRIBER, &[]).await.with_context(context)?;
        if let Some(limit) = limits.into_iter().next().or(own.map(|row| row.get(0))) {
            return Ok(Some(limit));
        }
        remote::check_reaches(&session, &publisher, database, self.name).await?;
        let columns = format!(
            "SELECT $1::oid::regclass::text, concat('(' || string_agg(quote_ident(name), ', ') || ')') \
             FROM jsonb_array_elements_text({schema}.outlines(ARRAY[$1::oid]) #> '{{0,columns}}') AS name"
        );
        let row = session.query_one(&columns, &[&table]).await.with_context(context)?;
        let (name, columns): (&str, &str) = (row.get(0), row.get(1));
        let readable = format!("SELECT to_json(has_table_privilege({}, 'SELECT'))", literal(name));
        if !upstream::query::<bool>(self.node, &publisher, database, &readable).await? {
            return Ok(Some(format!("role \"{}\" may not read it on the publisher", publisher.user)));
        }
        let source = (self.node, &publisher, database);
        let rows = upstream::first_rows(source, &format!("{name} {columns}"), SAMPLE_BYTES).await?;
        let rows = serde_json::to_string(&rows).with_context(context)?;
        let tried = session.query_one(&format!("SELECT {schema}.try_rows($1, $2)"), &[&table, &rows]).await;
        Ok(tried.with_context(context)?.get(0))
    }
}
