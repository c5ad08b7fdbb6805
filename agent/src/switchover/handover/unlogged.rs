//! Unlogged tables: each is compared before the pause and within it, and copied if it differs.

use async_trait::async_trait;
use pgleap_proto::handover::{MAX_UNLOGGED_BYTES, UNLOGGED_TABLES};
use pgleap_proto::traffic::{Handover, UnloggedRowsRequest, UnloggedTable};
use tokio_postgres::types::Type;

use super::super::sessions::Database;
use super::primary::{Link, Primary};
use super::{Notes, Participant, overwrite};
use crate::error::{Result, WithContext};
use crate::pg::ddl::{self, Installed};
use crate::pg::sql::{Session, ident};
use crate::pg::unlogged;

pub(super) struct UnloggedTables;

#[async_trait]
impl Participant for UnloggedTables {
    fn name(&self) -> (&'static str, Option<&'static str>) {
        ("unlogged tables", Some(UNLOGGED_TABLES))
    }

    /// Takes all tables or none. If none, the source refuses rows that the operator has not accepted.
    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes> {
        let mut all = Vec::new();
        for Database { session, .. } in &source.sessions.0 {
            let (tables, bytes) = unlogged::list(session).await?;
            if source.accepts(UNLOGGED_TABLES)
                || bytes > MAX_UNLOGGED_BYTES
                || ddl::installed(session, &source.view.cluster.tag).await? != Installed::Current
            {
                return Ok(Notes::new());
            }
            all.extend(tables);
        }
        // Also without tables, because replicated DDL can make one unlogged, with its rows.
        for Database { facts, session } in &source.sessions.0 {
            overwrite::allow(session, UNLOGGED_TABLES, facts, source.mark).await?;
        }
        handover.unlogged_tables = all;
        Ok(Notes::new())
    }

    async fn prepare_target(
        &self,
        target: &Primary<'_>,
        link: &Link,
        handover: &mut Handover,
    ) -> Result<Notes> {
        target.in_time(self.receive(target, link, handover)).await.map(|()| Notes::new())
    }

    async fn drain(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        if std::mem::take(&mut handover.unlogged_tables).is_empty() {
            return Ok(());
        }
        for database in &source.sessions.0 {
            handover.unlogged_tables.extend(unlogged::list(&database.session).await?.0);
        }
        Ok(())
    }

    async fn receive(&self, target: &Primary<'_>, link: &Link, handover: &Handover) -> Result<()> {
        for Database { facts, session } in &target.sessions.0 {
            let tables =
                Vec::from_iter(handover.unlogged_tables.iter().filter(|one| one.database == facts.database));
            if tables.is_empty() {
                continue;
            }
            let is_empty = unlogged::list(session).await?.1 == 0;
            overwrite::check(target.view, session, (UNLOGGED_TABLES, facts), is_empty).await?;
            let session = target.connect(&facts.database).await?;
            for table in tables {
                copy(target, link, &session, table).await?;
            }
        }
        Ok(())
    }
}

/// The rows go through the trigger of table `copied`, which inserts them as the table's owner (`rows.sql`).
async fn copy(target: &Primary<'_>, link: &Link, session: &Session, table: &UnloggedTable) -> Result<()> {
    let digest = unlogged::read(session, table).await?.digest;
    let request = UnloggedRowsRequest { node: Some(link.node.clone()), table: Some(table.clone()), digest };
    let mut batches = link.reply(link.client().unlogged_rows(request).await)?.into_inner();
    let Some(first) = link.reply(batches.message().await)? else { return Ok(()) };
    let context =
        || format!("could not copy table {}.{} in database \"{}\"", table.schema, table.name, table.database);
    let copied = format!("{}.copied", ident(&target.view.cluster.tag));
    let insert =
        &format!("INSERT INTO {copied} (of_schema, of_table, columns, present) VALUES ($1, $2, $3, $4)");
    let send = |columns: Option<Vec<String>>, rows: Option<Vec<String>>| async move {
        let (schema, name, texts) = (&table.schema, &table.name, Type::TEXT_ARRAY);
        let sent = session
            .query_typed(
                insert,
                &[(schema, Type::NAME), (name, Type::NAME), (&columns, texts.clone()), (&rows, texts)],
            )
            .await;
        sent.with_context(context)
    };
    session
        .batch_execute("BEGIN; SET LOCAL session_replication_role = replica")
        .await
        .with_context(context)?;
    send(Some(first.columns), None).await?;
    while let Some(batch) = link.reply(batches.message().await)? {
        send(None, Some(batch.rows)).await?;
    }
    send(None, None).await?;
    session.batch_execute(&format!("DELETE FROM {copied}; COMMIT")).await.with_context(context)
}
