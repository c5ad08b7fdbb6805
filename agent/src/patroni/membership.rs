//! Takes a member out of its Patroni cluster, and lets one join.
//!
//! The configuration file of a member that has left is renamed. Otherwise a reboot would start its Patroni, and
//! `patronictl reinit` would empty tablespace directories that the new cluster uses by then.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{AccessFlags, eaccess};
use pgleap_common::patroni::{Cluster, Config, Status};
use pgleap_proto::node::{Node, Patroni};
use serde_json::Value;

use super::{Daemon, check_scope, rest};
use crate::config::AgentConfig;
use crate::context::Context;
use crate::error::{Code, Result, StepError, WithContext};
use crate::host::durable;
use crate::pg::ctl::{self, StopMode};
use crate::pg::{data_dir, standby};
use crate::wait::Wait;

/// How long a joining member may be neither cloning, replaying nor streaming.
const JOIN_TIMEOUT: Duration = Duration::from_secs(180);
/// Patroni repeats a failed clone indefinitely.
const MAX_CLONES: u32 = 3;

fn refusal(message: impl Into<String>) -> StepError {
    StepError::new(Code::MemberNotConverted, message)
}

/// How many standbys a commit requires according to a dynamic configuration.
pub fn required_standbys(dynamic: &Value) -> u32 {
    let text = |key: &str| dynamic[key].to_string().trim_matches('"').to_lowercase();
    let is_on = |key| !["null", "false", "off", "no", "0"].contains(&text(key).as_str());
    if is_on("synchronous_mode") && is_on("synchronous_mode_strict") {
        text("synchronous_node_count").parse().unwrap_or(1).max(1)
    } else {
        0
    }
}

/// Fails unless one of these members runs as a primary, from which data that is about to be removed can be cloned.
pub async fn check_has_leader(config: &AgentConfig, members: &[Patroni]) -> Result<()> {
    for member in members {
        if check_scope(&rest(config, member)?, member)
            .await
            .is_ok_and(|status| is_primary(&status) && status.state == "running" && !status.pause)
        {
            return Ok(());
        }
    }
    let scope = members.first().map_or("", |member| &member.scope);
    Err(refusal(format!("cluster {scope} has no reachable leader, or is paused"))
        .with_hint("Check it with \"patronictl list\", then retry."))
}

fn is_primary(status: &Status) -> bool {
    matches!(status.role.as_str(), "primary" | "master")
}

impl Daemon<'_> {
    pub(super) fn file(&self) -> Result<&Path> {
        self.own.config.as_deref().ok_or_else(|| {
            refusal(format!(
                "agent.toml has no [[patroni]] with config, start and stop for cluster {}",
                self.scope()
            ))
        })
    }

    fn disabled_file(&self) -> Result<PathBuf> {
        Ok(format!("{}.pgleap-disabled", self.file()?.display()).into())
    }

    /// Whether [`Daemon::leave`] has begun.
    pub fn has_left(&self) -> bool {
        self.disabled_file().is_ok_and(|file| file.exists())
    }

    /// Fails unless the agent controls this very member, and may remove its files.
    pub fn check_removable(&self, config: &AgentConfig) -> Result<()> {
        let file = self.file()?;
        let context = || format!("cannot read or rename file \"{}\"", file.display());
        let parsed =
            Config::parse(&std::fs::read_to_string(file).with_context(context)?, &file.to_string_lossy())
                .with_context(context)?;
        if parsed.scope != self.patroni.scope || Path::new(&parsed.data_dir) != Path::new(&self.node.data_dir)
        {
            return Err(refusal(format!(
                "\"{}\" in agent.toml is not the configuration of node {}",
                file.display(),
                self.node.name
            )));
        }
        if self.has_left() {
            return Err(refusal(format!(
                "file \"{}\" is left from another operation",
                self.disabled_file()?.display()
            )));
        }
        eaccess(file.parent().unwrap_or(file), AccessFlags::W_OK).with_context(context)?;
        data_dir::outside(config, self.node).map(drop)
    }

    /// Fails if the cluster needs this member to accept writes.
    pub async fn check_dispensable(&self) -> Result<()> {
        let (status, context) =
            (check_scope(self.rest(), &self.patroni).await?, || "could not query Patroni");
        let cluster: Cluster = self.rest().get("/cluster").await.with_context(context)?;
        let required = required_standbys(&self.rest().get("/config").await.with_context(context)?);
        let others = cluster.members.iter().filter(|other| {
            other.name != status.patroni.name
                && other.role != "leader"
                && !other.is_tagged("nosync")
                && matches!(other.state.as_str(), "streaming" | "running")
        });
        if is_primary(&status) {
            Err(refusal(format!("node {} is the leader of its cluster", self.node.name))
                .with_hint("Run \"patronictl switchover\", then retry."))
        } else if others.count() < required as usize {
            Err(refusal(format!(
                "with synchronous_mode_strict, cluster {} cannot commit without node {}",
                self.scope(),
                self.node.name
            ))
            .with_hint("Repair its other standbys, or leave the conversion to \"pgleap finish\"."))
        } else {
            Ok(())
        }
    }

    /// Stops Patroni and its server. Patroni first hands the role of a synchronous standby over.
    pub async fn shut_down(&self, cx: &Context) -> Result<()> {
        self.stop(cx).await?;
        // A paused or killed Patroni leaves its server running.
        ctl::manager(&Node { patroni: None, ..self.node.clone() }).stop(StopMode::Fast).await
    }

    /// Stops the member so that it cannot start again. Before `finish`, one that was promoted in the last moment is restarted.
    pub async fn leave(&self, cx: &Context) -> Result<()> {
        if self.file()?.exists() {
            rename(self.file()?, &self.disabled_file()?)?;
        }
        self.shut_down(cx).await?;
        let data_dir = Path::new(&self.node.data_dir);
        if !cx.finishing && data_dir.join("PG_VERSION").exists() && !standby::is_configured(data_dir) {
            self.join(cx).await?;
            return Err(refusal(format!(
                "node {} was promoted while it was being stopped, and has been restarted",
                self.node.name
            )));
        }
        Ok(())
    }

    /// Whether the member leads, or streams from its leader.
    pub async fn has_joined(&self) -> bool {
        self.rest().get::<Value>("/patroni").await.is_ok_and(|status| {
            let is_primary = status["role"] == "primary" || status["role"] == "master";
            // Patroni 3.0 does not report the state of replication.
            let is_silent =
                status["patroni"]["version"].as_str().is_some_and(|version| version.starts_with("3.0."));
            status["patroni"]["scope"] == self.scope()
                && status["state"] == "running"
                && (is_primary || is_silent || status["replication_state"] == "streaming")
        })
    }

    /// Starts Patroni, which clones an empty data directory, and waits until the member has joined.
    pub async fn join(&self, cx: &Context) -> Result<()> {
        if self.has_left() {
            rename(&self.disabled_file()?, self.file()?)?;
        }
        if !self.is_running().await.unwrap_or(true) {
            self.start(cx).await?;
        }
        let (mut wait, mut last, mut clones) = (Wait::of(JOIN_TIMEOUT), Value::Null, 0);
        while !self.has_joined().await {
            let status: Value = self.rest().get("/patroni").await.unwrap_or_default();
            let state = status["state"].as_str().unwrap_or("not responding");
            if status["state"] != last["state"] {
                cx.report.progress(0, 0, "", format!("Patroni of node {}: {state}", self.node.name).as_str());
                clones += u32::from(state == "creating replica");
            }
            if matches!(state, "creating replica" | "starting")
                || status["xlog"]["replayed_location"] != last["xlog"]["replayed_location"]
            {
                wait.restart();
            }
            if clones > MAX_CLONES || !wait.again().await {
                return Err(refusal(format!(
                    "node {} has not joined cluster {}: {state}",
                    self.node.name,
                    self.scope()
                ))
                .with_hint("Fix the cause in Patroni's log, then retry."));
            }
            last = status;
        }
        Ok(())
    }
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    durable::rename(from, to).with_context(|| format!("could not rename file \"{}\"", from.display()))
}
