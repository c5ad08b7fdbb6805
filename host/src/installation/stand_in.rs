//! Keeps HAProxy's servers at the cluster that accepts writes while the agent is down. A reload would otherwise send
//! direct clients back to the old cluster. It runs in a service of its own, and only reads the agent's state.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use pgleap_system::config::AgentConfig;
use tokio_util::sync::CancellationToken;

use crate::task::Scope;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The stand-in does nothing while the file is open. With different views of the members, the two would undo each other's changes.
pub(super) fn announce(config: &AgentConfig) -> io::Result<File> {
    let directory = File::open(&config.state_dir)?;
    directory.lock_shared().map(|()| directory)
}

fn is_agent_down(config: &AgentConfig) -> bool {
    File::open(&config.state_dir).is_ok_and(|directory| directory.try_lock().is_ok())
}

/// Runs until the process is stopped.
pub async fn run(config: Arc<AgentConfig>) -> ! {
    let (mut tasks, mut period) = (None, tokio::time::interval(POLL_INTERVAL));
    loop {
        period.tick().await;
        if !is_agent_down(&config) {
            tasks = None;
        } else if tasks.is_none() {
            let ended = CancellationToken::new();
            super::follow_members(&Scope::host(config.clone(), ended.clone()));
            tasks = Some(ended.drop_guard());
        }
    }
}
