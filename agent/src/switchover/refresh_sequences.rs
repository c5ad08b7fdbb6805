//! With PostgreSQL 19 in both clusters, the target's server copies the sequences before the pause. In the
//! pause, only the sequences that clients use have to be set.
//!
//! Nothing depends on the copy. But no copy may happen later, when it would set a sequence back. So the
//! subscription has sequences only for this moment, and their worker has exited before the switchover
//! continues.

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::catalog_writes;
use pgleap_postgres::sql::ident;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::sessions::Database;
use crate::replication::view::View;

/// The copy never comes if no worker is free, or if the subscription's login may not read the sequences.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the worker may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(view: &View, database: &Database) -> Result<()> {
    if view.node().is_remote()
        || !PgVersion(view.node().major).has(Feature::SequenceReplication)
        || view
            .other()
            .node
            .as_ref()
            .is_none_or(|source| !PgVersion(source.major).has(Feature::SequenceReplication))
    {
        return Ok(());
    }
    let (session, name) = (&database.session, view.subscription());
    let context = || {
        format!(
            "could not refresh the sequences in database \"{}\" of node {}",
            database.facts.database,
            view.node().name
        )
    };
    let sequences = catalog_writes::SubscribedSequences::of(name);
    let own = &sequences.subscription;
    let rows = sequences.rows();
    let copy = async {
        let refresh = format!(
            "SET LOCAL lock_timeout = '1s'; {}; ALTER SUBSCRIPTION {} REFRESH SEQUENCES",
            sequences.replace(&view.cluster.tag),
            ident(name)
        );
        session.batch_execute(&refresh).await?;
        let (left, wait) =
            (format!("SELECT FROM {rows} AND srsubstate <> 'r' LIMIT 1"), Wait::of(COPY_TIMEOUT));
        while session.execute(&left, &[]).await? > 0 && wait.again().await {}
        Ok::<_, tokio_postgres::Error>(())
    };
    if let Err(error) = copy.await.with_context(context) {
        tracing::warn!(%error, "the server did not copy the sequences; the agent sets all of them");
    }
    let end = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_subscription \
         WHERE subid = {own} AND worker_type = 'sequence synchronization'"
    );
    // A worker locks the rows that it started with. One that starts after their removal finds nothing to
    // copy.
    let forget =
        format!("SET LOCAL lock_timeout = '{}s'; {end}; {}", EXIT_TIMEOUT.as_secs(), sequences.remove());
    session.batch_execute(&forget).await.with_context(context)?;
    let wait = Wait::of(EXIT_TIMEOUT);
    while session.execute(&end, &[]).await.with_context(context)? > 0 {
        if !wait.again().await {
            return Err(StepError::timeout(
                Code::PauseLimitExceeded,
                format!("{}: the synchronization workers did not exit", context()),
            ));
        }
    }
    Ok(())
}
