//! Unlogged tables: each is compared in the background, before the pause and within it, and copied if it differs.

use async_trait::async_trait;
use pgleap_postgres::ddl::{self, Installed};
use pgleap_postgres::sql::{Session, ident};
use pgleap_postgres::{subscriptions, unlogged};
use pgleap_proto::handover::{MAX_UNLOGGED_BYTES, UNLOGGED_TABLES};
use pgleap_proto::traffic::{Handover, RowBatch, SideDatabase, UnloggedRowsRequest, UnloggedTable};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::types::Type;
use tonic::Streaming;

use super::super::sessions::Database;
use super::primary::Primary;
use super::{Notes, Participant, overwrite};
use crate::replication::link::Link;
use crate::replication::saving::{Data, Saver};
use crate::replication::view::View;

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
        for Database { facts, .. } in &source.sessions.0 {
            overwrite::hand_over(source, UNLOGGED_TABLES, facts).await?;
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
        for Database { facts, .. } in &target.sessions.0 {
            let tables =
                Vec::from_iter(handover.unlogged_tables.iter().filter(|one| one.database == facts.database));
            if !tables.is_empty() {
                copy_all(
                    (target.view, link, &target.saver()),
                    &target.connect(&facts.database).await?,
                    facts,
                    tables,
                )
                .await?;
            }
        }
        Ok(())
    }
}

/// Makes these tables of the subscriber equal to the publisher's. The session has to be closed afterwards.
pub(super) async fn copy_all(
    (view, link, saver): (&View, &Link, &Saver),
    session: &Session,
    database: &SideDatabase,
    tables: Vec<&UnloggedTable>,
) -> Result<()> {
    // An earlier copy must not overwrite a later one.
    let lock = session.expand("SELECT pg_advisory_lock(@hash($1::text))");
    let lock = session.execute(&lock, &[&view.cluster.tag]).await;
    lock.with_context(|| "could not wait for an earlier copy")?;
    let (own, bytes) = unlogged::list(session).await?;
    overwrite::check(view, session, (UNLOGGED_TABLES, database), bytes == 0).await?;
    let names =
        Vec::from_iter(own.iter().map(|table| format!("{}.{}", ident(&table.schema), ident(&table.name))));
    let replaced = names.iter().map(|name| Data::Table(name)).collect();
    let evidence =
        overwrite::release((view, link, saver), session, (UNLOGGED_TABLES, database), replaced).await?;
    for table in tables {
        copy(view, link, session, table, evidence).await?;
        session.forget_prepared();
    }
    Ok(())
}

/// Returns the number of tables, and those that differ.
pub(super) async fn compare(link: &Link, session: &Session) -> Result<(usize, Vec<String>)> {
    let (tables, mut differing) = (unlogged::within_limit(session).await?, Vec::new());
    for table in &tables {
        if link.reply(difference(link, session, table, true).await?.message().await)?.is_some() {
            differing.push(format!("{}.{}", table.schema, table.name));
        }
    }
    Ok((tables.len(), differing))
}

/// The publisher's contents of a table. Empty if the subscriber has the same.
async fn difference(
    link: &Link,
    session: &Session,
    table: &UnloggedTable,
    without_rows: bool,
) -> Result<Streaming<RowBatch>> {
    let digest = unlogged::read(session, table).await?.digest;
    let request = UnloggedRowsRequest {
        node: Some(link.node.clone()),
        table: Some(table.clone()),
        digest,
        without_rows,
    };
    Ok(link.reply(link.client().unlogged_rows(request).await)?.into_inner())
}

/// The rows go through the trigger of table `copied`, which inserts them as the table's owner (`rows.sql`).
async fn copy(
    view: &View,
    link: &Link,
    session: &Session,
    table: &UnloggedTable,
    evidence: Evidence,
) -> Result<()> {
    let mut batches = difference(link, session, table, false).await?;
    let Some(first) = link.reply(batches.message().await)? else { return Ok(()) };
    let context =
        || format!("could not copy table {}.{} in database \"{}\"", table.schema, table.name, table.database);
    let copied = format!("{}.copied", ident(&view.cluster.tag));
    let replace = Statement::ReplaceRows.sql(evidence);
    let insert =
        &format!("{replace} {copied} (of_schema, of_table, columns, present) VALUES ($1, $2, $3, $4)");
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
    // The table is locked now. Clients can write here only after the subscription was disabled.
    if !unlogged::list(session).await?.0.contains(table)
        || !subscriptions::find(session, view.subscription()).await?.is_some_and(|found| found.enabled)
    {
        return Err(StepError::new(Code::HandoverFailed, "the table or the subscription has changed")
            .context(context()));
    }
    while let Some(batch) = link.reply(batches.message().await)? {
        send(None, Some(batch.rows)).await?;
    }
    send(None, None).await?;
    session.batch_execute(&format!("DELETE FROM {copied}; COMMIT")).await.with_context(context)
}
