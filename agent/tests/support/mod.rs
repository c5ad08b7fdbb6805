//! What the agent's test programs share: polling, and the unprivileged user that runs PostgreSQL.
#![allow(dead_code, reason = "each test program uses a part of it")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests may fail them")]

#[path = "../../../tests/src/harness/ports.rs"]
mod ports;
#[path = "../../../tests/src/harness/skip.rs"]
pub mod skip;

use std::ffi::OsStr;
use std::process::Command;
use std::time::Duration;

/// Who runs servers when the tests run as root, which PostgreSQL refuses. `make setup` creates the user.
pub const USER: &str = "pgleap-test";

/// Time between two checks of a cheap condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A port for a server of this test. No other test uses it, also before the server listens and while it is stopped.
pub fn free_port() -> u16 {
    let port = ports::Port::reserve().unwrap();
    let number = port.number;
    // Reserved until this process ends: its servers may start again.
    std::mem::forget(port);
    number
}

/// Polls a condition until it holds. Returns false if it does not within the limit.
pub async fn holds_within(
    limit: Duration,
    pause: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) -> bool {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(pause).await;
        }
    };
    tokio::time::timeout(limit, polling).await.is_ok()
}

/// Waits for something that the test can observe directly, such as a file; 30 seconds at most.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let happened = holds_within(Duration::from_secs(30), POLL_INTERVAL, async || condition()).await;
    assert!(happened, "never happened: {what}");
}

/// Waits for a condition that needs a query to a server or an agent; a minute at most.
pub async fn eventually(what: &str, condition: impl AsyncFnMut() -> bool) {
    let happened = holds_within(Duration::from_secs(60), POLL_INTERVAL, condition).await;
    assert!(happened, "never happened: {what}");
}

/// A program that runs as the ordinary user, also when the test runs as root.
pub fn as_ordinary_user(program: impl AsRef<OsStr>) -> Command {
    if !nix::unistd::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid", USER, "--regid", USER, "--clear-groups", "--"]).arg(program);
    command
}

/// As root, runs the test of this name again as the ordinary user, and returns true: the caller has nothing left to do.
pub fn was_run_as_ordinary_user(test: &str) -> bool {
    if !nix::unistd::geteuid().is_root() {
        return false;
    }
    let user = nix::unistd::User::from_name(USER).unwrap();
    assert!(user.is_some(), "there is no user {USER} to run PostgreSQL as: run `make setup`");
    let program = std::env::current_exe().unwrap();
    // A name that no test has is no failure to the program.
    let listed =
        Command::new(&program).args(["--exact", "--include-ignored", test, "--list"]).output().unwrap();
    assert!(String::from_utf8_lossy(&listed.stdout).contains("1 test,"), "there is no test {test}");
    let status = as_ordinary_user(program)
        .args(["--exact", "--include-ignored", test, "--nocapture", "--test-threads", "1"])
        .current_dir("/")
        .env("HOME", "/")
        .status()
        .unwrap();
    assert!(status.success(), "{test} failed as user {USER}");
    true
}
