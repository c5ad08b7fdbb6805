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
//! PAUSE closes all server connections at once, and their processes keep the source busy while it is fenced. So the
//! idle ones time out just before.
//!
//! RELOAD gives every setting the file's value, or its default. A record on disk keeps the original values
//! while other ones are in force, so that a later agent can restore them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::console::is_down;
use super::{PgBouncerDriver, look};
use crate::error::{Result, StepError};
use crate::pooler::console::Console;
use crate::pooler::state::Lent;

const MINIMUM_POOL: &str = "min_pool_size";
const LOGIN_RETRY: &str = "server_login_retry";
const IDLE_TIMEOUT: &str = "server_idle_timeout";
/// A server connection that no client has used for so many seconds is closed before a pause.
const IDLE: &str = "0.05";
/// PgBouncer looks for timeouts three times a second (`janitor.c`, `full_maint_period`).
const JANITOR: Duration = Duration::from_millis(350);
/// So many idle server connections are not worth waiting for.
const FEW: u32 = 3;
/// Clients may wait this much longer than the hold: until the other side is open, and for a server
/// connection.
const BEYOND_HOLD: Duration = Duration::from_secs(15);
/// Longest wait for logins that have begun before a pause. Clients do not wait for it.
const LOGINS: Duration = Duration::from_millis(100);
const LOGINS_AGAIN: Duration = Duration::from_millis(2);

/// PURE: the values that apply from right before a pause to its end, for the given original settings.
fn in_a_pause(found: &BTreeMap<String, String>, hold: Duration) -> Vec<(&str, String)> {
    let least = (hold + BEYOND_HOLD).as_secs();
    let meanwhile = found.iter().filter_map(|(name, value)| {
        let value: f64 = value.parse().ok()?;
        let other = match name.as_str() {
            MINIMUM_POOL if value > 0.0 => 0,
            name if look::PATIENCE.contains(&name) && value > 0.0 && value < least as f64 => least,
            _ => return None,
        };
        Some((name.as_str(), other.to_string()))
    });
    meanwhile.collect()
}

/// PURE: the values that apply when clients are resumed, and for a moment longer.
fn at_the_end(found: &BTreeMap<String, String>, hold: Duration) -> Vec<(&str, String)> {
    let mut meanwhile = in_a_pause(found, hold);
    meanwhile.extend(found.contains_key(LOGIN_RETRY).then(|| (LOGIN_RETRY, "0".to_owned())));
    meanwhile
}

/// PURE: the settings that pgleap may change, with their running values.
fn changeable(running: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let names = [MINIMUM_POOL, LOGIN_RETRY, IDLE_TIMEOUT].into_iter().chain(look::PATIENCE);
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
    for answer in join_all(commands.iter().map(|command| console.ask(command))).await {
        if let Err(error) = answer {
            tracing::warn!(%error, "a setting of PgBouncer stays as it is: clients may wait for longer");
        }
    }
}

impl Lent {
    fn hold(&self) -> Duration {
        Duration::from_millis(self.hold_ms)
    }

    /// The values for the moment at which clients are resumed.
    pub(super) fn at_the_end(&self) -> Vec<(&str, String)> {
        at_the_end(&self.found, self.hold())
    }

    /// The original minimum pool size, with which the janitor fills the pools again after the pause.
    pub(super) fn minimum_pool(&self) -> Option<(&str, String)> {
        self.found.get(MINIMUM_POOL).map(|found| (MINIMUM_POOL, found.clone()))
    }
}

impl PgBouncerDriver {
    fn lent_before(&self) -> Result<Option<Lent>> {
        Lent::load(&self.config.state_dir, &self.operation, &self.name)
    }

    /// Returns the record of the original settings. If there is none, writes one and waits until it is on the
    /// disk.
    pub(super) async fn lend(&mut self, hold: Duration) -> Result<Lent> {
        if let Some(lent) = self.lent_before()? {
            return Ok(lent);
        }
        let lent = Lent {
            operation: self.operation.clone(),
            pooler: self.name.clone(),
            definition: Some(self.definition.clone()),
            found: changeable(&look::settings(self.control().await?).await?),
            hold_ms: u64::try_from(hold.as_millis()).unwrap_or(u64::MAX),
        };
        lent.save(&self.config.state_dir)?;
        Ok(lent)
    }

    /// Lets idle server connections time out once. The timeout holds for the whole process, so nothing is done in one
    /// that has idle server connections for other entries, too.
    pub(super) async fn time_out_idle_servers(&mut self, aliases: &[String]) -> Result<()> {
        let Some(lent) = self.lent_before()? else { return Ok(()) };
        let Some(found) = lent.found.get(IDLE_TIMEOUT) else { return Ok(()) };
        let console = self.control().await?;
        let (ours, others) = look::idle_servers(console, aliases).await?;
        if ours > FEW && others == 0 {
            let mut meanwhile = in_a_pause(&lent.found, lent.hold());
            meanwhile.push((IDLE_TIMEOUT, IDLE.to_owned()));
            set(console, meanwhile).await;
            sleep(JANITOR).await;
            set(console, [(IDLE_TIMEOUT, found.clone())]).await;
        }
        Ok(())
    }

    /// The last preparation before PAUSE: stops unnecessary logins to the servers.
    pub(super) async fn calm(&mut self, aliases: &[String], hold: Duration) -> Result<()> {
        let lent = self.lend(hold).await?;
        let console = self.control().await?;
        set(console, in_a_pause(&lent.found, hold)).await;
        let until = Instant::now() + LOGINS;
        while look::logs_in(console, aliases).await? && Instant::now() < until {
            sleep(LOGINS_AGAIN).await;
        }
        Ok(())
    }

    /// Runs RELOAD without a moment in which the file's settings apply. Returns the databases as they are then.
    pub(super) async fn reload(&mut self) -> Result<Vec<look::Database>> {
        let mut lent = self.lend(Duration::ZERO).await?;
        let console = self.control().await?;
        // Sends the commands in this order without waiting, so that PgBouncer does nothing else in between.
        let (reloaded, of_file, (), shown) = tokio::join!(
            console.ask("RELOAD"),
            look::settings(console),
            set(console, lent.at_the_end()),
            look::databases(console),
        );
        reloaded?;
        let found = changeable(&of_file?);
        if found != lent.found {
            lent.found = found;
            lent.save(&self.config.state_dir)?;
        }
        shown
    }

    /// Restores the original settings, except those that somebody else has set meanwhile.
    pub(super) async fn restore_settings(&mut self) -> Result<()> {
        let Some(lent) = self.lent_before()? else { return Ok(()) };
        // A process that does not run reads the settings from its file when it starts.
        if !is_down(&self.definition).await {
            let console = self.control().await?;
            let running = look::settings(console).await?;
            let mut ours = lent.at_the_end();
            ours.push((IDLE_TIMEOUT, IDLE.to_owned()));
            let ours = ours
                .iter()
                .filter(|(name, ours)| running.get(*name).is_some_and(|running| same(running, ours)));
            let back = ours.filter_map(|(name, _)| Some((*name, lent.found.get(*name)?.clone())));
            for (name, value) in back {
                console.ask(&command(name, &value)).await.map_err(|error| {
                    StepError::unspecified(format!("giving back {name} = {value}: {}", error.message))
                })?;
            }
        }
        Lent::remove(&self.config.state_dir, &self.operation, &self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_would_harm_is_changed() {
        let found = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let hold = Duration::from_secs(15);
        let defaults = found(&[
            ("client_login_timeout", "60"),
            ("min_pool_size", "0"),
            ("query_timeout", "0"),
            ("query_wait_timeout", "120"),
            ("server_login_retry", "15"),
        ]);
        assert_eq!(in_a_pause(&defaults, hold), []);
        assert_eq!(at_the_end(&defaults, hold), [("server_login_retry", "0".to_owned())]);
        let impatient = found(&[("min_pool_size", "5"), ("query_wait_timeout", "2.5")]);
        let expected = [("min_pool_size", "0".to_owned()), ("query_wait_timeout", "30".to_owned())];
        assert_eq!(in_a_pause(&impatient, hold), expected);
        assert_eq!(in_a_pause(&found(&[("query_wait_timeout", "120")]), hold * 10)[0].1, "165");
    }
}
