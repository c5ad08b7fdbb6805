//! Stops this cluster's own subscriptions (one in each database), resumes them where they stopped, or starts
//! them at a position. A cluster that accepts writes does not replicate from the other. Its subscriptions
//! then name no slot, so that they cannot be enabled by accident.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::try_join_all;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::catalog_writes;
use pgleap_postgres::ddl;
use pgleap_postgres::sql::{Session, literal};
use pgleap_postgres::subscriptions::{self, Launcher, Subscription};
use pgleap_proto::Lsn;
use pgleap_proto::traffic::SlotAt;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use tokio::time::Instant;

use super::sessions::{Database, Sessions};
use super::workers::{self, STOP_TIMEOUT, Workers};
use crate::replication::view::View;

/// Returns the subscription of a database. Fails if it is missing or belongs to another publication.
pub(super) async fn find(view: &View, database: &Database) -> Result<Subscription> {
    let name = view.subscription();
    let found = subscriptions::find(&database.session, name).await?;
    let slot = view.upstream_slot(&database.facts);
    match found {
        Some(found) if found.publications == name && (found.slot.is_empty() || found.slot == slot) => {
            Ok(found)
        }
        Some(found) => Err(StepError::new(
            Code::MarkerInvalid,
            format!(
                "subscription \"{name}\" in database \"{}\" of node {} is not the one that pgleap created",
                database.facts.database,
                view.node().name,
            ),
        )
        .with_detail(format!(
            "Its publications are {}, and its slot is \"{}\"; the expected slot is \"{slot}\".",
            found.publications, found.slot
        ))),
        None => Err(StepError::new(
            Code::MarkerInvalid,
            format!(
                "subscription \"{name}\" does not exist in database \"{}\" of node {}",
                database.facts.database,
                view.node().name
            ),
        )
        .with_hint("Repeat the phase \"route\", or cancel the operation.")),
    }
}

/// Returns the subscriptions of all databases, in the order of the databases.
pub(super) async fn find_all(view: &View, sessions: &Sessions) -> Result<Vec<Subscription>> {
    try_join_all(sessions.0.iter().map(|database| find(view, database))).await
}

/// Disables the subscriptions of all databases durably (on a local node from PostgreSQL 13 on, in one transaction),
/// and removes the names of their slots. Does nothing if they are stopped already. Their
/// [workers](super::workers) stay until something wakes them.
pub(super) async fn disable(view: &View, sessions: &Sessions) -> Result<()> {
    let (name, session) = (view.subscription(), sessions.any()?);
    if session.is_remote() || session.uses_pglogical() || !session.version().has(Feature::NullableSlotName) {
        return try_join_all(
            sessions.0.iter().map(|database| subscriptions::detach(&database.session, name)),
        )
        .await
        .map(drop);
    }
    let disabled = session.fetch(catalog_writes::DETACH_SUBSCRIPTIONS, &[&name]).await;
    disabled
        .map(drop)
        .with_context(|| format!("could not disable subscription \"{name}\" on node {}", view.node().name))
}

/// As [`disable`], then waits until all workers have exited, and restores the muted triggers.
pub(super) async fn stop(view: &View, sessions: &Sessions) -> Result<()> {
    sessions.limit_any(STOP_TIMEOUT).await?;
    disable(view, sessions).await?;
    workers::end(view, sessions.any()?, Workers::All, Wait::quick(STOP_TIMEOUT)).await?;
    mute_triggers(view, &Vec::from_iter(&sessions.0), false).await
}

/// See [`pgleap_common::statements::ddl::mute_triggers`].
pub(super) async fn mute_triggers(view: &View, databases: &[&Database], is_muted: bool) -> Result<()> {
    let each =
        databases.iter().map(|database| ddl::mute_triggers(&database.session, &view.cluster.tag, is_muted));
    try_join_all(each).await.map(drop)
}

/// Runs the statement of [`disable`] for no subscription.
pub(super) async fn warm_up(session: &Session) -> Result<()> {
    if session.is_remote() || session.uses_pglogical() {
        return Ok(());
    }
    session
        .fetch(catalog_writes::DETACH_SUBSCRIPTIONS, &[&""])
        .await
        .map(drop)
        .with_context(|| "could not prepare statements")
}

/// Resumes the stopped subscriptions exactly where they stopped, without changing their origins. Returns
/// their databases.
pub(super) async fn resume<'s>(view: &View, sessions: &'s Sessions) -> Result<Vec<&'s Database>> {
    let all = find_all(view, sessions).await?;
    let stopped = sessions.0.iter().zip(&all).filter(|(_, found)| !found.enabled);
    let (stopped, found): (Vec<&Database>, Vec<&Subscription>) = stopped.unzip();
    if let Some(at) = found.iter().position(|found| !found.origin.is_valid()) {
        return Err(StepError::new(
            Code::MarkerInvalid,
            format!(
                "subscription \"{}\" in database \"{}\" of node {} has no position to resume from",
                view.subscription(),
                stopped.get(at).map_or("", |database| database.facts.database.as_str()),
                view.node().name
            ),
        ));
    }
    // Otherwise one of them might exit just after it was found running.
    workers::end(view, sessions.any()?, Workers::All, Wait::quick(STOP_TIMEOUT)).await?;
    try_join_all(stopped.iter().map(|database| name_slot(view, database))).await?;
    enable(view, &stopped).await?;
    Ok(stopped)
}

/// Starts the subscriptions at these positions, or further on if an origin is past its position. An origin
/// never goes back, since everything before it was applied. Leaves enabled subscriptions alone.
pub(super) async fn start_at(view: &View, sessions: &Sessions, positions: &[SlotAt]) -> Result<()> {
    let set = sessions.0.iter().map(|database| async move {
        let at = positions.iter().find(|at| at.database == database.facts.database);
        let stopped = set_to(view, database, Lsn(at.map_or(0, |at| at.lsn))).await?;
        Ok::<_, StepError>(stopped.then_some(database))
    });
    let stopped: Vec<&Database> = try_join_all(set).await?.into_iter().flatten().collect();
    enable(view, &stopped).await
}

/// Sets the position of a stopped subscription. Returns `false` if the subscription is enabled.
async fn set_to(view: &View, database: &Database, position: Lsn) -> Result<bool> {
    let found = find(view, database).await?;
    if found.enabled {
        return Ok(false);
    }
    if !position.is_valid() {
        return Err(StepError::new(
            Code::Internal,
            format!("the decision has no position for database \"{}\"", database.facts.database),
        )
        .with_detail("This is a bug in pgleap."));
    }
    let context = || {
        format!(
            "could not set the replication origin of subscription \"{}\" in database \"{}\"",
            view.subscription(),
            database.facts.database
        )
    };
    // The event trigger adds each new table to the subscription, unless the table's transaction is too old to
    // see the subscription. No such transaction is left on a fenced node.
    let publisher = required(&view.other().node, "node")?;
    subscriptions::follow(
        view.node(),
        (&publisher.address, publisher.port),
        &database.session,
        view.subscription(),
    )
    .await?;
    // A fold may have exchanged the origin.
    let found = find(view, database).await?;
    name_slot(view, database).await?;
    if found.origin < position {
        // The server logs the advance, but this transaction writes nothing else. The message makes its commit
        // flush the log record.
        let statements = format!(
            "BEGIN; SELECT pg_replication_origin_advance({}, {}::pg_lsn); \
             SELECT pg_logical_emit_message(true, 'pgleap', 'origin'); COMMIT",
            found.origin_name(&database.session),
            literal(&position.to_string())
        );
        if let Err(error) = database.session.batch_execute(&statements).await {
            let _ = database.session.batch_execute("ROLLBACK").await;
            return Err(error).with_context(context);
        }
    }
    // Reads the position back: a subscription that starts at a wrong position would lose transactions or
    // apply them twice.
    let origin = find(view, database).await?.origin;
    if origin < position || origin != position && origin != found.origin {
        return Err(StepError::unspecified(context())
            .with_detail(format!("The origin is at {origin} instead of {position}.")));
    }
    Ok(true)
}

async fn name_slot(view: &View, database: &Database) -> Result<()> {
    let name = view.subscription();
    subscriptions::fold(&database.session, name).await?;
    let slot = view.upstream_slot(&database.facts);
    let sql = subscriptions::set_slot(&database.session, name, Some(slot));
    let named = database.session.batch_execute(&sql).await;
    named.with_context(|| {
        format!(
            "could not set the slot of subscription \"{name}\" in database \"{}\"",
            database.facts.database
        )
    })
}

/// Up to PostgreSQL 15, the launcher starts all workers that it finds missing, and then rests for
/// wal_retrieve_retry_interval (5 s; launcher.c, `ApplyLauncherMain`). So one transaction has to enable all
/// of them. `ALTER SUBSCRIPTION` reaches only its own database; it sets this column of the shared catalog,
/// and wakes the launcher.
async fn enable_in_one_transaction(view: &View, databases: &[&Database]) -> Result<()> {
    let Some(first) = databases.first() else { return Ok(()) };
    let name = view.subscription();
    let names: Vec<&str> = databases.iter().map(|database| database.facts.database.as_str()).collect();
    // One message is one transaction.
    let statements = catalog_writes::enable_subscriptions(name, &names);
    let enabled = first.session.batch_execute(&statements).await;
    enabled.with_context(|| format!("could not enable subscription \"{name}\" on node {}", view.node().name))
}

/// Enables the subscriptions of these databases as close together as possible.
async fn enable(view: &View, databases: &[&Database]) -> Result<()> {
    mute_triggers(view, databases, true).await?;
    let confine =
        databases.iter().map(|database| ddl::maintain_worker(&database.session, &view.cluster.tag, false));
    try_join_all(confine).await?;
    let node = view.node();
    if !node.is_remote() && !node.pglogical && !PgVersion(node.major).has(Feature::PerSubscriptionRetry) {
        return enable_in_one_transaction(view, databases).await;
    }
    let all = async |sql: &str| {
        let each = databases.iter().map(|database| async move {
            let done = database.session.batch_execute(sql).await;
            done.with_context(|| {
                format!(
                    "could not enable subscription \"{}\" in database \"{}\"",
                    view.subscription(),
                    database.facts.database
                )
            })
        });
        try_join_all(each).await.map(drop)
    };
    let Some(first) = databases.first() else { return Ok(()) };
    let prepared =
        all(&format!("BEGIN; {}", subscriptions::set_enabled(&first.session, view.subscription(), true)))
            .await;
    if prepared.is_err() {
        // Leaves the sessions usable: the caller may need them again.
        let _ = all("ROLLBACK").await;
        return prepared;
    }
    all("COMMIT").await
}

/// A worker that cannot connect or has no slot exits immediately. One that lives this long is connected.
const MIN_WORKER_UPTIME: Duration = Duration::from_millis(500);

/// Waits until every subscription has a worker that has received something from the publisher, or that keeps
/// running. If the publisher is idle, a worker may receive nothing for half a minute.
pub(super) async fn wait_running(view: &View, sessions: &Sessions, limit: Wait) -> Result<()> {
    let (mut first_observed, mut launcher) = (HashMap::<i32, Instant>::new(), Launcher::woken());
    loop {
        let all = find_all(view, sessions).await?;
        let missing = |found: &Subscription| found.enabled && found.worker.is_none();
        if let Some(database) = all.iter().position(missing).and_then(|at| sessions.0.get(at)) {
            launcher.remind(&database.session, view.subscription()).await?;
        }
        for worker in all.iter().filter_map(|found| found.worker) {
            first_observed.entry(worker).or_insert_with(Instant::now);
        }
        let steady =
            |pid: i32| first_observed.get(&pid).is_some_and(|since| since.elapsed() >= MIN_WORKER_UPTIME);
        let silent = |found: &Subscription| {
            !found.enabled || !found.worker.is_some_and(|pid| found.received.is_valid() || steady(pid))
        };
        let Some(at) = all.iter().position(silent) else { return Ok(()) };
        if !limit.again().await {
            let database = sessions.0.get(at).map_or("", |database| database.facts.database.as_str());
            let (code, problem) = match all.get(at) {
                Some(found) if !found.enabled => {
                    (Code::AttemptSubscriptionDisabled, "was disabled concurrently")
                }
                Some(found) if found.worker.is_none() => (Code::TargetNotStreaming, "has no apply worker"),
                _ => (Code::TargetNotStreaming, "has received nothing from the publisher"),
            };
            return Err(StepError::timeout(
                code,
                format!(
                    "subscription \"{}\" in database \"{database}\" of node {} {problem}",
                    view.subscription(),
                    view.node().name,
                ),
            )
            .with_detail(format!("The agent waited {} ms.", limit.elapsed().as_millis()))
            .with_hint("Check the server log of that node."));
        }
    }
}
