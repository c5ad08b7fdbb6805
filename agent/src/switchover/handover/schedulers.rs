//! pg_cron and the worker of pg_partman: they launch jobs only on the cluster that accepts writes.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::fence::{self, schedulers};
use pgleap_postgres::labels;
use pgleap_postgres::sql::{Session, literal};
use pgleap_proto::traffic::Handover;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::primary::Primary;
use super::{Notes, Participant};
use crate::replication::link::Link;

const CRON: &str = "cron.launch_active_jobs";
/// pg_cron starts the jobs of a minute within this time, and notices within it that it is enabled.
const LAUNCH_TIME: Duration = Duration::from_secs(2);
/// Time that is left for the rest of an attempt's preparation.
const PREPARATION_TIME: Duration = Duration::from_secs(10);
/// A longer `hold` would leave too little of each minute.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
const MINUTE: Duration = Duration::from_secs(60);

/// The settings that start a scheduler, each with the value that stops it.
const SETTINGS: [(&str, &str); 2] = [(CRON, "off"), ("pg_partman_bgw.dbname", "")];
/// The record from which standbys take these settings, so that they are right after a failover.
const FOR_STANDBYS: &str = "schedulers";

type Settings = HashMap<String, String>;

pub(super) struct Schedulers;

#[async_trait]
impl Participant for Schedulers {
    fn name(&self) -> (&'static str, Option<&'static str>) {
        ("scheduled jobs", None)
    }

    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes> {
        // That needs ALTER SYSTEM, so the preparation refuses an enabled scheduler instead.
        if source.view.cluster.has_remote() {
            return Ok(Notes::new());
        }
        handover.schedulers = current(source.session()?).await?;
        handover.schedulers.retain(|name, value| !SETTINGS.contains(&(name, value.trim())));
        handover.has_timed_jobs = handover.schedulers.contains_key(CRON) && has_timed_jobs(source).await?;
        if handover.has_timed_jobs {
            tokio::time::sleep(until_no_job_is_due(source, PREPARATION_TIME).await?).await;
        }
        if !handover.schedulers.is_empty() {
            wait_for_jobs(source).await?;
        }
        Ok(Notes::new())
    }

    async fn prepare_target(&self, target: &Primary<'_>, _: &Link, handover: &mut Handover) -> Result<Notes> {
        let (known, node) = (current(target.session()?).await?, &target.view.node().name);
        let note = |name: &String| match known.contains_key(name) {
            true => Ok(format!("scheduled jobs move to node {node} ({name})")),
            false => Err(StepError::new(
                Code::SourceSchedulerEnabled,
                format!("node {node} has no setting {name}"),
            )
            .with_hint("Preload its library there, or stop the scheduler on the current primary.")),
        };
        handover.schedulers.keys().map(note).collect()
    }

    async fn stop(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        if handover.schedulers.is_empty() {
            return Ok(());
        }
        if handover.has_timed_jobs && !until_no_job_is_due(source, Duration::ZERO).await?.is_zero() {
            return Err(StepError::timeout(
                Code::SourceSchedulerEnabled,
                "a job of pg_cron could be due in the pause",
            ));
        }
        let off = SETTINGS.into_iter().filter(|(name, _)| handover.schedulers.contains_key(*name));
        let (session, limit) = (source.session()?, source.limit());
        set(session, &off.map(|(name, off)| (name.to_owned(), off.to_owned())).collect()).await?;
        while let Some(scheduler) = schedulers::running(session).await? {
            if !limit.again().await {
                let message = format!(
                    "node {} cannot become the subscriber because {scheduler}",
                    source.view.node().name
                );
                return Err(StepError::new(Code::SourceSchedulerEnabled, message));
            }
        }
        wait_for_jobs(source).await
    }

    async fn activate(&self, session: &Session, handover: &Handover) -> Result<()> {
        if handover.schedulers.is_empty() { Ok(()) } else { set(session, &handover.schedulers).await }
    }
}

/// Whether pg_cron has a job with a time of day. One with an interval of seconds just continues after the pause.
async fn has_timed_jobs(source: &Primary<'_>) -> Result<bool> {
    let context = || "could not read the jobs of pg_cron";
    let home = "SELECT datname::text FROM pg_database WHERE datname = current_setting('cron.database_name')";
    let Some(home) = source.session()?.query(home, &[]).await.with_context(context)?.pop() else {
        return Ok(false);
    };
    let session = source.connect(home.get(0)).await?;
    let exists = async |sql| session.execute(sql, &[]).await.with_context(context).map(|rows| rows > 0);
    Ok(exists("SELECT FROM pg_extension WHERE extname = 'pg_cron'").await?
        && exists("SELECT FROM cron.job WHERE active AND schedule !~* 'second' LIMIT 1").await?)
}

/// How long to wait so that a pause that begins after `lead` ends within the minute. pg_cron never runs a job that was
/// due while it was disabled.
async fn until_no_job_is_due(source: &Primary<'_>, lead: Duration) -> Result<Duration> {
    let row = source.session()?.fetch_one("SELECT date_part('second', clock_timestamp())", &[]).await;
    let second = Duration::from_secs_f64(row.with_context(|| "could not read the server's clock")?.get(0));
    // A participant's limit is a third of `hold`.
    let pause = Duration::from_millis(source.options.limit_ms.saturating_mul(3)).min(LONGEST_PAUSE);
    Ok(wait_at(second, lead + pause))
}

fn wait_at(second: Duration, needed: Duration) -> Duration {
    if second + needed + LAUNCH_TIME > MINUTE {
        (MINUTE + LAUNCH_TIME).saturating_sub(second)
    } else {
        LAUNCH_TIME.saturating_sub(second)
    }
}

/// The settings of the schedulers that the server has loaded.
async fn current(session: &Session) -> Result<Settings> {
    let sql = "SELECT name, coalesce(setting, '') FROM pg_settings WHERE name = ANY ($1)";
    let rows = session.fetch(sql, &[&SETTINGS.map(|(name, _)| name).as_slice()]).await;
    let rows = rows.with_context(|| "could not read the settings of the schedulers")?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

async fn set(session: &Session, settings: &Settings) -> Result<()> {
    labels::put(session, FOR_STANDBYS, settings).await?;
    alter_system(session, settings).await
}

async fn alter_system(session: &Session, settings: &Settings) -> Result<()> {
    for (name, value) in SETTINGS.into_iter().filter_map(|(name, _)| settings.get_key_value(name)) {
        for sql in [&format!("ALTER SYSTEM SET {name} = {}", literal(value)), "SELECT pg_reload_conf()"] {
            session.batch_execute(sql).await.with_context(|| format!("could not set {name}"))?;
        }
    }
    Ok(())
}

/// Gives a standby the settings that the latest switchover gave its primary.
pub(super) async fn follow_primary(session: &Session) -> Result<()> {
    let Some(mut wanted) = labels::get::<Settings>(session, FOR_STANDBYS).await? else { return Ok(()) };
    let own = current(session).await?;
    wanted.retain(|name, value| own.get(name).is_some_and(|own| own != value));
    alter_system(session, &wanted).await
}

async fn wait_for_jobs(source: &Primary<'_>) -> Result<()> {
    let limit = source.limit();
    loop {
        let all = fence::activity(source.session()?).await?;
        let Some(job) = all.values().find(|row| schedulers::is_job(&row.kind, &row.application)) else {
            return Ok(());
        };
        if !limit.again().await {
            let message = format!("a job is still running on node {}", source.view.node().name);
            return Err(StepError::timeout(Code::SourceSchedulerEnabled, message)
                .with_detail(format!("The job runs as {}.", job.describe()))
                .with_hint("Wait until the job has finished, or terminate it. Then retry the switchover."));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_never_includes_the_start_of_a_minute() {
        let wait = |second| wait_at(Duration::from_secs(second), Duration::from_secs(20)).as_secs();
        assert_eq!([0, 1, 2, 38, 39, 59].map(wait), [2, 1, 0, 0, 23, 3]);
    }
}
