//! Lists what only the subscriber has. Everything comes from its catalogs and slots, so no agent has to remember it.

use pgleap_common::units::count;
use pgleap_postgres::ddl;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::{facts, large_objects, unlogged};
use pgleap_proto::agent::{OnlyCopiesQuery, OnlyCopy};
use pgleap_proto::handover::{LARGE_OBJECTS, UNLOGGED_TABLES};
use pgleap_proto::states::LossKind;
use pgleap_proto::traffic::SideDatabase;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};

use super::handover::large_objects::has_local_writes;
use super::handover::overwrite;
use super::{advance_idle, unmonitored_writes};
use crate::replication::continuity::own_slots::may_hide_writes;
use crate::replication::saving::Saver;
use crate::replication::view::View;

/// Each database, whether it is an open template, whether it has subscription `$1`, and whether it is kept until it is saved.
const DATABASES: &str = concat!(
    "SELECT datname::text, datallowconn AND datistemplate, \
    EXISTS (SELECT FROM pg_subscription WHERE subdbid = d.oid AND subname::text = $1), \
    datconnlimit IN (0, 2147483647) \
    FROM pg_database d WHERE datname <> 'template0' AND datconnlimit <> -2 AND NOT ",
    pgleap_postgres::is_providers_database!(),
    " ORDER BY 1"
);

const HAS_DATA: &str = "SELECT EXISTS (SELECT FROM pg_class \
      WHERE oid >= 16384 AND relkind = 'r' AND relpersistence <> 't' \
    UNION ALL SELECT FROM pg_largeobject_metadata)";

/// The rows of table `ddl` for an open gap, and for tables that this cluster could not publish or that are known to
/// differ (`report_unpublished` and `task_done`).
const UNSETTLED: &str = "outcome <> 'done' AND (tag = 'GAP' AND NOT facts ? 'is_skip' OR tag = 'RESYNC' \
      AND outcome <> 'pending' \
      AND (facts ->> 'step' = 'comparing' OR (facts ->> 'since' = '0/0' OR facts ? 'was_unpublished') \
        AND facts ->> 'released' IS NULL)) \
    OR tag = 'INSERT' AND outcome IS NULL";

/// What cannot be inspected is part of the result, and hides nothing else.
pub async fn only_copies(config: &AgentConfig, query: &OnlyCopiesQuery) -> Result<Vec<OnlyCopy>> {
    if query.saved {
        let saver = Saver::new(config, &required(&query.cluster, "cluster")?.operation);
        return saver.saved(std::time::UNIX_EPOCH).map(Vec::from_iter);
    }
    let view = &View::of(config, query.cluster.clone(), query.side)?;
    let mut found = Vec::new();
    if query.local_writes {
        found.extend(local_writes(view, &query.pending).await);
    }
    if !query.catalogs {
        return Ok(found);
    }
    let (server, operation) = (sql::connect_any(view.node()).await?, &view.cluster.operation);
    if query.local_writes && may_hide_writes(&config.state_dir, operation, &server).await? {
        let text =
            format!("any rows written on the subscriber just before node {} was promoted", view.node().name);
        found.push(LossKind::Unvalidated.of("", text));
    }
    let databases = server.query(DATABASES, &[&view.subscription()]).await;
    for row in databases.with_context(|| "could not list databases")? {
        let name: &str = row.get(0);
        let copies = of_database(view, query, name, [1, 2, 3].map(|at| row.get(at))).await;
        found.extend(
            copies.unwrap_or_else(|error| uninspected(view, &format!("database \"{name}\""), &error)),
        );
    }
    Ok(found)
}

fn uninspected(view: &View, what: &str, error: &StepError) -> Vec<OnlyCopy> {
    let node = &view.node().name;
    vec![
        LossKind::Uninspected.of(node, format!("could not inspect {what} on node {node}: {}", error.message)),
    ]
}

async fn local_writes(view: &View, pending: &[SideDatabase]) -> Vec<OnlyCopy> {
    let (mut tables, mut failure, mut unsearched) = (Vec::new(), None, Vec::from_iter(pending));
    // During a cancel or a finish, no database is monitored.
    let monitored = Vec::from_iter(view.cluster.databases.iter().filter(|one| !pending.contains(one)));
    if !monitored.is_empty() {
        match advance_idle(&view.cluster, view.node(), view.side).await {
            Ok(idle) => tables = idle.local_rows,
            // Slots that are not idle may have the rows of clients.
            Err(error) if error.is(Code::ReverseSlotsInvalid) => failure = Some(error),
            Err(error) => {
                failure = Some(error);
                unsearched.extend(monitored);
            }
        }
    }
    for database in unsearched {
        match unmonitored_writes(view, database).await {
            Ok(found) => tables.extend(found),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let copies = tables.iter().map(|one| {
        let (rows, node) = (count(one.rows, "row", "rows"), &view.node().name);
        let text =
            format!("{rows} of table {} in database \"{}\", written on node {node}", one.table, one.database);
        LossKind::LocalWrites.of(&one.database, text)
    });
    copies.chain(failure.iter().flat_map(|error| uninspected(view, "the local writes", error))).collect()
}

async fn of_database(
    view: &View,
    query: &OnlyCopiesQuery,
    name: &str,
    [is_template, subscribes, is_kept]: [bool; 3],
) -> Result<Vec<OnlyCopy>> {
    let is_published = query.publisher_databases.iter().any(|other| other == name);
    let known = view.cluster.databases.iter().chain(&query.pending).find(|one| one.database == name);
    if let Some(database) = known.filter(|_| is_published && subscribes) {
        return left_behind(view, &sql::connect(view.node(), name).await?, database).await;
    }
    // An incomplete copy has the name of its slot.
    let original = query.pending.iter().find(|one| one.forward_slot == name);
    let is_copy = !is_kept && original.is_some()
        || is_published
            && (query.is_clone && (known.is_some() || is_template)
                || (query.is_clone || is_template) && !has_data(view, name).await?);
    let former = original.map(|one| format!(" (the former \"{}\")", one.database)).unwrap_or_default();
    let text = format!("database \"{name}\"{former} on node {}, which is not replicated", view.node().name);
    Ok(Vec::from_iter((!is_copy).then(|| LossKind::Database.of(name, text))))
}

async fn has_data(view: &View, database: &str) -> Result<bool> {
    let session = sql::connect(view.node(), database).await?;
    if database == "template1" && !facts::empty_tables(&session).await?.is_empty() {
        return Ok(false);
    }
    Ok(session.query_one(HAS_DATA, &[]).await.with_context(|| "could not list its tables")?.get(0))
}

async fn left_behind(view: &View, session: &Session, database: &SideDatabase) -> Result<Vec<OnlyCopy>> {
    let (name, mut found) = (&database.database, Vec::new());
    let place = format!("in database \"{name}\" on node {}", view.node().name);
    let kinds = [
        (LossKind::LargeObjects, LARGE_OBJECTS, large_objects::exist(session).await?),
        (LossKind::UnloggedTables, UNLOGGED_TABLES, unlogged::list(session).await?.1 > 0),
    ];
    for (kind, key, exist) in kinds {
        if exist && overwrite::left_by(view, session, (key, database)).await?.is_some() {
            found.push(
                kind.of(
                    name,
                    format!("the {} {place}, which a switchover left behind", key.replace('-', " ")),
                ),
            );
        }
    }
    if has_local_writes(view, session, name).await? {
        found.push(
            LossKind::LargeObjects.of(name, format!("large objects that a client has written {place}")),
        );
    }
    for slot in overwrite::unread_slots(view, session).await? {
        found.push(
            LossKind::Slot.of(&slot, format!("the unread changes of replication slot \"{slot}\" {place}")),
        );
    }
    // Gaps and unpublished tables are known only from that record.
    if !ddl::is_recorded(session, &view.cluster.tag).await? {
        return Ok(found);
    }
    let sql = format!(
        "SELECT DISTINCT settings ->> 'table' FROM {}.ddl WHERE {UNSETTLED}",
        ident(&view.cluster.tag)
    );
    for row in session.query(&sql, &[]).await.with_context(|| "could not list the tables that differ")? {
        found.push(match row.get::<_, Option<&str>>(0) {
            Some(table) => LossKind::Table.of(
                &format!("{name}.{table}"),
                format!("rows of table {table} {place}, which were not replicated"),
            ),
            None => LossKind::LostCommits
                .of(name, format!("any rows {place} that the open gap in replication hides")),
        });
    }
    Ok(found)
}
