//! Finds schedulers inside the server. They run their jobs as background workers, or as a superuser from the
//! server's own socket. Neither passes the client authentication file, so a fence cannot block these jobs.
//! The subscriber must not have a scheduler that launches jobs.
//!
//! This module only evaluates settings. A handover changes them.

use std::fmt;

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::pg::preload;
use crate::pg::settings::configured;

/// A scheduler that launches jobs whenever its server is not a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scheduler {
    /// The preloaded library.
    library: &'static str,
    /// How the operator stops it.
    off: &'static str,
}

impl fmt::Display for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} launches jobs in it, which a fence cannot block ({})", self.library, self.off)
    }
}

impl Scheduler {
    /// Whether a setting stops it.
    pub fn can_be_stopped(&self) -> bool {
        *self != OLD_CRON
    }

    /// Its name in `shared_preload_libraries`.
    pub const fn library(&self) -> &'static str {
        self.library
    }
}

/// pg_cron from 1.6 on. A SIGHUP is enough to stop it, and it drops jobs that are due but have not started
/// (pg_cron, src/task_states.c, `RefreshTaskHash`).
const CRON: Scheduler = Scheduler {
    library: "pg_cron",
    off: "ALTER SYSTEM SET cron.launch_active_jobs = off; SELECT pg_reload_conf();",
};
const OLD_CRON: Scheduler = Scheduler {
    library: "pg_cron",
    off: "versions before 1.6 cannot be stopped: install a newer version, or remove it from \
          shared_preload_libraries, and restart PostgreSQL",
};
/// pg_partman's background worker, which does nothing without a database.
const PARTMAN: Scheduler = Scheduler {
    library: "pg_partman_bgw",
    off: "ALTER SYSTEM SET pg_partman_bgw.dbname = ''; SELECT pg_reload_conf();",
};

/// `backend_type` of a background worker that runs a job, and `application_name` of a job that came in as a
/// client.
const JOB: &str = "pg_cron";

/// The library that a name in `shared_preload_libraries` stands for.
pub fn stem(library: &str) -> &str {
    let name = library.rsplit('/').next().unwrap_or(library);
    name.trim_end_matches(".so")
}

/// Whether a list of libraries contains this one.
pub(crate) fn preloads(list: &str, library: &str) -> bool {
    preload::split(list).iter().any(|name| stem(name) == library)
}

/// `launch` and `dbname` are the values of the two settings; `None` if the server does not know the setting.
fn active_scheduler(libraries: &str, launch: Option<&str>, dbname: Option<&str>) -> Option<Scheduler> {
    if preloads(libraries, CRON.library) {
        match launch {
            Some("off") => {}
            Some(_) => return Some(CRON),
            None => return Some(OLD_CRON),
        }
    }
    let idle = dbname.is_none_or(|dbname| dbname.trim().is_empty());
    (preloads(libraries, PARTMAN.library) && !idle).then_some(PARTMAN)
}

/// Reads `pg_settings`, because `current_setting` also returns values that are merely set in a file and that
/// no library knows.
pub(super) const SCHEDULER_SETTINGS: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN '' \
    ELSE l.list END AS libraries, \
    CASE WHEN l.list LIKE '%pg_cron%' THEN (SELECT setting FROM pg_settings \
      WHERE name = 'cron.launch_active_jobs') END AS launch, \
    CASE WHEN l.list LIKE '%pg_partman_bgw%' THEN (SELECT setting FROM pg_settings \
      WHERE name = 'pg_partman_bgw.dbname') END AS dbname \
    FROM (SELECT current_setting('shared_preload_libraries')) AS l(list)";

/// Prepares the statement of [`running`].
pub(super) async fn ready(session: &Session) -> Result<()> {
    session
        .ready(SCHEDULER_SETTINGS)
        .await
        .map(drop)
        .with_context(|| "could not prepare to check for schedulers")
}

/// The scheduler that launches jobs in a running server. A standby launches none.
pub async fn running(session: &Session) -> Result<Option<Scheduler>> {
    let row = session
        .fetch_one(SCHEDULER_SETTINGS, &[])
        .await
        .with_context(|| "could not check whether a scheduler launches jobs")?;
    Ok(of_row(&row))
}

/// From the columns of [`SCHEDULER_SETTINGS`].
pub(super) fn of_row(row: &tokio_postgres::Row) -> Option<Scheduler> {
    active_scheduler(row.get("libraries"), row.get("launch"), row.get("dbname"))
}

/// Refuses a server in which a scheduler launches jobs.
pub async fn refuse(node: &Node, session: &Session) -> Result<()> {
    match running(session).await? {
        Some(scheduler) => Err(StepError::new(
            Code::TargetSchedulerEnabled,
            format!("node {} is not protected from writes: {scheduler}", node.name),
        )
        .with_hint("Stop the scheduler on that node, then retry.")),
        None => Ok(()),
    }
}

/// The scheduler that would launch jobs after a stopped server has started with its present files.
pub async fn configured_in(node: &Node) -> Result<Option<Scheduler>> {
    let libraries = configured(node, "shared_preload_libraries").await?;
    // `postgres -C` does not know the setting if no file contains it. The default then applies, which is on.
    let launch = match configured(node, "cron.launch_active_jobs").await {
        Ok(value) if ["off", "false", "no", "0"].contains(&value.to_lowercase().as_str()) => "off",
        _ => "on",
    };
    let dbname = configured(node, "pg_partman_bgw.dbname").await.ok();
    Ok(active_scheduler(&libraries, Some(launch), dbname.as_deref()))
}

/// Whether this process runs a job.
pub fn is_job(kind: &str, application: &str) -> bool {
    kind == JOB
        || if kind == "client backend" {
            application == JOB
        } else {
            [kind, application].iter().any(|name| name.starts_with("pg_partman dynamic"))
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduler_launches_jobs_unless_disabled() {
        let cron = "pg_stat_statements, $libdir/pg_cron.so";
        assert_eq!(active_scheduler("pg_stat_statements", Some("on"), Some("app")), None, "not loaded");
        assert_eq!(active_scheduler(cron, Some("on"), None), Some(CRON));
        assert_eq!(active_scheduler(cron, Some("off"), None), None);
        assert_eq!(active_scheduler(cron, None, None), Some(OLD_CRON), "before 1.6");
        assert_eq!(active_scheduler("pg_cron,\"pg_partman_bgw\"", Some("off"), Some("app")), Some(PARTMAN));
        for idle in [None, Some(""), Some(" ")] {
            assert_eq!(active_scheduler("pg_partman_bgw", None, idle), None);
        }
    }
}
