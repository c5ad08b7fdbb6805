//! Keeps a copy from destroying data that an earlier switchover has left behind on the subscriber.
//!
//! A cluster's marker row has the number of the attempt that last fenced it as the source. Its data of one kind may be
//! overwritten if it has a record with the same number, or has never accepted writes.

use pgleap_postgres::sql::{Session, ident};
use pgleap_postgres::{labels, neighbors};
use pgleap_proto::traffic::{Side, SideDatabase};
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};

use super::super::slots::sealed_row;
use super::primary::Primary;
use crate::replication::link::Link;
use crate::replication::saving::{Data, Saver};
use crate::replication::view::View;

fn key(kind: &str, database: &SideDatabase) -> String {
    format!("{kind} {}", database.forward_slot)
}

/// Records that the other cluster has all data of this kind, as of the attempt `mark`.
async fn allow(session: &Session, kind: &str, database: &SideDatabase, mark: i64) -> Result<()> {
    labels::put(session, &key(kind, database), &mark).await
}

/// The attempt that has left the subscriber's data of this kind behind, if one has. `session` belongs to the database.
pub(in crate::switchover) async fn left_by(
    view: &View,
    session: &Session,
    (kind, database): (&str, &SideDatabase),
) -> Result<Option<i64>> {
    let sql = format!("SELECT mark FROM {}.marker WHERE side = $1", ident(&view.cluster.tag));
    let row = session.query_one(&sql, &[&view.row()]).await;
    let mark: i64 = row.with_context(|| "could not read the marker")?.get(0);
    let is_copy = (view.side, mark) == (Side::New, 0)
        || labels::get(session, &key(kind, database)).await? == Some(mark);
    Ok((!is_copy).then_some(mark))
}

/// The consumers' slots in the session's database that have unread changes from when this cluster accepted writes.
/// A slot that was handed over is dropped, and a placeholder is created later.
pub(in crate::switchover) async fn unread_slots(view: &View, session: &Session) -> Result<Vec<String>> {
    let sql = format!(
        "SELECT current_database()::text, mark FROM {}.marker WHERE side = $1",
        ident(&view.cluster.tag)
    );
    let row = session.query_opt(&sql, &[&sealed_row(view.row())]).await;
    let Some(row) = row.with_context(|| "could not read the marker")? else { return Ok(Vec::new()) };
    let (database, sealed): (&str, i64) = (row.get(0), row.get(1));
    let mut slots = neighbors::consumers(session).await?;
    slots.retain(|one| one.database == database && one.confirmed_lsn < sealed.cast_unsigned());
    Ok(slots.into_iter().map(|one| one.slot).collect())
}

/// Fails if the subscriber's data may be the only copy. `session` belongs to the database.
pub(super) async fn check(
    view: &View,
    session: &Session,
    (kind, database): (&str, &SideDatabase),
    is_empty: bool,
) -> Result<()> {
    let Some(mark) = left_by(view, session, (kind, database)).await? else { return Ok(()) };
    if is_empty {
        return allow(session, kind, database, mark).await;
    }
    let (database, node) = (&database.database, &view.node().name);
    let message = format!("the previous switchover left those of database \"{database}\" on node {node}");
    Err(StepError::new(Code::HandoverFailed, message)
        .with_detail("They may be the only copy, so they are not overwritten."))
}

/// Saves the data after a failover. A promoted publisher has no unlogged rows, and may lack the latest large objects.
pub(super) async fn release(
    (view, link, saver): (&View, &Link, &Saver),
    session: &Session,
    (kind, database): (&str, &SideDatabase),
    all: Vec<Data<'_>>,
) -> Result<Evidence> {
    let key = format!("{} {}", labels::SOURCE, key(kind, database));
    let source = match labels::get::<String>(session, &key).await? {
        None => labels::get(session, labels::SOURCE).await?,
        source => source,
    };
    let evidence = source.as_ref().is_none_or(|node| *node == link.node.name).then_some(Evidence::Replicated);
    for data in all {
        Box::pin(saver.pass((view.node(), &database.database), data, evidence)).await?;
    }
    if source.as_ref() != Some(&link.node.name) {
        labels::put(session, &key, &link.node.name).await?;
    }
    Ok(evidence.unwrap_or(Evidence::Saved))
}

/// Records the node to which a switchover sends the source's data. It may fail over before the first copy back.
pub(super) async fn hand_over(source: &Primary<'_>, kind: &str, database: &SideDatabase) -> Result<()> {
    let target = &required(&source.view.other().node, "node")?.name;
    labels::put(source.session()?, &format!("{} {}", labels::SOURCE, key(kind, database)), target).await?;
    allow(source.session()?, kind, database, source.mark).await
}
