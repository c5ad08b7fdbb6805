//! Waits until the consumers of logical slots have read the source's changes.

use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use pgleap_postgres::neighbors;
use pgleap_postgres::sql::{Session, TERMINATE};
use pgleap_proto::Lsn;
use pgleap_proto::handover::DEBEZIUM_HINT;
use pgleap_proto::traffic::Consumer;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::super::sessions::make_durable;
use super::primary::Primary;

/// New WAL makes a WAL sender send a keepalive, which most consumers answer with their position. Debezium confirms only
/// what it has received, so the nudges are messages in its database.
const NUDGE_INTERVAL: Duration = Duration::from_millis(20);
/// A consumer that writes during this many waits in a row would do so during every wait.
const MAX_ROUNDS: usize = 4;
/// A long backlog mostly has a change near its start, and need not be decoded completely.
const FIRST_LOOK_BYTES: u64 = 16 << 20;

/// The number of transactions that have committed since a snapshot.
const COMMITS: &str = "SELECT count(*) FROM (SELECT txid_snapshot_xip($1::text::txid_snapshot) UNION ALL SELECT \
      generate_series(txid_snapshot_xmax($1::text::txid_snapshot), txid_snapshot_xmax(txid_current_snapshot()) - 1) \
    ) AS later(xid) WHERE txid_status(xid) = 'committed'";

/// One wait for everything that was committed at its start.
pub(super) struct Round {
    /// The slots that still have changes, and why.
    pub behind: Vec<(String, StepError)>,
    snapshot: String,
    own_commits: usize,
}

impl Round {
    pub async fn run(source: &Primary<'_>, consumers: &[Consumer], limit: &Wait) -> Result<Round> {
        let session = source.session()?;
        let snapshot = session.fetch_one("SELECT txid_current_snapshot()::text", &[]).await;
        let snapshot = snapshot.with_context(|| "could not take a snapshot")?.get(0);
        let goal = make_durable(session, "drain").await?;
        let mut round = Round { behind: Vec::new(), snapshot, own_commits: 1 };
        let (others, streaming): (Vec<_>, Vec<_>) = consumers.iter().partition(|one| one.pid == 0);
        let others = others.into_iter().map(|one| async move {
            Some((one.slot.clone(), wait_until_empty(source, one, goal, limit).await.err()?))
        });
        let (confirmed, others) =
            join(round.wait_for_confirmation(source, &streaming, goal, limit), join_all(others)).await;
        round.behind.extend(others.into_iter().flatten());
        confirmed.map(|()| round)
    }

    async fn wait_for_confirmation(
        &mut self,
        source: &Primary<'_>,
        consumers: &[&Consumer],
        goal: Lsn,
        limit: &Wait,
    ) -> Result<()> {
        loop {
            let mut behind = neighbors::consumers(source.session()?).await?;
            behind
                .retain(|now| now.confirmed_lsn < goal.0 && consumers.iter().any(|one| one.slot == now.slot));
            if limit.is_over() || behind.iter().all(|consumer| consumer.pid == 0) {
                self.behind.extend(behind.iter().map(|one| (one.slot.clone(), is_behind(source, one))));
                return Ok(());
            }
            let mut nudges = Vec::new();
            for database in &source.sessions.0 {
                if behind.iter().any(|one| one.database == database.facts.database) {
                    nudges.push(make_durable(&database.session, "drain"));
                }
            }
            self.own_commits += try_join_all(nudges).await?.len();
            tokio::time::sleep(NUDGE_INTERVAL).await;
        }
    }

    /// Whether anything else has committed since the start. Unlike decoding, this does not read the recent WAL again.
    async fn is_outdated(&self, session: &Session) -> Result<bool> {
        let commits = session.fetch_one(COMMITS, &[&self.snapshot]).await;
        let commits: i64 = commits.with_context(|| "could not count the latest transactions")?.get(0);
        Ok(usize::try_from(commits) != Ok(self.own_commits))
    }
}

/// For a slot without a WAL sender. It waits only if a session polls the slot.
async fn wait_until_empty(source: &Primary<'_>, consumer: &Consumer, goal: Lsn, limit: &Wait) -> Result<()> {
    let (mut probed, mut failure) = (None, None);
    loop {
        let slot = pgleap_postgres::slots::find(source.session()?, &consumer.slot).await?;
        let confirmed = slot.map_or(Lsn::INVALID, |slot| slot.confirmed);
        if confirmed >= goal {
            return Ok(());
        }
        if probed.replace(confirmed) != Some(confirmed) {
            match is_empty(source, consumer, confirmed, goal).await {
                Ok(true) => return Ok(()),
                result => failure = result.err().map(|error| error.with_hint("Let its consumer catch up.")),
            }
        }
        if consumer.sessions.is_empty() || limit.is_over() {
            return Err(failure.unwrap_or_else(|| is_behind(source, consumer)));
        }
        tokio::time::sleep(NUDGE_INTERVAL).await;
    }
}

/// Keeps the first probe that finds nothing, so that the pause decodes only the WAL since the preparation.
async fn is_empty(source: &Primary<'_>, consumer: &Consumer, confirmed: Lsn, goal: Lsn) -> Result<bool> {
    let kept = source.sessions.probes().await.remove(&consumer.slot);
    let (has_unread, probe) = match kept {
        Some(probe) => (probe.has_unread(goal).await?, probe),
        None => {
            let (probe, near) = (source.probe(consumer).await?, Lsn(confirmed.0 + FIRST_LOOK_BYTES));
            if near < goal && probe.has_unread(near).await? || probe.has_unread(goal).await? {
                return Ok(false);
            }
            probe.skip_to(goal).await?;
            (false, probe)
        }
    };
    source.sessions.probes().await.insert(consumer.slot.clone(), probe);
    Ok(!has_unread)
}

fn is_behind(source: &Primary<'_>, consumer: &Consumer) -> StepError {
    let late = format!("did not confirm the latest changes within {} ms", source.options.limit_ms);
    let (problem, hint) = if consumer.pid == 0 && consumer.sessions.is_empty() {
        ("is not connected, and has unread changes", "Start it, or drop the slot.")
    } else if consumer.is_debezium {
        (late.as_str(), DEBEZIUM_HINT)
    } else {
        (late.as_str(), "Let it catch up, and make it confirm its position every second.")
    };
    let message = format!("the consumer of replication slot \"{}\" {problem}", consumer.slot);
    StepError::timeout(Code::HandoverFailed, message).with_hint(hint)
}

/// On the fenced source: waits for the consumers, and terminates their other sessions. These can write until then, so
/// the consumers have read everything only if nothing has committed since the last round started.
pub(super) async fn completely(source: &Primary<'_>, consumers: &[Consumer]) -> Result<()> {
    let (session, limit) = (source.session()?, source.limit());
    let spared = Vec::from_iter(consumers.iter().flat_map(|one| one.sessions.clone()));
    let polling =
        Vec::from_iter(consumers.iter().filter(|one| one.pid == 0).flat_map(|one| one.sessions.clone()));
    for _ in 0..MAX_ROUNDS {
        let mut round = Round::run(source, consumers, &limit).await?;
        if let Some((_, error)) = round.behind.pop() {
            return Err(error);
        }
        if spared.is_empty() {
            return Ok(());
        }
        // The SQL functions confirm changes before their caller has received or stored them.
        wait_for_end(session, &polling, "xact_start", &limit).await?;
        if round.is_outdated(session).await? {
            continue;
        }
        session.fetch(TERMINATE, &[&spared]).await.with_context(|| "could not terminate their sessions")?;
        wait_for_end(session, &spared, "backend_start", &limit).await?;
        if round.is_outdated(session).await? {
            return Err(StepError::timeout(
                Code::HandoverFailed,
                "a transaction committed after their last confirmation",
            ));
        }
        return Ok(());
    }
    let slots =
        Vec::from_iter(consumers.iter().filter(|one| !one.sessions.is_empty()).map(|one| one.slot.as_str()));
    Err(StepError::new(Code::HandoverFailed, "a consumer writes more often than it confirms changes")
        .with_detail(format!("The consumers of these slots have other sessions: {}.", slots.join(", ")))
        .with_hint(
            "Stop its writes. For Debezium, raise heartbeat.interval.ms or remove heartbeat.action.query.",
        ))
}

/// Waits until these processes, or their current transactions, have ended. `start` is a column of `pg_stat_activity`.
async fn wait_for_end(session: &Session, pids: &[i32], start: &str, limit: &Wait) -> Result<()> {
    let sql = format!(
        "SELECT pid, now() FROM pg_stat_get_activity(NULL) WHERE pid = ANY ($1) AND {start} <= coalesce($2, now())"
    );
    let mut since: Option<std::time::SystemTime> = None;
    loop {
        let rows =
            session.fetch(&sql, &[&pids, &since]).await.with_context(|| "could not read pg_stat_activity")?;
        let Some(row) = rows.first() else { return Ok(()) };
        since = since.or(row.get(1));
        if !limit.again().await {
            let message = format!("process {} of a consumer is still in a transaction", row.get::<_, i32>(0));
            return Err(StepError::timeout(Code::HandoverFailed, message));
        }
    }
}
