//! The subscriber's part. Its copy has the subscription, or else a temporary name, so no other database is mistaken for it.

use pgleap_common::pg_version::Feature;
use pgleap_common::statements;
use pgleap_common::unsplit;
use pgleap_host::fence;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_postgres::{catalog_writes, ddl, labels, slots, subscriptions};
use pgleap_proto::step::Validate;
use pgleap_proto::traffic::SchemaRequest;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Result, WithContext, required};
use pgleap_system::wait::Wait;

use super::{Database, refusal};
use crate::monitor::{self, tasks::resync};
use crate::replication::copy::{extensions, schema};
use crate::replication::globals::Problem;
use crate::replication::link::Link;
use crate::replication::resync::{Resync, gap, maintenance};
use crate::replication::saving::{Data, Saver};
use crate::replication::validate::record;
use crate::replication::validate::request::Compare;
use crate::replication::{continuity, globals, migrate};
use crate::switchover::{slotless_key, unmonitored_writes};

/// A dump is repeated with the members that were added to extensions.
const MAX_DUMPS: u32 = 4;

fn temporary_name<'a>(database: &'a Database<'_>) -> &'a str {
    &database.slots.forward_slot
}

/// The present name of the copy. The subscription of a restored dump has no position.
pub(super) async fn find(database: &Database<'_>, server: &Session) -> Result<Option<String>> {
    let sql = concat!(
        "SELECT datname::text FROM pg_database d LEFT JOIN pg_subscription s ON subdbid = d.oid AND subname::text = $1 \
               LEFT JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid \
               WHERE ",
        unsplit!("subslotname"),
        " = $2 AND remote_lsn > '0/0' OR datname::text = $3 OR d.oid = $4 AND datname::text = $5"
    );
    let Database { view, upstream, request, .. } = database;
    let clone = request.is_clone.then_some(request.oid);
    let row = server
        .query_opt(
            &*subscriptions::readable(server, sql),
            &[&view.subscription(), &upstream.slot, &temporary_name(database), &clone, &database.name()],
        )
        .await;
    Ok(row.with_context(|| database.context())?.map(|row| row.get(0)))
}

pub(super) async fn create(database: &Database<'_>, server: &Session) -> Result<()> {
    let (Database { cx, view, .. }, name, schema) = (database, temporary_name(database), database.schema());
    database.protect_slots().await?;
    let link = Link::connect(view, &cx.tls).await?;
    let mut request = SchemaRequest {
        source: Some(link.request(database.name())),
        tag: view.cluster.tag.clone(),
        major: view.node().major,
        added_members: Vec::new(),
    };
    let mut dump = link.reply(link.client().schema(request.clone()).await)?.into_inner();
    merge_roles(database).await?;
    labels::put(server, &epoch_key(database), &database.request.epoch.unwrap_or_default()).await?;
    labels::put(server, &slotless_key(database.slots), &true).await?;
    {
        // The fence is complete only while every database is read-only.
        let _held = fence::hold(view.node()).await;
        let create = format!("CREATE DATABASE {} TEMPLATE template0 {}", ident(name), dump.options);
        if server.is_remote() {
            database.execute(server, &format!("{create} ALLOW_CONNECTIONS false")).await?;
            allow_connections(database, server, name).await?;
        } else {
            database.execute(server, &create).await?;
        }
        fence::close_databases(view.node(), &cx.operation).await?;
    }
    database
        .execute(server, &format!("COMMENT ON DATABASE {} IS {}", ident(name), literal(&dump.comment)))
        .await?;
    let mut dumps = 1;
    loop {
        let added = extensions::added_members(view.node(), name, &dump.extensions).await?;
        if added == request.added_members {
            break;
        }
        if dumps == MAX_DUMPS {
            return Err(refusal("the members of its extensions keep changing".to_owned()));
        }
        (request.added_members, dumps) = (added, dumps + 1);
        dump = link.reply(link.client().schema(request.clone()).await)?.into_inner();
        merge_roles(database).await?;
    }
    schema::restore(view.node(), name, &dump.statements).await?;
    database.install(name).await?;
    database.subscribe(server, name, dump.lsn).await?;
    let session = sql::connect(view.node(), name).await?;
    // An empty table whose functions read others must not receive changes yet.
    let tasks = format!(
        "SELECT {schema}.resync($1::text::jsonb || coalesce(readers, '[]'), true), {schema}.compare_all() \
         FROM {schema}.outlines(ARRAY(SELECT reader FROM {schema}.readers())) AS readers"
    );
    session.execute(&tasks, &[&dump.outlines]).await.with_context(|| database.context())?;
    // Extensions may have filled their tables.
    let release = format!(
        "UPDATE {schema}.ddl SET facts = facts || jsonb_build_object({}, '') WHERE tag = 'RESYNC'",
        Statement::ReleaseTable.sql(Evidence::Unused)
    );
    database.execute(&session, &release).await?;
    ddl::mute_triggers(&session, &view.cluster.tag, true).await?;
    ddl::maintain(&session, &view.cluster.tag, false).await?;
    ddl::maintain_worker(&session, &view.cluster.tag, false).await?;
    continuity::begin_one(cx, view.node(), &database.upstream.slot)
}

/// The fence of a remote node has to cover the database first.
async fn allow_connections(database: &Database<'_>, server: &Session, name: &str) -> Result<()> {
    let allow = format!("ALTER DATABASE {} ALLOW_CONNECTIONS true", ident(name));
    database.execute(server, &fence::remote::around(server, &allow)).await
}

/// Also gives the copy its owner, privileges and settings, once it has the publisher's name.
async fn merge_roles(Database { cx, view, request, .. }: &Database<'_>) -> Result<Vec<Problem>> {
    let home =
        globals::home(view.cluster.databases.iter().map(|one| one.database.as_str())).unwrap_or_default();
    let subscriber =
        globals::Subscriber::connect(&cx.config, &view.cluster, monitor::side(request.side)?, &cx.tls)
            .await?;
    let (home, wait) = (sql::connect(view.node(), home).await?, Wait::of(super::WAIT_TIMEOUT));
    loop {
        let report = subscriber.replicate(&home).await?;
        if !report.waiting && !report.digest.is_empty() {
            return Ok(report.problems);
        }
        if !wait.again().await {
            return Err(refusal("the latest changes of roles have not been replicated".to_owned()));
        }
    }
}

pub(super) async fn enable(database: &Database<'_>, server: &Session) -> Result<()> {
    let (Database { cx, view, upstream, request, .. }, name) = (database, database.name());
    let missing = || {
        refusal(format!("node {} has no copy of it", view.node().name))
            .with_hint("Run \"pgleap database exclude\" and \"pgleap database replicate\" to copy it again.")
    };
    if find(database, server).await?.ok_or_else(missing)? != name {
        // In two steps, so that databases can swap names.
        set_aside(database, server).await?;
        database.disconnect(server, temporary_name(database), &["%"]).await?;
        let _held = fence::hold(view.node()).await;
        globals::forget_database(&cx.config.state_dir, &cx.operation, view.node(), name)?;
        database.execute(server, &rename(temporary_name(database), name)).await?;
    }
    // Its rows must not reach a copy that more roles can connect to.
    let concerns_copy = |problem: &Problem| problem.blocks && problem.database.as_deref() == Some(name);
    if let Some(Problem { tag, object, reason, .. }) =
        merge_roles(database).await?.into_iter().find(concerns_copy)
    {
        return Err(refusal(format!("{tag} of {object} was not replicated: {reason}")));
    }
    let session = sql::connect(view.node(), name).await?;
    subscriptions::redirect(
        &session,
        view.subscription(),
        required(&request.upstream, "upstream")?,
        upstream,
    )
    .await?;
    database.execute(&session, &statements::set_subscription(view.subscription(), true)).await?;
    // If the server has restarted, the worker gets its permit only after its position has been checked.
    database.set_attached(true).await
}

pub(super) async fn copy(database: &Database<'_>, server: &Session) -> Result<()> {
    let Database { cx, view, upstream, request, .. } = database;
    let (node, slots) = (Some(view.node().clone()), vec![upstream.clone()]);
    let params = Validate { node, slots, ..resync::replication(&view.cluster, monitor::side(request.side)?) };
    let compare = Compare { config: &cx.config, tls: &cx.tls, operation: &cx.operation, report: &cx.report };
    Resync { compare, params: &params }.complete_tasks().await.map_err(|mut error| {
        error.diagnostic.hint = "Remove the cause, then run \"pgleap database replicate\".".to_owned();
        error
    })?;
    if labels::get(server, &maintenance_key(database)).await? == Some(true) {
        let sql = format!(
            "SELECT {}.report_lost_maintenance('the database', 'it has been copied again', NULL)",
            database.schema()
        );
        database.execute(&sql::connect(view.node(), database.name()).await?, &sql).await?;
        labels::put(server, &maintenance_key(database), &false).await?;
    }
    if slots::find(server, &database.own.slot).await?.is_none_or(|slot| !slot.confirmed.is_valid()) {
        database.create_slot().await?;
    }
    labels::put(server, &slotless_key(database.slots), &false).await
}

pub(super) async fn suspend(database: &Database<'_>, server: &Session) -> Result<()> {
    database.protect_slots().await?;
    disable(database, server).await.map(drop)
}

/// Stops the subscription, and ends the sessions of the copy. Returns its name.
async fn disable(database: &Database<'_>, server: &Session) -> Result<Option<String>> {
    let Some(name) = find(database, server).await? else { return Ok(None) };
    // The monitor wakes the launcher by enabling a subscription, under this lock.
    let held = fence::hold(database.node()).await;
    if server.is_remote() {
        // Its creation may have been interrupted.
        allow_connections(database, server, &name).await?;
        let (session, subscription) =
            (sql::connect(database.node(), &name).await?, database.view.subscription());
        if subscriptions::find(&session, subscription).await?.is_some() {
            database.execute(&session, &statements::set_subscription(subscription, false)).await?;
        }
    } else {
        server
            .execute(catalog_writes::DISABLE_SUBSCRIPTION, &[&name, &database.view.subscription()])
            .await
            .with_context(|| database.context())?;
    }
    drop(held);
    subscriptions::fold(&sql::connect(database.node(), &name).await?, database.view.subscription()).await?;
    database.disconnect(server, &name, &["%"]).await.map(|()| Some(name))
}

/// Gives the copy its temporary name.
async fn set_aside(database: &Database<'_>, server: &Session) -> Result<()> {
    match disable(database, server).await?.filter(|name| name != temporary_name(database)) {
        Some(name) => database.execute(server, &rename(&name, temporary_name(database))).await,
        None => Ok(()),
    }
}

fn rename(from: &str, to: &str) -> String {
    format!("ALTER DATABASE {} RENAME TO {}", ident(from), ident(to))
}

/// The label with the epoch in which the copy was created. The databases of the start have none.
fn epoch_key(database: &Database<'_>) -> String {
    format!("epoch {}", temporary_name(database))
}

/// The label that says whether a copy with maintenance was dropped.
fn maintenance_key(database: &Database<'_>) -> String {
    format!("maintenance {}", temporary_name(database))
}

/// Saves the copy if it may have data of its own. One that cannot be saved stays, and admits only superusers.
async fn release(database: &Database<'_>, server: &Session) -> Result<Evidence> {
    let (Database { cx, view, request, .. }, name) = (database, temporary_name(database));
    let created = labels::get(server, &epoch_key(database)).await?.unwrap_or(0);
    let is_copy =
        request.epoch == Some(created) && !gap::is_open(view.node(), name, view.subscription()).await?;
    if !is_copy {
        // A limit of 0 would also keep out the login of a remote node.
        let limit = if server.is_remote() { i32::MAX } else { 0 };
        database.execute(server, &format!("ALTER DATABASE {} CONNECTION LIMIT {limit}", ident(name))).await?;
    }
    let (saver, data) = (Saver::new(&cx.config, &cx.operation), Data::Database(database.name()));
    saver
        .pass((view.node(), name), data, is_copy.then_some(Evidence::Replicated))
        .await
        .map(|(evidence, _)| evidence)
        .map_err(|error| {
            error
                .with_detail(format!("It is kept as database \"{name}\" on node {}.", view.node().name))
                .with_hint(
                    "Remove the cause, or save that database with pg_dump and then drop it there, after \
                    SET default_transaction_read_only = off.",
                )
        })
}

pub(super) async fn remove(database: &Database<'_>, server: &Session) -> Result<()> {
    let (Database { cx, view, .. }, name) = (database, temporary_name(database));
    if let Some(copy) = find(database, server).await? {
        record::forget_database(&cx.config.state_dir, &cx.operation, &copy)?;
    }
    set_aside(database, server).await?;
    // The slot is the only record of local writes.
    if unmonitored_writes(view, database.slots).await.is_ok_and(|rows| rows.is_empty()) {
        labels::put(server, &slotless_key(database.slots), &true).await?;
    } else {
        labels::put(server, &epoch_key(database), &u64::MAX).await?;
    }
    database.drop_slots(server).await?;
    let exists = "SELECT FROM pg_database WHERE datname::text = $1 AND datconnlimit <> -2";
    let evidence = if server.execute(exists, &[&name]).await.with_context(|| database.context())? > 0 {
        allow_connections(database, server, name).await?;
        database.execute(server, &format!("ALTER DATABASE {} IS_TEMPLATE false", ident(name))).await?;
        subscriptions::drop_without_slot(&sql::connect(view.node(), name).await?, view.subscription())
            .await?;
        let old = required(&required(&view.cluster.old_leader, "old_leader")?.node, "node")?;
        // No task migrates a database that is not replicated.
        migrate::run(view.node(), name, &view.cluster.tag, old.major).await?;
        if maintenance::exists(view.node(), name, &view.cluster.tag).await? {
            labels::put(server, &maintenance_key(database), &true).await?;
        }
        Box::pin(release(database, server)).await?
    } else {
        // An interrupted drop leaves an invalid database.
        Evidence::Scratch
    };
    let force = if server.version().has(Feature::ForcedDrop) {
        "WITH (FORCE)"
    } else {
        database.disconnect(server, name, &["%"]).await?;
        ""
    };
    database
        .execute(server, &format!("{} {} {force}", Statement::DropDatabase.sql(evidence), ident(name)))
        .await
}
