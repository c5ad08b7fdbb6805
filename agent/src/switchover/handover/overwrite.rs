//! Keeps a copy from destroying data that an earlier switchover has left behind on the subscriber.
//!
//! A cluster's marker row has the number of the attempt that last fenced it as the source. Its data of one kind may be
//! overwritten if it has a record with the same number, or has never accepted writes.

use pgleap_proto::traffic::{Side, SideDatabase};

use super::super::view::View;
use crate::error::{Code, Result, StepError, WithContext};
use crate::pg::labels;
use crate::pg::sql::{Session, ident};

fn key(kind: &str, database: &SideDatabase) -> String {
    format!("{kind} {}", database.forward_slot)
}

/// Records that the other cluster has all data of this kind, as of the attempt `mark`.
pub(super) async fn allow(session: &Session, kind: &str, database: &SideDatabase, mark: i64) -> Result<()> {
    labels::put(session, &key(kind, database), &mark).await
}

/// Fails if the subscriber's data may be the only copy. `session` belongs to the database.
pub(super) async fn check(
    view: &View,
    session: &Session,
    (kind, database): (&str, &SideDatabase),
    is_empty: bool,
) -> Result<()> {
    let sql = format!("SELECT mark FROM {}.marker WHERE side = $1", ident(&view.cluster.tag));
    let row = session.query_one(&sql, &[&view.row()]).await;
    let mark: i64 = row.with_context(|| "could not read the marker")?.get(0);
    if (view.side, mark) == (Side::New, 0) || labels::get(session, &key(kind, database)).await? == Some(mark)
    {
        return Ok(());
    }
    if is_empty {
        return allow(session, kind, database, mark).await;
    }
    let (database, node) = (&database.database, &view.node().name);
    let message = format!("the previous switchover left those of database \"{database}\" on node {node}");
    Err(StepError::new(Code::HandoverFailed, message)
        .with_detail("They may be the only copy, so they are not overwritten."))
}
