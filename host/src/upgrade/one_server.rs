//! Restarts the two servers of one host on each other's port, so that clients keep their connection strings.
//!
//! The publisher always has the clients' port, so no subscription changes. The agent finds each server by its
//! `postmaster.pid`, so an exchange can be interrupted at any point.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::Side;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;

use super::config_file::debian_name;
use crate::pg::auto_conf;
use crate::pg::ctl::{self, ServerState, StopMode};
use crate::pg::settings::configured;
use crate::state::records;

/// How long a systemd unit may take to notice that its server has stopped, or to launch it.
const UNIT_TIMEOUT: Duration = Duration::from_secs(15);
const TRIGGER_INTERVAL: Duration = Duration::from_secs(1);
const SOCKETS: &str = "unix_socket_directories";

/// Before clients wait: proves that the fenced `target` can restart, and shortens the shutdown of the `source`.
pub async fn prepare(config: &AgentConfig, source: &Node, target: &Node) -> Result<()> {
    let context = |node: &Node| format!("cannot restart node {}", node.name);
    for node in [source, target] {
        configured(node, "port").await.with_context(|| context(node))?;
    }
    let _held = crate::fence::hold(target).await;
    // Otherwise the caller refuses the switchover.
    if crate::fence::state(target).await?.operation().is_some() {
        stop(target).await?;
        start(config, target).await.map_err(|error| {
            error.with_hint("Clients are not affected. Fix the cause, and start that server.")
        })?;
    }
    sql::connect_any(source).await?.batch_execute("CHECKPOINT").await.with_context(|| context(source))
}

/// Runs the `target` of a switchover on the old node's port. The `source` stays stopped.
pub async fn swap(config: &AgentConfig, source: &Node, target: &Node, to: Side) -> Result<()> {
    let (old, new) = if to == Side::New { (source, target) } else { (target, source) };
    let (old_dir, new_dir) = (config.confine(&old.data_dir)?, config.confine(&new.data_dir)?);
    if pgleap_postgres::LocalHost::of(target).port() != old.port {
        let (usual, spare, sockets) = (old.port.to_string(), new.port.to_string(), sockets(old, new).await?);
        try_join(stop(source), stop(target)).await?;
        if to == Side::New {
            auto_conf::edit(old_dir, &[("port", Some(&spare))])?;
            auto_conf::edit(new_dir, &[("port", Some(&usual)), (SOCKETS, Some(&sockets))])?;
        } else {
            auto_conf::edit(new_dir, &[("port", Some(&spare))])?;
            auto_conf::edit(old_dir, &[("port", None)])?;
            if configured(old, "port").await? != usual {
                auto_conf::edit(old_dir, &[("port", Some(&usual))])?;
            }
        }
    }
    start(config, target)
        .await
        .map_err(|error| error.context("clients are DOWN").with_hint("Fix the cause; pgleap keeps trying."))
}

/// The old node's socket directories, with the one that the agent uses for the new node.
async fn sockets(old: &Node, new: &Node) -> Result<String> {
    let all = configured(old, SOCKETS).await?;
    let is_listed =
        all.split(',').any(|one| Path::new(one.trim().trim_matches('"')) == Path::new(&new.socket_dir));
    Ok(if is_listed { all } else { new.socket_dir.clone() })
}

/// The control group of the distribution's unit in which this process runs, if it does.
pub fn unit_of(pid: i32) -> Option<PathBuf> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let is_unit = |name: &str| name.starts_with("postgresql") && name.ends_with(".service");
    text.lines()
        .filter_map(|line| line.split_once(":/"))
        .map(|(_, path)| path)
        .rfind(|path| path.rsplit('/').next().is_some_and(is_unit))
        .map(PathBuf::from)
}

/// Also waits for the server's unit, whose `ExecStop` would hit a server that has been started again.
pub async fn stop(node: &Node) -> Result<()> {
    let ServerState::Running { pid } = ctl::state(node).await? else { return Ok(()) };
    let groups = unit_of(pid)
        .map(|unit| ["", "systemd"].map(|root| Path::new("/sys/fs/cgroup").join(root).join(&unit)));
    ctl::manager(node).stop(StopMode::Fast).await?;
    let wait = Wait::quick(UNIT_TIMEOUT);
    while groups.iter().flatten().any(|group| group.exists()) {
        // An error would leave the server stopped.
        if !wait.again().await {
            tracing::warn!(node = node.name, "the systemd unit of the stopped server is still active");
            break;
        }
    }
    Ok(())
}

/// Starts the server in the distribution's unit if possible, and waits until it accepts connections.
pub async fn start(config: &AgentConfig, node: &Node) -> Result<()> {
    let wait = Wait::of(UNIT_TIMEOUT);
    while let Some(trigger) = config.start_triggers.get(&node.data_dir).filter(|_| !wait.is_over())
        && ctl::state(node).await? == ServerState::Stopped
    {
        std::fs::write(trigger, "start")
            .with_context(|| format!("could not write file \"{}\"", trigger.display()))?;
        let launch = Wait::quick(TRIGGER_INTERVAL);
        while ctl::state(node).await? == ServerState::Stopped && launch.again().await {}
    }
    // The log gets the name that Debian's tools expect.
    let name = debian_name(node).unwrap_or(&node.name).to_owned();
    ctl::manager(&Node { name, ..node.clone() }).start(&[]).await
}

/// Starts the new servers that exchange their port, which nothing else may do after a reboot. The status reports a failure.
pub async fn start_new(config: &AgentConfig) -> Result<()> {
    for (operation, name) in records::list::<KeepTraffic>(&config.state_dir) {
        let record = records::load::<KeepTraffic>(&config.state_dir, &operation, &name)?;
        if let Some(node) = record
            .filter(|keep| keep.side() == Side::New)
            .and_then(|keep| keep.node)
            .filter(|node| node.swaps_port)
        {
            let _held = crate::fence::hold(&node).await;
            start(config, &node).await?;
        }
    }
    Ok(())
}
