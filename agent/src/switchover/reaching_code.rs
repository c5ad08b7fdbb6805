//! Lists the code that the source would run with other owners' privileges. The coordinator has done that before the
//! pause, but a role may have added some since.

use pgleap_postgres::hazards;
use pgleap_proto::traffic::ReachingCode;
use pgleap_system::error::retry::despite_ddl;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Statement;

use super::sessions::Database;

/// The prepared query of one database. None: its apply workers act as each table's owner.
pub(super) struct CodeQuery(Option<Statement>);

impl CodeQuery {
    pub async fn prepare(database: &Database) -> Result<CodeQuery> {
        let session = &database.session;
        if !hazards::shares_privileges(session) {
            return Ok(CodeQuery(None));
        }
        let statement = session.prepare(&hazards::reaching_code_query(session)).await;
        let query = CodeQuery(Some(statement.with_context(|| context(database))?));
        // Plans it while no client waits.
        despite_ddl(|| query.read(database)).await?;
        Ok(query)
    }

    pub async fn read(&self, database: &Database) -> Result<Vec<ReachingCode>> {
        let Some(statement) = &self.0 else { return Ok(Vec::new()) };
        let rows = database.session.query(statement, &[]).await.with_context(|| context(database))?;
        Ok(hazards::reaching_code(&database.facts.database, &rows))
    }
}

fn context(database: &Database) -> String {
    format!("could not list the code that replication runs in database \"{}\"", database.facts.database)
}
