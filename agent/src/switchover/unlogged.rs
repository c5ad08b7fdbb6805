//! Finds rows in unlogged tables of the fenced source. The coordinator asks for no consent if these tables
//! are empty, but clients can write to them until the fence.

use pgleap_postgres::hazards::UNLOGGED;
use pgleap_postgres::unlogged::for_role;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::Statement;

use super::sessions::Database;

/// The prepared query of one database.
pub(super) struct Unlogged {
    statement: Statement,
    had_tables: bool,
}

impl Unlogged {
    pub async fn prepare(database: &Database) -> Result<Unlogged> {
        let sql = for_role(UNLOGGED, !database.session.is_remote());
        let statement = database.session.prepare(&sql).await.with_context(|| context(database))?;
        let tables = database.session.query(&statement, &[]).await.with_context(|| context(database))?;
        Ok(Unlogged { statement, had_tables: !tables.is_empty() })
    }

    pub async fn refuse_rows(&self, database: &Database, after_ddl: bool) -> Result<()> {
        if !self.had_tables && !after_ddl {
            return Ok(());
        }
        let tables = database.session.query(&self.statement, &[]).await.with_context(|| context(database))?;
        let Some(table) = tables.iter().find(|table| !table.get::<_, bool>(1)) else { return Ok(()) };
        let error = StepError::new(
            Code::UnloggedTableNotEmpty,
            format!(
                "unlogged table {} in database \"{}\" is no longer empty",
                table.get::<_, &str>(0),
                database.facts.database
            ),
        )
        .with_detail("The rows of an unlogged table are not replicated.")
        .with_hint("Use \"--accept unlogged-tables\" to switch over without them.")
        .with_accept("unlogged-tables");
        // The next attempt may hand the new table over.
        Err(StepError { timed_out: !self.had_tables, ..error })
    }
}

fn context(database: &Database) -> String {
    format!("could not list the unlogged tables in database \"{}\"", database.facts.database)
}
