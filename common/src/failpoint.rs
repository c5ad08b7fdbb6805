//! Failpoints: named points at which a test can abort or pause a process. They work only in debug builds,
//! and only if the variable `PGLEAP_FAILPOINTS` names a directory. Otherwise [`reach`] does nothing.
//!
//! A test controls a failpoint by files in that directory. NAME is the name of the failpoint:
//!
//! | file | effect when the failpoint is reached |
//! | --- | --- |
//! | `NAME.abort` | the file is removed, then the process ends at once without any clean-up, as by SIGKILL |
//! | `NAME.hold` | the process creates `NAME.held` and waits at the failpoint until `NAME.hold` is gone |
//! | `NAME.fail` | the file is removed, and [`reach`] returns an error |
//! | `NAME.error`, `NAME.panic` | [`reach`] returns an error, or panics, for as long as the file exists |
//! | `NAME.value` | [`threshold`] returns the number in the file |
//!
//! A failpoint that every step reaches is also named `NAME@STEP`, to address a single step. If
//! `NAME.abort` contains a number N, the process ends when it reaches the failpoint for the N-th time.
//!
//! These are files and not variables, because a test decides while the process runs. It addresses several
//! processes by giving each a directory of its own.

use std::future::Future;

/// Failpoints that an agent reaches, in this order, when it does a step. `@STEP` is the step's name on the
/// wire: its id with `:` for `/`.
pub const STEP_FAILPOINTS: [&str; 5] = [
    // The journal does not contain the fencing token yet.
    "step.before-journal",
    // The journal contains the fencing token, and the action has not started.
    "step.after-journal",
    // Reached whenever the action waits, and never by an action that does not wait.
    "step.during-act",
    // The action has ended, and nothing is verified or recorded.
    "step.after-act",
    // The journal contains the outcome, and the coordinator does not know it yet.
    "step.before-reply",
];

/// The same failpoints when a step is undone.
pub const UNDO_FAILPOINTS: [&str; 5] =
    ["undo.before-journal", "undo.after-journal", "undo.during-act", "undo.after-act", "undo.before-reply"];

/// A step's job is running under its supervisor, and the agent is about to monitor it. Also takes `@STEP`.
pub const JOB_STARTED: &str = "job.started";

/// The failpoint with this index for a step, or for its undo.
pub fn step_failpoint(undo: bool, index: usize) -> &'static str {
    let failpoints = if undo { UNDO_FAILPOINTS } else { STEP_FAILPOINTS };
    failpoints.get(index).copied().unwrap_or_default()
}

/// A failure that a test injected at the named failpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failpoint {0}: failure injected by a test")]
pub struct InjectedFailure(pub &'static str);

/// Aborts, pauses or fails if a test has enabled this failpoint.
pub async fn reach(name: &'static str) -> Result<(), InjectedFailure> {
    reach_of(name, "").await
}

/// Like [`reach`], for a failpoint that can be addressed as `NAME@INSTANCE`.
pub async fn reach_of(name: &'static str, instance: &str) -> Result<(), InjectedFailure> {
    #[cfg(debug_assertions)]
    for point in control::points(name, instance) {
        point.abort_if_enabled();
        if point.fails() {
            return Err(InjectedFailure(name));
        }
        point.hold().await;
    }
    let _ = (name, instance);
    Ok(())
}

/// A limit that a test can scale down, so that small data takes the path for large data.
pub fn threshold(name: &'static str, usual: u64) -> u64 {
    #[cfg(debug_assertions)]
    let usual = control::points(name, "").iter().find_map(control::Point::value).unwrap_or(usual);
    let _ = name;
    usual
}

/// Reaches the failpoint whenever the future is pending. Only the first time can pause it or
/// make it fail.
///
/// # Errors
/// If a failure is injected, the future is dropped.
#[cfg(debug_assertions)]
pub async fn during<F: Future>(
    name: &'static str,
    instance: &str,
    future: F,
) -> Result<F::Output, InjectedFailure> {
    use std::task::Poll;
    if control::points(name, instance).is_empty() {
        return Ok(future.await);
    }
    let mut future = std::pin::pin!(future);
    if let Poll::Ready(output) = std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
        return Ok(output);
    }
    reach_of(name, instance).await?;
    let polled = std::future::poll_fn(|cx| {
        let polled = future.as_mut().poll(cx);
        if polled.is_pending() {
            control::points(name, instance).iter().for_each(control::Point::abort_if_enabled);
        }
        polled
    });
    Ok(polled.await)
}

/// In a release build, only awaits the future.
#[cfg(not(debug_assertions))]
pub async fn during<F: Future>(
    _name: &'static str,
    _thing: &str,
    future: F,
) -> Result<F::Output, InjectedFailure> {
    Ok(future.await)
}

/// The control files of failpoints.
#[cfg(debug_assertions)]
mod control {
    use std::fs;
    use std::path::PathBuf;
    use std::sync::OnceLock;
    use std::time::Duration;

    /// Path of the files that control a failpoint, without their extension.
    pub(super) struct Point(PathBuf);

    /// The paths by which a test may control the failpoint. Empty: failpoints are off.
    pub(super) fn points(name: &str, instance: &str) -> Vec<Point> {
        static DIRECTORY: OnceLock<Option<PathBuf>> = OnceLock::new();
        let directory = DIRECTORY.get_or_init(|| std::env::var_os("PGLEAP_FAILPOINTS").map(PathBuf::from));
        let Some(directory) = directory else { return Vec::new() };
        let special = (!instance.is_empty()).then(|| directory.join(format!("{name}@{instance}")));
        special.into_iter().chain([directory.join(name)]).map(Point).collect()
    }

    impl Point {
        fn file(&self, kind: &str) -> PathBuf {
            let mut file = self.0.clone().into_os_string();
            file.push(".");
            file.push(kind);
            file.into()
        }

        /// Aborts the process if the `abort` file exists.
        pub(super) fn abort_if_enabled(&self) {
            let file = self.file("abort");
            let Ok(text) = fs::read_to_string(&file) else { return };
            match text.trim().parse::<u64>() {
                Ok(times) if times > 1 => {
                    let _ = fs::write(&file, (times - 1).to_string());
                }
                // Only the task that removes the file aborts, if several reach the failpoint at once.
                _ if fs::remove_file(&file).is_ok() => std::process::abort(),
                _ => {}
            }
        }

        /// Consumes the `fail` file, and returns whether it existed.
        pub(super) fn fails(&self) -> bool {
            assert!(!self.file("panic").exists(), "panic injected by a test");
            self.file("error").exists() || fs::remove_file(self.file("fail")).is_ok()
        }

        pub(super) fn value(&self) -> Option<u64> {
            fs::read_to_string(self.file("value")).ok()?.trim().parse().ok()
        }

        /// Waits as long as a test holds the failpoint.
        pub(super) async fn hold(&self) {
            if !self.file("hold").exists() {
                return;
            }
            // If this fails, the test times out.
            let _ = fs::write(self.file("held"), "");
            while self.file("hold").exists() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let _ = fs::remove_file(self.file("held"));
        }
    }
}
