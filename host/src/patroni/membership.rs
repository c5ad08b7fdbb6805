//! Takes a member out of its Patroni cluster, and lets one join.
//!
//! The configuration file of a member that has left is renamed. Otherwise a reboot would start its Patroni, and
//! `patronictl reinit` would empty tablespace directories that the new cluster uses by then.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{AccessFlags, eaccess};
use pgleap_common::patroni::{Cluster, Config, Status};
use pgleap_proto::node::{Node, Patroni};
use pgleap_system::config::AgentConfig;
use pgleap_system::context::Context;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use serde_json::Value;

use super::links::is_same;
use super::{Daemon, check_scope, open, rest};
use crate::pg::ctl::{self, StopMode};
use crate::pg::{data_dir, standby};

/// How long a joining member may be neither cloning, replaying nor streaming.
const JOIN_TIMEOUT: Duration = Duration::from_secs(180);
/// Patroni repeats a failed clone or start indefinitely.
const MAX_ATTEMPTS: u32 = 3;

fn refusal(message: impl Into<String>) -> StepError {
    StepError::new(Code::MemberNotConverted, message)
}

pub(super) fn is_on(dynamic: &Value, key: &str) -> bool {
    let text = dynamic[key].to_string().trim_matches('"').to_lowercase();
    !["null", "false", "off", "no", "0"].contains(&text.as_str())
}

/// How many standbys a commit requires according to a dynamic configuration.
pub fn required_standbys(dynamic: &Value) -> u32 {
    // Patroni lowers synchronous_node_count to the number of standbys that it has, but not below one.
    u32::from(is_on(dynamic, "synchronous_mode") && is_on(dynamic, "synchronous_mode_strict"))
}

/// The member's slot, if a dynamic configuration has Patroni keep it after the member has left.
pub fn permanent_slot(dynamic: &Value, member: &str) -> Option<String> {
    let escape = |c: char| match c {
        'a'..='z' | '0'..='9' => c.to_string(),
        '_' | '-' | '.' => "_".to_owned(),
        _ => format!("u{:04}", u32::from(c)),
    };
    let mut slot = String::from_iter(member.to_lowercase().chars().map(escape));
    slot.truncate(63);
    let keys = ["slots", "permanent_slots", "permanent_replication_slots"];
    keys.iter().any(|key| dynamic[key].get(&slot).is_some()).then_some(slot)
}

/// Whether a member other than `leaving` can be the synchronous standby. `senders` are the rows of the leader's
/// `pg_stat_replication`; the state `running` of a member does not mean that it streams.
fn has_other_standby(cluster: &Cluster, senders: &Value, leaving: &str) -> bool {
    cluster.members.iter().any(|member| {
        let tag =
            |name| member.tags.get(name).map(|value| value.to_string().trim_matches('"').to_lowercase());
        let streams = |row: &Value| row["application_name"] == member.name && row["state"] == "streaming";
        member.name != leaving
            && tag("nosync").is_none_or(|value| value == "false")
            && tag("sync_priority")
                .is_none_or(|value| value.parse::<i64>().is_ok_and(|priority| priority > 0))
            && senders.as_array().is_some_and(|rows| rows.iter().any(streams))
    })
}

/// Fails unless Patroni can start a clone whose configuration is outside its data directory. It creates neither the
/// directory nor the rules: it would take its leader's backup of them, which may be the fence.
pub fn check_config_dir(node: &Node) -> Result<()> {
    let directory = Path::new(&node.config_file).parent().filter(|path| !path.starts_with(&node.data_dir));
    match directory {
        Some(path) if eaccess(path, AccessFlags::W_OK).is_err() || !path.join("pg_hba.conf").is_file() => {
            Err(refusal(format!("Patroni could not start node {} with config_dir \"{}\"", node.name, path.display()))
                .with_hint("Create the directory for the user that runs PostgreSQL, put a pg_hba.conf into it, and try again."))
        }
        _ => Ok(()),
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

/// The name of a member's file once it has left.
pub fn disabled(file: &Path) -> PathBuf {
    format!("{}.pgleap-disabled", file.display()).into()
}

pub(crate) fn is_primary(status: &Status) -> bool {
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

    pub(super) fn disabled_file(&self) -> Result<PathBuf> {
        self.file().map(disabled)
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
        if parsed.scope != self.patroni.scope || !is_same(&parsed.data_dir, &self.node.data_dir) {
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

    /// Fails if the cluster needs this member to accept writes, or would retain WAL for it indefinitely.
    pub async fn check_dispensable(&self, config: &AgentConfig) -> Result<()> {
        let (status, context) =
            (check_scope(self.rest(), &self.patroni).await?, || "could not query Patroni");
        let cluster: Cluster = self.rest().get("/cluster").await.with_context(context)?;
        let dynamic: Value = self.rest().get("/config").await.with_context(context)?;
        let name = super::member_name(self.rest(), &status, &cluster).await;
        let is_strict = required_standbys(&dynamic) > 0;
        let leader: Value = match cluster.members.iter().find(|member| is_strict && member.role == "leader") {
            Some(leader) => {
                open(config, self.scope(), &leader.api_url)?.get("/patroni").await.with_context(context)?
            }
            None => Value::Null,
        };
        if is_primary(&status) {
            Err(refusal(format!("node {} is the leader of its cluster", self.node.name))
                .with_hint("Run \"patronictl switchover\", then retry."))
        } else if let Some(slot) = permanent_slot(&dynamic, &name) {
            Err(refusal(format!(
                "permanent slot \"{slot}\" would retain all WAL without node {}",
                self.node.name
            ))
            .with_hint("Remove it from \"slots\" with \"patronictl edit-config\", then retry."))
        } else if is_strict && !has_other_standby(&cluster, &leader["replication"], &name) {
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
        self.stop_server().await
    }

    /// Pauses the cluster of these `members`, and stops the server. Waits until a leader has given up its lock.
    pub async fn stop_without_failover(&self, config: &AgentConfig, members: &[Patroni]) -> Result<()> {
        if !self.is_running().await? {
            return Ok(());
        }
        self.patch(&serde_json::json!({"pause": true})).await?;
        self.wake_all(config).await;
        let wait = Wait::of(JOIN_TIMEOUT);
        for member in members {
            while check_scope(&rest(config, member)?, member).await.is_ok_and(|status| !status.pause) {
                if !wait.again().await {
                    let message = format!("the old member at {} has not been paused", member.rest);
                    return Err(StepError::new(Code::PatroniTakeoverFailed, message)
                        .with_hint("Fix the cause in Patroni's log, then retry."));
                }
            }
        }
        self.stop_server().await?;
        // A leader key that is not released expires.
        while self.observe().await?.is_some_and(|own| own.member.role == "leader") && wait.again().await {
            self.wake().await?;
        }
        Ok(())
    }

    /// A paused or killed Patroni leaves its server running.
    pub async fn stop_server(&self) -> Result<()> {
        ctl::manager(&Node { patroni: None, ..self.node.clone() }).stop(StopMode::Fast).await
    }

    pub(super) fn disable(&self) -> Result<()> {
        if self.file()?.exists() { rename(self.file()?, &self.disabled_file()?) } else { Ok(()) }
    }

    /// Stops the member so that it cannot start again. Before `finish`, one that was promoted in the last moment is restarted.
    pub async fn leave(&self, cx: &Context) -> Result<()> {
        self.disable()?;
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

    /// Whether the member leads, or streams from its leader if it is meant to.
    pub async fn has_joined(&self) -> bool {
        self.rest().get::<Value>("/patroni").await.is_ok_and(|status| {
            let is_primary = status["role"] == "primary" || status["role"] == "master";
            // Patroni 3.0 does not report the state of replication.
            let is_silent =
                status["patroni"]["version"].as_str().is_some_and(|version| version.starts_with("3.0."));
            status["patroni"]["scope"] == self.scope()
                && status["state"] == "running"
                && (is_primary
                    || is_silent
                    || status["replication_state"] == "streaming"
                    || status["tags"]["nostream"] == true)
        })
    }

    /// Why a failover could not choose this member. Nothing is said about one whose tags forbid that.
    pub async fn election_obstacle(&self) -> Result<Option<&'static str>> {
        check_scope(self.rest(), &self.patroni).await?;
        let status: Value =
            self.rest().get("/patroni").await.with_context(|| "could not get Patroni's status")?;
        let tags = &status["tags"];
        let has_no_priority = tags["failover_priority"].as_i64().is_some_and(|priority| priority < 1);
        Ok(if status["pause"] == true {
            Some("the cluster is paused")
        } else if is_on(tags, "nofailover") || has_no_priority {
            None
        } else if status["watchdog_failed"] == true {
            Some("its watchdog is required, and does not work")
        } else {
            (!self.has_joined().await).then_some("it does not stream from the leader")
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
        let (mut wait, mut last, mut attempts) = (Wait::of(JOIN_TIMEOUT), Value::Null, 0);
        while !self.has_joined().await {
            let status: Value = self.rest().get("/patroni").await.unwrap_or_default();
            let state = status["state"].as_str().unwrap_or("not responding");
            if status["state"] != last["state"] {
                cx.report.progress(0, 0, "", format!("Patroni of node {}: {state}", self.node.name).as_str());
                attempts += u32::from(matches!(state, "creating replica" | "start failed"));
            }
            if matches!(state, "creating replica" | "starting")
                || status["xlog"]["replayed_location"] != last["xlog"]["replayed_location"]
            {
                wait.restart();
            }
            if attempts > MAX_ATTEMPTS || !wait.again().await {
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

pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    durable::rename(from, to).with_context(|| format!("could not rename file \"{}\"", from.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_streaming_member_keeps_strict_mode_working() {
        for (tags, state, expected) in [
            (json!({"sync_priority": 2}), "streaming", true),
            (json!({}), "startup", false),
            (json!({"nosync": true}), "streaming", false),
            (json!({"sync_priority": 0}), "streaming", false),
        ] {
            let members =
                json!({"members": [{"name": "db2"}, {"name": "db3", "state": "running", "tags": tags}]});
            let rows = [("db2", "streaming"), ("db3", state), ("pgleap", "streaming")];
            let rows = json!(rows.map(|(name, state)| json!({"application_name": name, "state": state})));
            assert_eq!(
                has_other_standby(&serde_json::from_value(members).unwrap(), &rows, "db2"),
                expected,
                "{tags}"
            );
        }
    }

    #[test]
    fn permanent_slot_is_found_by_the_name_of_its_member() {
        let dynamic = json!({"slots": {"db_2_dc1": {"type": "physical"}}});
        assert_eq!(permanent_slot(&dynamic, "DB-2.dc1").as_deref(), Some("db_2_dc1"));
        assert_eq!(permanent_slot(&dynamic, "db3"), None);
    }

    #[test]
    fn separate_config_dir_must_have_its_rules() {
        let root = tempfile::tempdir().unwrap();
        let mut node = Node { data_dir: "/srv/18".into(), ..Node::default() };
        check_config_dir(&node).unwrap();
        node.config_file = root.path().join("postgresql.conf").display().to_string();
        assert!(check_config_dir(&node).unwrap_err().is(Code::MemberNotConverted));
        std::fs::write(root.path().join("pg_hba.conf"), "").unwrap();
        check_config_dir(&node).unwrap();
    }
}
