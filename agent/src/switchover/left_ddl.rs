//! Finds DDL of the source that has arrived on the target and has not run there. The monitor lists such
//! statements every few seconds, which misses the last ones before the fence.

use pgleap_common::statements::ddl::outcome::NOTICE;
use pgleap_common::statements::ddl::{COMPARE, GAP, MAINTENANCE, REINDEX, RESYNC};
use pgleap_postgres::ddl;
use pgleap_postgres::sql::{ident, literal};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::Statement;

use super::sessions::Database;
use super::{STATUS_HINT, retriable};
use crate::replication::view::View;

/// The condition for rows of the table `ddl`. Those for `ALTER SYSTEM` are applied with the roles and settings.
pub(crate) const IS_LEFT: &str = "outcome <> 'done' AND (tag, outcome) <> ('ALTER SYSTEM', 'later')";

/// The condition for rows that stand for a gap, a table without all its rows, triggers and keys, an index that may
/// have wrong entries, or maintenance that is running.
pub(crate) const IS_INCOMPLETE: &str = "(tag = 'GAP' OR tag = 'RESYNC' AND facts ->> 'step' IN ('stale', 'copying') \
    OR tag = 'REINDEX' AND facts ? 'is_suspect' OR tag = 'MAINTENANCE' AND outcome = 'pending')";

/// The prepared query of one database. None: the operation does not replicate DDL.
pub(super) struct LeftDdl(Option<Statement>);

impl LeftDdl {
    pub async fn prepare(view: &View, database: &Database) -> Result<LeftDdl> {
        let table = format!("{}.ddl", ident(&view.cluster.tag));
        if !ddl::is_recorded(&database.session, &view.cluster.tag).await? {
            return Ok(LeftDdl(None));
        }
        let notice = literal(NOTICE);
        let sql = format!(
            "SELECT tag FROM {table} WHERE {IS_LEFT} AND (tag <> '{COMPARE}' OR facts ? 'blocks') \
             AND strpos(outcome, {notice}) <> 1 \
             AND (NOT $1 OR {IS_INCOMPLETE}) ORDER BY at LIMIT 1"
        );
        Ok(LeftDdl(Some(database.session.prepare(&sql).await.with_context(|| context(database))?)))
    }

    /// The command tag of the oldest such statement. An incomplete table counts even if they are `accepted`.
    pub async fn first(&self, database: &Database, accepted: bool) -> Result<Option<String>> {
        let Some(statement) = &self.0 else { return Ok(None) };
        let row =
            database.session.query_opt(statement, &[&accepted]).await.with_context(|| context(database))?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Refuses if there is such a statement.
    pub async fn refuse(&self, view: &View, database: &Database, accepted: bool) -> Result<()> {
        let Some(tag) = self.first(database, accepted).await? else { return Ok(()) };
        if tag == MAINTENANCE {
            let (database, node) = (&database.facts.database, &view.node().name);
            let message =
                format!("maintenance in database \"{database}\" on node {node} is running or has failed");
            return Err(StepError::new(Code::DdlNotReplicated, message).with_hint(STATUS_HINT));
        }
        if tag == COMPARE {
            let (database, node) = (&database.facts.database, &view.node().name);
            let message = format!(
                "tables in database \"{database}\" may differ on node {node}, and are being compared"
            );
            return Err(retriable(StepError::new(Code::DdlNotReplicated, message)));
        }
        if tag == REINDEX {
            let (database, node) = (&database.facts.database, &view.node().name);
            let message = format!("an index in database \"{database}\" has yet to be rebuilt on node {node}");
            return Err(StepError::new(Code::DdlNotReplicated, message).with_hint(STATUS_HINT));
        }
        let tag = match tag.as_str() {
            RESYNC => "a change of a table that is being resynchronized",
            GAP => "a transaction within a gap in replication",
            tag => tag,
        };
        Err(StepError::new(
            Code::DdlNotReplicated,
            format!(
                "{tag} in database \"{}\" ran on the {} cluster but not on node {}",
                database.facts.database,
                view.other_row(),
                view.node().name
            ),
        )
        .with_hint(STATUS_HINT))
    }
}

fn context(database: &Database) -> String {
    format!("could not list the pending DDL in database \"{}\"", database.facts.database)
}
