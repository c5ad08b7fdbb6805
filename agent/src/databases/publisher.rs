//! The write owner's part. Users may rename or drop the database at any time, so its OID identifies it.

use pgleap_common::statements;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{subscriptions, upstream};
use pgleap_system::error::{Result, WithContext, required};

use super::{Database, refusal};

/// Its present name. `None`: it is gone, or accepts no connections and has no subscription that needs one.
async fn find(database: &Database<'_>, server: &Session) -> Result<Option<String>> {
    let sql = "SELECT datname::text FROM pg_database d WHERE oid = $1 AND datconnlimit <> -2 \
               AND (datallowconn OR EXISTS (SELECT FROM pg_subscription WHERE subdbid = d.oid AND subname::text = $2))";
    let row = server.query_opt(sql, &[&database.request.oid, &database.view.subscription()]).await;
    Ok(row.with_context(|| database.context())?.map(|row| row.get(0)))
}

async fn check_name(database: &Database<'_>, server: &Session) -> Result<()> {
    if find(database, server).await?.as_deref() != Some(database.name()) {
        return Err(refusal("it was renamed or dropped, or does not accept connections".to_owned()));
    }
    Ok(())
}

pub(super) async fn create(database: &Database<'_>, server: &Session) -> Result<()> {
    database.protect_slots().await?;
    check_name(database, server).await?;
    database.install(database.name()).await?;
    super::check::code(database).await?;
    database.create_slot().await
}

pub(super) async fn monitor(database: &Database<'_>, server: &Session) -> Result<()> {
    let (node, name, view) = (database.node(), database.name(), &database.view);
    check_name(database, server).await?;
    // Otherwise the marker would look stale until the monitor's first heartbeat.
    database
        .execute(&sql::connect(node, name).await?, &statements::beat(&view.cluster.tag, view.row()))
        .await?;
    upstream::query::<u8>(node, required(&database.request.upstream, "upstream")?, name, "SELECT 1").await?;
    database.subscribe(server, name, database.request.lsn).await?;
    database.set_attached(true).await?;
    database.start_monitor(server).await
}

/// `DROP DATABASE` drops idle slots itself, but refuses a subscription.
pub(super) async fn suspend(database: &Database<'_>, server: &Session) -> Result<()> {
    let Some(name) = find(database, server).await? else { return Ok(()) };
    database.protect_slots().await?;
    subscriptions::drop_without_slot(
        &sql::connect(database.node(), &name).await?,
        database.view.subscription(),
    )
    .await?;
    database.disconnect(server, &name, &["pgleap", database.view.publication()]).await
}

/// A copy of a template or a restored dump may have the objects of either direction.
pub(super) async fn remove(database: &Database<'_>, server: &Session) -> Result<()> {
    database.drop_slots(server).await?;
    let Some(name) = find(database, server).await? else { return Ok(()) };
    let tags = [database.view.publication(), database.view.subscription()];
    database.disconnect(server, &name, &["pgleap", database.view.publication()]).await?;
    for tag in tags {
        subscriptions::drop_without_slot(&sql::connect(database.node(), &name).await?, tag).await?;
    }
    database.marker(&name).remove_from(&database.cx, &name).await?;
    for tag in tags {
        database.publication(tag, &name).remove_from(&database.cx, &name).await?;
    }
    Ok(())
}
