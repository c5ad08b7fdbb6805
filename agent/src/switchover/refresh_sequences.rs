//! With PostgreSQL 19 on both sides, the target's server copies the sequences before the pause. In the pause only those
//! have to be set that clients draw from.
//!
//! Nothing depends on the copy. But no copy may come later, when it would set a sequence back. So the subscription has
//! sequences only for this moment, and its worker for them is gone before the switchover goes on.

use std::time::Duration;

use super::sessions::Database;
use super::view::View;
use crate::error::{Code, Result, StepError, WithContext};
use crate::pg::sql::{ident, literal};
use crate::wait::Wait;

/// The copy never comes if no worker is free, or if the subscription's login may not read the sequences.
const COPY: Duration = Duration::from_secs(3);
/// How long the worker may take to end.
const END: Duration = Duration::from_secs(10);

pub(super) async fn run(view: &View, database: &Database) -> Result<()> {
    if view.node().major < 19 || view.other().node.as_ref().is_none_or(|source| source.major < 19) {
        return Ok(());
    }
    let (session, name) = (&database.session, view.subscription());
    let doing = || {
        format!(
            "refreshing the sequences of database \"{}\" of node {}",
            database.facts.database,
            view.node().name
        )
    };
    let own = format!(
        "(SELECT s.oid FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid WHERE s.subname = {} AND d.datname = current_database())",
        literal(name)
    );
    let rows = format!(
        "pg_subscription_rel WHERE srsubid = {own} AND srrelid IN (SELECT seqrelid FROM pg_sequence)"
    );
    let copy = async {
        let refresh = format!(
            "SET LOCAL lock_timeout = '1s'; DELETE FROM {rows}; INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate) \
             SELECT {own}, oid, 'r' FROM pg_class WHERE relkind = 'S' AND relpersistence = 'p' \
             AND relnamespace IS DISTINCT FROM to_regnamespace({}); ALTER SUBSCRIPTION {} REFRESH SEQUENCES",
            literal(&ident(&view.cluster.tag)),
            ident(name)
        );
        session.batch_execute(&refresh).await?;
        let (left, wait) = (format!("SELECT FROM {rows} AND srsubstate <> 'r' LIMIT 1"), Wait::of(COPY));
        while session.execute(&left, &[]).await? > 0 && wait.again().await {}
        Ok::<_, tokio_postgres::Error>(())
    };
    if let Err(error) = copy.await.with_context(doing) {
        tracing::warn!(%error, "the agent sets all sequences itself");
    }
    let end = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_subscription WHERE subid = {own} AND worker_type = 'sequence synchronization'"
    );
    // A worker holds the rows that it has begun with. One that starts after their removal finds nothing to copy.
    let forget = format!("SET LOCAL lock_timeout = '{}s'; {end}; DELETE FROM {rows}", END.as_secs());
    session.batch_execute(&forget).await.with_context(doing)?;
    let wait = Wait::of(END);
    while session.execute(&end, &[]).await.with_context(doing)? > 0 {
        if !wait.again().await {
            return Err(StepError::timeout(
                Code::PauseLimitExceeded,
                format!("{}: its workers do not end", doing()),
            ));
        }
    }
    Ok(())
}
