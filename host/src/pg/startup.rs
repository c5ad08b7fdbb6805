//! Tells a long recovery from a stuck one while the server accepts no connections. A clone first replays all WAL that was
//! written during its base backup, and a restarted standby all since its last restartpoint. Either can take hours.

use std::collections::HashSet;
use std::path::Path;

use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use pgleap_system::processes;

/// The line of `postmaster.pid` with the server's status (pidfile.h, `LOCK_FILE_LINE_PM_STATUS`).
const STATUS_LINE: usize = 7;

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
    let text = std::fs::read_to_string(Path::new(&node.data_dir).join("postmaster.pid")).ok()?;
    // With hot_standby = off, it is "standby", and no progress would end the wait.
    text.lines().nth(STATUS_LINE).filter(|status| status.trim() == "starting")?;
    let children = processes::children(text.lines().next()?.parse().ok()?).ok()?;
    let process = children.iter().find(|child| child.title().split(' ').any(|word| word == "startup"))?;
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", process.pid)).into_iter().flatten().flatten();
    let files = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    let files = files.filter(|file| file.is_absolute()).map(|file| file.display().to_string());
    Some(files.chain([process.title()]).collect())
}

/// As [`sql::connect_running`], but waits for as long as the recovery advances.
pub async fn connect(node: &Node) -> Result<Session> {
    let mut startup = Startup::default();
    startup.has_advanced(node);
    loop {
        match sql::connect_running(node).await {
            Err(_) if startup.has_advanced(node) => {}
            other => return other,
        }
    }
}
