//! Changes settings of the running process that would harm its clients during a pause, and restores them
//! afterwards.
//!
//! While a database is paused, PgBouncer still logs in to its server. It does so for `min_pool_size`
//! (`check_pool_size` in its `janitor.c`) and for the first client of a user and database pair
//! (`finish_client_login` in `objects.c`). It cuts off each of these logins at once (`per_loop_pause`) and
//! counts them as failed. After RESUME it then opens no server connection for `server_login_retry` (15 s by
//! default), and turns away clients who have not been waiting already (`check_fast_fail`). So pgleap sets the
//! minimum pool size to zero during a pause, and the retry time to zero when the pause ends.
//!
//! PAUSE closes all server connections at once, and their processes keep the source busy while it is fenced.
//! So the idle ones are timed out just before.
//!
//! RELOAD gives every setting the file's value, or its default. A record on disk has the original values
//! while other ones are active, so that a restarted agent can restore them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use pgleap_system::error::{Result, StepError};
use tokio::time::{Instant, sleep};

use super::console::is_down;
use super::{PgBouncerDriver, quoted, status};
use crate::pooler::console::Console;
use crate::pooler::state::SavedSettings;

const MINIMUM_POOL: &str = "min_pool_size";
const LOGIN_RETRY: &str = "server_login_retry";
const IDLE_TIMEOUT: &str = "server_idle_timeout";
/// A server connection that has been idle for this many seconds is closed before a pause.
const SHORT_IDLE_TIMEOUT: &str = "0.05";
const FAST_CLOSE: &str = "server_fast_close";
const WAIT_TIMEOUT: &str = "query_wait_timeout";
/// Less than the time from a move to [`PgBouncerDriver::end_stranded_logins`], in seconds.
const SHORT_WAIT_TIMEOUT: &str = "1.9";
/// PgBouncer looks for timeouts three times a second (`janitor.c`, `full_maint_period`).
pub(super) const JANITOR_PERIOD: Duration = Duration::from_millis(350);
/// Up to this many idle server connections stay: the logins that replace them would delay the pause more.
const NEGLIGIBLE_IDLE_SERVERS: u32 = 16;
/// Clients may wait this much longer than the hold: until the other cluster is open, and for a server
/// connection.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(15);
/// Longest wait for a moment without any login, before the first database is paused.
const LOGIN_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
const LOGIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The values that apply from right before a pause to its end, for the given original settings.
fn in_a_pause(original: &BTreeMap<String, String>, hold: Duration) -> Vec<(&str, String)> {
    let least = (hold + TIMEOUT_MARGIN).as_secs();
    let overrides = original.iter().filter_map(|(name, value)| {
        let value: f64 = value.parse().ok()?;
        let other = match name.as_str() {
            MINIMUM_POOL if value > 0.0 => 0,
            name if status::CLIENT_TIMEOUTS.contains(&name) && value > 0.0 && value < least as f64 => least,
            _ => return None,
        };
        Some((name.as_str(), other.to_string()))
    });
    overrides.collect()
}

/// The values that apply when clients are resumed, and for a moment longer.
fn at_the_end(original: &BTreeMap<String, String>, hold: Duration) -> Vec<(&str, String)> {
    let mut overrides = in_a_pause(original, hold);
    overrides.extend(original.contains_key(LOGIN_RETRY).then(|| (LOGIN_RETRY, "0".to_owned())));
    overrides
}

/// The settings that pgleap may change, with their running values.
fn changeable(running: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let names =
        [MINIMUM_POOL, LOGIN_RETRY, IDLE_TIMEOUT, FAST_CLOSE].into_iter().chain(status::CLIENT_TIMEOUTS);
    names.filter_map(|name| Some((name.to_owned(), running.get(name)?.clone()))).collect()
}

fn same(one: &str, other: &str) -> bool {
    match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(one), Ok(other)) => (one - other).abs() < f64::EPSILON,
        _ => one == other,
    }
}

fn command(name: &str, value: &str) -> String {
    format!("SET {name} = '{}'", value.replace('\'', "''"))
}

/// Sets these values without waiting for answers in between. The pooler is resumed in any case, so a refusal
/// is only logged.
pub(super) async fn set(console: &Console, values: impl IntoIterator<Item = (&str, String)>) {
    let commands: Vec<String> = values.into_iter().map(|(name, value)| command(name, &value)).collect();
    for response in join_all(commands.iter().map(|command| console.run(command))).await {
        if let Err(error) = response {
            tracing::warn!(%error, "could not change a PgBouncer setting; clients may wait longer");
        }
    }
}

/// Waits until none of these databases has a server login in progress. Returns those that still have one at the limit.
pub(super) async fn wait_for_logins(
    console: &Console,
    aliases: &[String],
    limit: Duration,
) -> Result<Vec<String>> {
    let until = Instant::now() + limit;
    loop {
        let left = status::logging_in(console, aliases).await?;
        if left.is_empty() || Instant::now() >= until {
            return Ok(left);
        }
        sleep(LOGIN_POLL_INTERVAL).await;
    }
}

/// Queues the clients of entries that were resumed, but still point to the fenced primary.
pub(super) async fn pause_again(console: &Console, aliases: &[String]) {
    for alias in aliases {
        if let Err(error) = console.run(&format!("PAUSE {}", quoted(alias))).await {
            tracing::warn!(%error, "could not pause the database again; clients may get errors");
        }
    }
}

impl SavedSettings {
    fn hold(&self) -> Duration {
        Duration::from_millis(self.hold_ms)
    }

    /// The values for the moment at which clients are resumed.
    pub(super) fn at_the_end(&self) -> Vec<(&str, String)> {
        at_the_end(&self.original, self.hold())
    }

    /// The original minimum pool size, with which the janitor fills the pools again after the pause.
    pub(super) fn minimum_pool(&self) -> Option<(&str, String)> {
        self.original.get(MINIMUM_POOL).map(|original| (MINIMUM_POOL, original.clone()))
    }
}

impl PgBouncerDriver {
    fn load_saved_settings(&self) -> Result<Option<SavedSettings>> {
        SavedSettings::load(&self.config.state_dir, &self.operation, &self.name)
    }

    /// Returns the record of the original settings. If there is none, writes one and waits until it is on the
    /// disk.
    pub(super) async fn save_settings(&mut self, hold: Duration) -> Result<SavedSettings> {
        if let Some(saved) = self.load_saved_settings()? {
            return Ok(saved);
        }
        let saved = SavedSettings {
            operation: self.operation.clone(),
            pooler: self.name.clone(),
            definition: Some(self.definition.clone()),
            original: changeable(&status::settings(self.control().await?).await?),
            hold_ms: u64::try_from(hold.as_millis()).unwrap_or(u64::MAX),
        };
        saved.save(&self.config.state_dir)?;
        Ok(saved)
    }

    /// While `PAUSE` waits, disconnects the clients of users in session mode between two transactions. `KILL` would also
    /// disconnect the other users. After a failure, the pause is not acquired in time.
    pub(super) async fn close_sessions_of_users(&mut self, aliases: &[&String]) -> Infallible {
        let users = self.closing_users.clone();
        let mut round = async || -> Result<()> {
            let console = self.control().await?;
            for alias in status::held_by(console, &users).await?.iter().filter(|name| aliases.contains(name))
            {
                console.run(&command(FAST_CLOSE, "1")).await?;
                console.run(&format!("RECONNECT {}", quoted(alias))).await?;
            }
            Ok(())
        };
        while !users.is_empty() {
            sleep(SESSION_POLL_INTERVAL).await;
            if let Err(error) = round().await {
                tracing::warn!(%error, "could not disconnect the clients in session mode");
                break;
            }
        }
        std::future::pending().await
    }

    /// Lets idle server connections time out once. The timeout applies to the whole process, so nothing is
    /// done if other entries have idle server connections too.
    pub(super) async fn time_out_idle_servers(&mut self, aliases: &[String]) -> Result<()> {
        let Some(saved) = self.load_saved_settings()? else { return Ok(()) };
        let Some(original) = saved.original.get(IDLE_TIMEOUT) else { return Ok(()) };
        let console = self.control().await?;
        let (ours, others) = status::idle_servers(console, aliases).await?;
        if ours > NEGLIGIBLE_IDLE_SERVERS && others == 0 {
            let mut overrides = in_a_pause(&saved.original, saved.hold());
            overrides.push((IDLE_TIMEOUT, SHORT_IDLE_TIMEOUT.to_owned()));
            set(console, overrides).await;
            sleep(JANITOR_PERIOD).await;
            set(console, [(IDLE_TIMEOUT, original.clone())]).await;
        }
        Ok(())
    }

    /// Disconnects the clients that still wait for the `auth_user` from before a move, which cannot log in to the present
    /// server. PgBouncer 1.18 would keep them until `query_wait_timeout`. Fails until none is left.
    pub(super) async fn end_stranded_logins(&mut self) -> Result<()> {
        if self.definition.member.as_ref().is_none_or(|member| member.remote_auth_user.is_empty())
            || is_down(&self.definition).await
            || !status::has_stranded_logins(self.control().await?).await?
        {
            return Ok(());
        }
        self.save_settings(Duration::ZERO).await?;
        let console = self.control().await?;
        // The timeout applies to all clients.
        if !status::has_delayed_queries(console).await? {
            set(console, [(WAIT_TIMEOUT, SHORT_WAIT_TIMEOUT.to_owned())]).await;
            sleep(JANITOR_PERIOD).await;
        }
        if status::has_stranded_logins(console).await? {
            return Err(StepError::unspecified("logins are waiting for a connection of auth_user"));
        }
        Ok(())
    }

    /// The last preparation before PAUSE: stops unnecessary logins to the servers.
    pub(super) async fn quiesce_logins(&mut self, aliases: &[String], hold: Duration) -> Result<()> {
        let saved = self.save_settings(hold).await?;
        let console = self.control().await?;
        set(console, in_a_pause(&saved.original, hold)).await;
        self.logging_in = wait_for_logins(console, aliases, LOGIN_DRAIN_TIMEOUT).await?;
        Ok(())
    }

    /// Runs RELOAD without a moment in which the file's settings apply. Returns the databases as RELOAD leaves
    /// them, and those of `resume` that were resumed right after it.
    ///
    /// RELOAD discards the cached parameters of each changed entry (`tag_pool_dirty`), so its next new client starts a
    /// server login. That login would fail if the entry were still paused.
    pub(super) async fn reload(&mut self, resume: &[String]) -> Result<(Vec<status::Database>, Vec<String>)> {
        let mut saved = self.save_settings(Duration::ZERO).await?;
        let console = self.control().await?;
        // Sends the commands in this order without waiting, so that PgBouncer does nothing else in between.
        let (reloaded, of_file, (), shown, resumed) = tokio::join!(
            console.run("RELOAD"),
            status::settings(console),
            set(console, saved.at_the_end()),
            status::databases(console),
            join_all(resume.iter().map(|alias| async move {
                console.run(&format!("RESUME {}", quoted(alias))).await.ok().map(|_| alias.clone())
            })),
        );
        let resumed = Vec::from_iter(resumed.into_iter().flatten());
        if let Err(error) = &reloaded
            && !resumed.is_empty()
        {
            // PgBouncer may have read some of the entries, so the caller has to check each one.
            tracing::warn!(%error, "could not reload the whole configuration");
            return Ok((shown?, resumed));
        }
        reloaded?;
        let original = changeable(&of_file?);
        if original != saved.original {
            saved.original = original;
            saved.save(&self.config.state_dir)?;
        }
        Ok((shown?, resumed))
    }

    /// Restores the original settings, except those that an administrator has changed in the meantime.
    pub(super) async fn restore_settings(&mut self) -> Result<()> {
        let Some(saved) = self.load_saved_settings()? else { return Ok(()) };
        // A process that does not run reads the settings from its file when it starts.
        if !is_down(&self.definition).await {
            let console = self.control().await?;
            let running = status::settings(console).await?;
            let mut ours = saved.at_the_end();
            ours.push((IDLE_TIMEOUT, SHORT_IDLE_TIMEOUT.to_owned()));
            ours.push((WAIT_TIMEOUT, SHORT_WAIT_TIMEOUT.to_owned()));
            ours.push((FAST_CLOSE, "1".to_owned()));
            let ours = ours
                .iter()
                .filter(|(name, ours)| running.get(*name).is_some_and(|running| same(running, ours)));
            let back = ours.filter_map(|(name, _)| Some((*name, saved.original.get(*name)?.clone())));
            for (name, value) in back {
                console
                    .run(&command(name, &value))
                    .await
                    .map_err(|error| error.context(format!("could not restore {name} = {value}")))?;
            }
        }
        SavedSettings::remove(&self.config.state_dir, &self.operation, &self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_harmful_settings_are_changed() {
        let original = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let hold = Duration::from_secs(15);
        let defaults = original(&[
            ("client_login_timeout", "60"),
            ("min_pool_size", "0"),
            ("query_timeout", "0"),
            ("query_wait_timeout", "120"),
            ("server_login_retry", "15"),
        ]);
        assert_eq!(in_a_pause(&defaults, hold), []);
        assert_eq!(at_the_end(&defaults, hold), [("server_login_retry", "0".to_owned())]);
        let short_timeouts = original(&[("min_pool_size", "5"), ("query_wait_timeout", "2.5")]);
        let expected = [("min_pool_size", "0".to_owned()), ("query_wait_timeout", "30".to_owned())];
        assert_eq!(in_a_pause(&short_timeouts, hold), expected);
        assert_eq!(in_a_pause(&original(&[("query_wait_timeout", "120")]), hold * 10)[0].1, "165");
    }
}
