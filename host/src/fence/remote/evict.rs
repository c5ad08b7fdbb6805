//! Terminates the sessions that are older than a change of the fence, and proves that they are gone.
//!
//! A new backend locks its database before it checks `CONNECT` and reads its settings, and keeps the lock until
//! `pg_stat_activity` shows it (postinit.c, `InitPostgres`). So each older session is in `pg_locks`, or in a later reading
//! of `pg_stat_activity`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join;
use pgleap_common::units::count;
use pgleap_postgres::sql::{Session, TERMINATE};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use crate::fence::{Activity, activity, children};
use crate::pg::hba::AllowedClients;

const LOGGING_IN: &str = "SELECT ARRAY(SELECT pid FROM pg_locks WHERE locktype = 'object' \
    AND classid = 'pg_database'::regclass AND mode = 'RowExclusiveLock' AND pid IS NOT NULL)";

type Processes = BTreeMap<i32, Activity>;

/// Prepares the statements, which then run in the order in which they are sent.
pub(super) async fn ready(session: &Session) -> Result<()> {
    session.ready(LOGGING_IN).await.with_context(|| "could not prepare to terminate client sessions")?;
    children::ready(session).await
}

/// Terminates those that may not stay behind the fence, and returns their number.
pub(super) async fn clients(session: &Session, kept: &AllowedClients, limit: Duration) -> Result<u32> {
    terminate(session, limit, |row, all| !row.may_stay(kept, all)).await
}

/// Terminates the ordinary sessions of other roles.
pub(super) async fn readers(session: &Session, limit: Duration) -> Result<u32> {
    terminate(session, limit, |row, _| row.kind == "client backend" && !row.local).await
}

async fn terminate(
    session: &Session,
    limit: Duration,
    must_go: impl Fn(&Activity, &Processes) -> bool,
) -> Result<u32> {
    ready(session).await?;
    let context = || "could not terminate client sessions";
    let (wait, mut older, mut terminated) = (Wait::quick(limit), None, BTreeSet::new());
    loop {
        let locks = async { session.fetch_one(LOGGING_IN, &[]).await.with_context(context) };
        let (locks, known) = try_join(locks, activity(session)).await?;
        let logging_in: Vec<i32> = locks.get(0);
        let left = older.get_or_insert_with(|| BTreeSet::from_iter(known.keys().chain(&logging_in).copied()));
        left.retain(|pid| {
            known.get(pid).map_or_else(|| logging_in.contains(pid), |row| must_go(row, &known))
        });
        let Some(first) = left.first() else {
            return Ok(u32::try_from(terminated.len()).unwrap_or(u32::MAX));
        };
        // A login may be the provider's or pgleap's own, so it is only waited for.
        let due = Vec::from_iter(
            left.iter().copied().filter(|pid| known.contains_key(pid) && terminated.insert(*pid)),
        );
        if !due.is_empty() {
            session.fetch(TERMINATE, &[&due]).await.with_context(context)?;
        }
        if !wait.again().await {
            let processes = count(left.len(), "client process", "client processes");
            let message = format!("could not terminate {processes} within {} ms", limit.as_millis());
            let first =
                known.get(first).map_or(format!("process {first}, which is logging in"), Activity::describe);
            return Err(StepError::new(Code::SessionsNotTerminated, message)
                .with_detail(format!("The first is {first}.")));
        }
    }
}
