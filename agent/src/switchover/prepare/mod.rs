//! Checks and prepares everything that a switchover can do before clients wait: sessions, statements, the
//! fenced file, and the proof that the target could take over now. Clients can write all the time.

mod source;
mod target;

use futures::future::try_join_all;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Statement;

pub(super) use self::source::{Source, source};
pub(super) use self::target::{Confirmed, Target, confirmed, target};
use super::sessions::Sessions;
use crate::replication::migrate;
use crate::replication::view::View;

async fn prepare_all(view: &View, sessions: &Sessions, sql: &str) -> Result<Vec<Statement>> {
    let prepare = sessions.0.iter().map(|database| async {
        database.session.prepare(sql).await.with_context(|| {
            format!(
                "could not prepare the marker statement in database \"{}\" of node {}",
                database.facts.database,
                view.node().name
            )
        })
    });
    try_join_all(prepare).await
}

/// Refuses until every database is migrated. So no migration runs during an attempt either.
async fn check_migrated(view: &View, sessions: &Sessions) -> Result<()> {
    let each = sessions.0.iter().map(|database| {
        migrate::refuse_pending(&database.session, view.node(), &database.facts.database, &view.cluster.tag)
    });
    try_join_all(each).await.map(drop)
}
