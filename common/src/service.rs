//! How both daemons report to the service manager and write to the journal.
//!
//! Without systemd every function here does nothing, except [`log`], which then writes text. The units
//! (systemd/) define restarts, order and limits.

mod journal;

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use journal::Journal;
use sd_notify::NotifyState;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Prefix of pgleap's own fields in the journal: `PGLEAP_OPERATION`, `PGLEAP_STEP`, `PGLEAP_CLUSTER`, ….
pub const FIELD_PREFIX: &str = "PGLEAP";

/// Sets up logging. If standard error goes to the journal, lines go there with their fields; otherwise they
/// go to standard error as text.
pub fn log(filter: EnvFilter) {
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let journal = stderr_is_journal().then(|| Journal::at(Path::new(journal::SOCKET), &name).ok()).flatten();
    match journal {
        Some(journal) => tracing_subscriber::registry().with(filter).with(journal).init(),
        None => {
            tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).with_ansi(false).init();
        }
    }
}

/// `$JOURNAL_STREAM` contains device and inode of the journal's stream (systemd.exec(5)). If standard error
/// was redirected since, the variable still has the old value, so compare it with the real stream.
fn stderr_is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let Some((device, inode)) = stream.split_once(':') else { return false };
    let Ok(stderr) = io::stderr().as_fd().try_clone_to_owned() else { return false };
    let Ok(metadata) = std::fs::File::from(stderr).metadata() else { return false };
    device.parse() == Ok(metadata.dev()) && inode.parse() == Ok(metadata.ino())
}

/// Disables core dumps of this process, because it holds private keys. Child processes are not affected.
pub fn no_core_dumps() {
    if let Err(error) = nix::sys::prctl::set_dumpable(false) {
        tracing::warn!(%error, "could not disable core dumps, which would contain private keys");
    }
}

/// Reports that the daemon serves requests, so that units ordered after it may start. `systemctl status`
/// shows the text.
pub fn ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Reports that the daemon is stopping.
pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Notifies systemd's watchdog as long as `is_healthy` returns true. If it hangs or returns false, systemd
/// restarts the process. Does nothing if no watchdog is set.
pub async fn keep_alive<F: Future<Output = bool>>(is_healthy: impl Fn() -> F) -> Infallible {
    match sd_notify::watchdog_enabled() {
        Some(limit) => notify_while_alive(limit, is_healthy, || notify(&[NotifyState::Watchdog])).await,
        None => std::future::pending().await,
    }
}

async fn notify_while_alive<F: Future<Output = bool>>(
    limit: Duration,
    is_healthy: impl Fn() -> F,
    notify: impl Fn(),
) -> Infallible {
    loop {
        let alive = is_healthy().await;
        if alive {
            notify();
        }
        // Two notifications may be late on a busy host. A failed check may be transient, so repeat it soon.
        tokio::time::sleep(limit / if alive { 4 } else { 16 }).await;
    }
}

fn notify(state: &[NotifyState<'_>]) {
    // If the service manager cannot be reached, there is no watchdog either, or the watchdog will restart the
    // process.
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "could not notify the service manager");
    }
}

/// The cluster of an operation, from the operation's id: `CLUSTER-xxxxxx`.
pub fn cluster_of(operation: &str) -> &str {
    operation.rsplit_once('-').map_or(operation, |(cluster, _)| cluster)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(30);

    /// Counts the notifications within a time.
    async fn notifications<F: Future<Output = bool>>(is_healthy: impl Fn() -> F, within: Duration) -> u32 {
        let sent = Cell::new(0);
        let notifying = notify_while_alive(WATCHDOG_TIMEOUT, is_healthy, || sent.set(sent.get() + 1));
        let _ = tokio::time::timeout(within, notifying).await;
        sent.get()
    }

    #[tokio::test(start_paused = true)]
    async fn healthy_process_notifies_well_within_the_limit() {
        assert!(notifications(async || true, WATCHDOG_TIMEOUT).await >= 4);
    }

    #[tokio::test(start_paused = true)]
    async fn hung_or_unhealthy_process_does_not_notify() {
        assert_eq!(notifications(async || false, WATCHDOG_TIMEOUT * 3).await, 0);
        assert_eq!(notifications(std::future::pending::<bool>, WATCHDOG_TIMEOUT * 3).await, 0);
    }

    #[test]
    fn an_operation_names_its_cluster() {
        assert_eq!(cluster_of("eu-ledger-9fce8c"), "eu-ledger");
        assert_eq!(cluster_of("rehearsal"), "rehearsal");
    }
}
