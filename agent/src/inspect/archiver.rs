//! Whether a primary that is configured to archive its WAL really does.

use std::time::Duration;

use pgleap_postgres::sql::Session;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);

const STATE: &str = "SELECT archived_count, failed_count, \
      CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END \
    FROM pg_stat_archiver WHERE NOT pg_is_in_recovery() AND current_setting('archive_mode') <> 'off' \
      AND concat(current_setting('archive_command'), current_setting('archive_library', true)) <> ''";

/// Why the archive does not work. A `proof` completes a segment, and waits for the archiver's next attempt.
pub(super) async fn failure(session: &Session, proof: bool) -> Result<Option<String>> {
    let read = || async {
        let row = session.query_opt(STATE, &[]).await.with_context(|| "could not read pg_stat_archiver")?;
        Result::<_>::Ok(
            row.map(|row| (row.get::<_, i64>(0), row.get::<_, i64>(1), row.get::<_, Option<String>>(2))),
        )
    };
    let before = read().await?;
    if proof && before.is_some() {
        // An empty segment would not be completed.
        for statement in ["SELECT txid_current()", "SELECT pg_switch_wal()"] {
            session.batch_execute(statement).await.with_context(|| "could not complete a WAL segment")?;
        }
        let wait = Wait::of(ARCHIVE_TIMEOUT);
        while read().await? == before {
            if !wait.again().await {
                return Ok(Some(format!("no segment was archived within {} s", ARCHIVE_TIMEOUT.as_secs())));
            }
        }
    }
    Ok(read().await?.and_then(|(.., file)| Some(format!("the last attempt, for file {}, has failed", file?))))
}
