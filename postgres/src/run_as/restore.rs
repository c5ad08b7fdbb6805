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
    let begin = format!("BEGIN; SET statement_timeout = 0; {}", disable_code("pg_temp", ""));
    let end = format!("{}; DISCARD TEMP; COMMIT", enable_code("pg_temp"));
    for sql in [&begin, statements, &end] {
        session.batch_execute(sql).await?;
    }
    Ok(())
}

/// The statements before and after a restore by other sessions, on a server in binary-upgrade mode. They leave users'
/// event triggers muted.
pub fn around_binary_upgrade() -> [String; 2] {
    let guard = "pgleap_restore";
    // An index is built as its owner, who then looks up `opaque`.
    let create = format!("CREATE SCHEMA {guard}; GRANT USAGE ON SCHEMA {guard} TO PUBLIC");
    [
        format!("{create}; {}", disable_code(guard, include_str!("assign_oids.sql"))),
        format!(
            "SET session_replication_role = replica; {}; {}; DROP SCHEMA {guard} CASCADE",
            pgleap_common::statements::event_triggers::mute(),
            enable_code(guard)
        ),
    ]
}

fn disable_code(guard: &str, assign_oids: &str) -> String {
    include_str!("disable_code.sql")
        .replace("{domain_checks}", &DOMAIN_CHECKS.replace("{copy}.", "{guard}.pgleap_"))
        .replace("{assign_oids}", assign_oids)
        .replace("{guard}", guard)
}

fn enable_code(guard: &str) -> String {
    format!("DROP EVENT TRIGGER pgleap_disable_code; SELECT {guard}.enable_code()")
}
