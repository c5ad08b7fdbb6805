//! Restores as superuser while users' code is hidden, in a database that no client uses yet.

use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use crate::sql::Session;

/// Functions that the restore of a schema shares with the copy of its rows. `{copy}` stands for their schema.
pub const DOMAIN_CHECKS: &str = include_str!("domain_checks.sql");

/// Runs the statements of a schema's dump in one transaction.
pub async fn schema(session: &Session, statements: &str) -> Result<(), Error> {
    match without_code(session, statements).await {
        // A partition key may have become constant; see `disable_code.sql`.
        Err(error) if error.code() == Some(&SqlState::INVALID_OBJECT_DEFINITION) => {
            session.batch_execute("ROLLBACK; SET pgleap.opaque_stubs = on").await?;
            without_code(session, statements).await
        }
        result => result,
    }
}

async fn without_code(session: &Session, statements: &str) -> Result<(), Error> {
    let domain_checks = DOMAIN_CHECKS.replace("{copy}.", "pg_temp.pgleap_");
    let begin = include_str!("disable_code.sql").replace("{domain_checks}", &domain_checks);
    let end = "DROP EVENT TRIGGER pgleap_disable_code; CALL pg_temp.enable_code(); DISCARD TEMP; COMMIT";
    for sql in [begin.as_str(), statements, end] {
        session.batch_execute(sql).await?;
    }
    Ok(())
}
