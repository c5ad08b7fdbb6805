//! Tells a long recovery from a stuck one while the server accepts no connections. A clone first replays all WAL that was
//! written during its base backup, and a restarted standby all since its last restartpoint. Either can take hours.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use pgleap_system::processes;
use pgleap_system::wait::Wait;

/// The line of `postmaster.pid` with the server's status (pidfile.h, `LOCK_FILE_LINE_PM_STATUS`).
const STATUS_LINE: usize = 7;
const PORT_LINE: usize = 3;
/// How long [`connect`] waits without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// What the startup process of one server has been seen working on.
#[derive(Debug, Default)]
pub struct Startup {
    seen: HashSet<String>,
}

impl Startup {
    /// Whether the server is starting, and has reached another file since the earlier calls.
    pub fn has_advanced(&mut self, node: &Node) -> bool {
        let before = self.seen.len();
        self.seen.extend(activity(node).unwrap_or_default());
        self.seen.len() > before
    }
}

/// The title of the startup process and its open files. `update_process_title` may be off, and no WAL file is open
/// while `restore_command` runs.
fn activity(node: &Node) -> Option<Vec<String>> {
    let children = processes::children(starting_postmaster(node).or_else(|| without_status(node))?).ok()?;
    let process = children.iter().find(|child| child.title().split(' ').any(|word| word == "startup"))?;
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", process.pid)).into_iter().flatten().flatten();
    let files = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    let files = files.filter(|file| file.is_absolute()).map(|file| file.display().to_string());
    Some(files.chain([process.title()]).collect())
}

/// The port with which the server was last started, unless it has shut down.
pub fn port(node: &Node) -> Option<u32> {
    let text = std::fs::read_to_string(Path::new(&node.data_dir).join("postmaster.pid")).ok()?;
    text.lines().nth(PORT_LINE)?.parse().ok()
}

fn starting_postmaster(node: &Node) -> Option<i32> {
    let text = std::fs::read_to_string(Path::new(&node.data_dir).join("postmaster.pid")).ok()?;
    // With hot_standby = off, it is "standby", and no progress would end the wait.
    text.lines().nth(STATUS_LINE).filter(|status| status.trim() == "starting")?;
    text.lines().next()?.parse().ok()
}

/// PostgreSQL 9.6 records no status. A standby counts as starting until it has a WAL receiver.
fn without_status(node: &Node) -> Option<i32> {
    let file =
        PgVersion(node.major).needs_pglogical().then(|| Path::new(&node.data_dir).join("postmaster.pid"))?;
    let pid: i32 = std::fs::read_to_string(file).ok()?.lines().next()?.parse().ok()?;
    let children = processes::children(pid).ok()?;
    children.iter().all(|child| !child.title().contains("wal receiver")).then_some(pid)
}

/// Does not try while the server is starting. It would log each attempt for hours, and so bury the cause of a failure.
pub async fn try_connect(node: &Node) -> Option<Session> {
    if starting_postmaster(node).is_some() { None } else { sql::connect_any(node).await.ok() }
}

/// As [`sql::connect_any`], for a server whose postmaster runs but may not accept connections yet. An agent that was
/// killed while it started a server leaves it in this state. Waits for as long as the recovery advances.
pub async fn connect(node: &Node) -> Result<Session> {
    let (mut startup, mut wait) = (Startup::default(), Wait::of(STALL_TIMEOUT));
    loop {
        if let Some(session) = try_connect(node).await {
            return Ok(session);
        }
        if startup.has_advanced(node) {
            wait.restart();
        }
        if !wait.again().await {
            return sql::connect_any(node).await;
        }
    }
}
