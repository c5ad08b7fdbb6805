//! WarmUp: in the last moment before the pause, advances the target's slots and runs the statements of the
//! pause once without effect. The first run of a statement in a session takes much longer than the next: the
//! server reads catalogs, plans, and compiles the functions of triggers.

use std::time::Duration;

use futures::future::try_join_all;
use pgleap_host::fence;
use pgleap_system::error::{Result, WithContext};

use super::prepare::{Source, Target};
use super::sessions::{check_none_prepared, flushed, make_durable};
use super::{local_writes, own_subscriptions, quorum, running_transactions, slots, standbys, workers};

/// Longest time for a statement on the target.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn source(source: &Source) -> Result<()> {
    // Nothing may be written after the mark.
    if source.fenced.is_some() {
        return Ok(());
    }
    let (view, sessions) = (&source.view, &source.sessions);
    let session = sessions.any()?;
    sessions.keep_plans().await?;
    let marks = sessions.0.iter().zip(&source.marks);
    let marks = marks.map(|(database, mark)| database.session.execute(mark, &[&0_i64, &"no side"]));
    try_join_all(marks).await.with_context(|| "could not prepare statements")?;
    let reads = sessions
        .0
        .iter()
        .zip(&source.schemas)
        .map(|(database, schema)| async { unless_dropped(schema.read(view, database).await.map(drop)) });
    try_join_all(reads).await?;
    let _held = fence::hold(view.node()).await;
    fence::warm_up(session).await?;
    check_none_prepared(view, session).await?;
    super::handover::warm_up(sessions).await?;
    slots::find_all(view, sessions).await?;
    running_transactions::note(view.node(), session).await?;
    make_durable(session, "position").await.map(drop)
}

pub(super) async fn target(target: &Target) -> Result<()> {
    let (view, sessions) = (&target.view, &target.sessions);
    let session = sessions.any()?;
    running_transactions::note_before(view.node(), session).await?;
    standbys::wait(view, sessions, flushed(session).await?).await?;
    if target.needs_quorum {
        quorum::probe(view, session).await?;
    }
    sessions.limit(STATEMENT_TIMEOUT).await?;
    let held = fence::hold(view.node()).await;
    // First: a session that has read a slot has forgotten its catalogs and plans (`InvalidateSystemCaches`).
    slots::advance(view, sessions, &held).await?;
    sessions.keep_plans().await?;
    own_subscriptions::warm_up(session).await?;
    workers::warm_up(session).await?;
    let databases = sessions.0.iter().zip(&target.marks).zip(&target.writers).zip(&target.left_ddl);
    let each = databases.map(|(((database, mark), writer), left_ddl)| async move {
        database
            .session
            .query(mark, &[&view.other_row()])
            .await
            .with_context(|| "could not prepare statements")?;
        unless_dropped(writer.warm_up(database).await)?;
        left_ddl.first(database, false).await?;
        local_writes::warm_up(view, database).await
    });
    try_join_all(each).await?;
    super::globals::before_mark(target).await?;
    target.globals.has_placeholder().await?;
    fence::warm_up(session).await
}

/// Clients can still run DDL.
fn unless_dropped(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_concurrent_ddl() { Ok(()) } else { Err(error) })
}
