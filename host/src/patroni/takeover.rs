//! Moves a new member to the service, file and scope of the stopped old one, while PostgreSQL keeps running.
//!
//! The cluster is paused from the first move until after the last, so neither scope promotes a standby. A Patroni that
//! finds no configuration in the DCS uses its cache, which has the pause. See also [`super::takeover_guard`].

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::patroni::{Cluster, Config, PATCH, PUT, Status, document};
use pgleap_proto::node::{Node, Patroni};
use pgleap_system::config::{AgentConfig, TakeoverConfig};
use pgleap_system::context::Context;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::program::Program;
use pgleap_system::wait::Wait;
use serde_json::{Value, json};

use super::daemon::DYNAMIC_CONFIG_CACHE;
use super::membership::{disabled, is_on, is_primary, rename};
use super::port::HeldPort;
use super::takeover_files::{lost_edit, member_file, set_options};
use super::{Daemon, rest};
use crate::pg::ctl::{self, ServerState};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The key of the dynamic configuration that distinguishes pgleap's pause from the operator's.
pub(super) const OWN_PAUSE: &str = "pgleap_paused";
const STRICT: &str = "synchronous_mode_strict";
/// Has the operator's value of [`STRICT`] in an array, because a patch cannot store null.
const SAVED_STRICT: &str = "pgleap_strict";

/// The move of one member.
pub struct Takeover<'a> {
    /// The step.
    pub cx: &'a Context,
    /// The old member.
    pub old: &'a Daemon<'a>,
    /// The new member, at the address in the fleet file.
    pub new: &'a Daemon<'a>,
    /// The old cluster's addresses, at which the new members respond by now.
    pub members: &'a [Patroni],
}

impl Takeover<'_> {
    /// Continues wherever an earlier attempt has stopped.
    pub async fn run(&self) -> Result<()> {
        let Takeover { cx, old, new, .. } = self;
        let address = |scope: &Daemon<'_>, at: &Daemon<'_>| Patroni {
            scope: scope.scope().to_owned(),
            rest: at.patroni.rest.clone(),
        };
        let (before, between) = (address(new, old), address(old, new));
        let daemon = |address| Daemon::of(&cx.config, new.node, address);
        // The old service starts on the spare port, so that the agent can hold the checks until it has its role.
        let (before, between, after) = (daemon(&before)?, daemon(&between)?, daemon(&old.patroni)?);
        if !after.is_running().await.unwrap_or(false) {
            let mut held = None;
            if !between.is_running().await.unwrap_or(false) {
                held = self.leave(&before).await?;
                between.start(cx).await?;
            }
            self.enter(&between).await?;
            between.move_rest_port(&after, held).await?;
        }
        if new.holds_address() {
            new.command(cx, "release_address", &new.takeover()?.release_address).await?;
        }
        let options = &new.takeover()?.option;
        set_options(options)?;
        for option in options {
            cx.report.log(
                "pgleap",
                format!("set {}={} in \"{}\"", option.name, option.value, option.file.display()),
            );
        }
        if old.has_left() {
            rename(&old.disabled_file()?, format!("{}.{}", old.file()?.display(), old.node.major).as_ref())?;
        }
        // A member that is down needs the pause of its scope when it returns.
        let cluster: Cluster = after.rest().get("/cluster").await.unwrap_or_default();
        if self.statuses(old.scope()).await.len() == self.members.len()
            && let Some(leader) = cluster.members.iter().find(|member| member.role == "leader")
            && let Err(error) = self.remove_keys(old.file()?, new.scope(), &leader.name).await
        {
            cx.report.log("pgleap", Code::DcsKeysRemain.annotate(error.to_string()));
        }
        Ok(())
    }

    /// The new members that respond in this scope.
    async fn statuses(&self, scope: &str) -> Vec<Status> {
        let all =
            join_all(self.members.iter().map(|at| new_member(&self.cx.config, self.new.node, at))).await;
        all.into_iter().flatten().filter(|status| status.patroni.scope == scope).collect()
    }

    /// Stops the new service, and writes the file of the old one.
    async fn leave(&self, before: &Daemon<'_>) -> Result<Option<HeldPort>> {
        let Takeover { cx, old, new, .. } = self;
        let text = new.file_after_takeover(old)?;
        if !before.has_left() {
            before.start(cx).await?;
            self.until("responded", || async { before.is_running().await.unwrap_or(false) }).await?;
            // Without the name of its leader, patronictl refuses to remove a cluster that has one.
            if self.statuses(old.scope()).await.is_empty() {
                self.remove_keys(new.file()?, old.scope(), "").await?;
            }
            let dynamic = before.dynamic().await?;
            if dynamic["pause"] != true {
                let cluster: Cluster = before
                    .rest()
                    .get("/cluster")
                    .await
                    .with_context(|| "could not list Patroni's members")?;
                let leader =
                    self.statuses(new.scope()).await.into_iter().find(is_primary).ok_or_else(|| {
                        StepError::new(
                            Code::PatroniTakeoverFailed,
                            "the leader of the new cluster does not respond",
                        )
                        .with_hint("Retry when the cluster has a leader.")
                    })?;
                for name in strict_mode_obstacles(&dynamic, &leader, &cluster) {
                    cx.report
                        .log("pgleap", format!("not setting {STRICT}, because \"{name}\" is not a member"));
                }
                before.patch(&pause(&dynamic, &leader, &cluster)).await?;
            }
            before.wake_all(&cx.config).await;
            self.until("been paused on all members", || async {
                cached(new.node).is_ok_and(|dynamic| dynamic["pause"] == true)
                    && self.statuses(new.scope()).await.iter().all(|status| status.pause)
            })
            .await?;
            rename(new.file()?, &new.disabled_file()?)?;
        }
        // The service would fail on an incomplete file, which the next attempt replaces.
        let context = || format!("could not write the file of Patroni for node {}", new.node.name);
        let model = old.disabled_file()?.metadata().with_context(context)?;
        durable::stage(old.file()?, text.as_bytes(), &model).with_context(context)?;
        durable::sync_parent(old.file()?).with_context(context)?;
        before.stop_and_hold(cx).await
    }

    /// Waits until the member has its role in the old scope.
    async fn enter(&self, daemon: &Daemon<'_>) -> Result<()> {
        self.until("started in the old service", || async { daemon.is_running().await.unwrap_or(false) })
            .await?;
        if !daemon.dynamic().await.is_ok_and(|dynamic| dynamic.is_object()) {
            let sent = daemon.rest().change(PUT, "/config", &cached(daemon.node)?).await;
            // Patroni 3.0 cannot create the key on request. Its leader does that, from the cache.
            if !daemon.rest().get::<Status>("/patroni").await.is_ok_and(|status| status.pause) {
                sent.with_context(|| "could not write Patroni's dynamic configuration")?;
            }
        }
        let joined = self
            .until("joined the old scope", || async {
                // A paused Patroni does not start it, for example after a reboot. After a failover, it must not start as a primary.
                if ctl::state(daemon.node).await == Ok(ServerState::Stopped)
                    && self.statuses(daemon.scope()).await.iter().all(|status| status.pause)
                    && !daemon
                        .dynamic()
                        .await
                        .is_ok_and(|dynamic| dynamic.is_object() && dynamic["pause"] != true)
                {
                    let _ = daemon.restart().await;
                }
                let _ = daemon.wake().await;
                let status: Status = daemon.rest().get("/patroni").await.unwrap_or_default();
                let own = daemon
                    .observe()
                    .await
                    .ok()
                    .flatten()
                    .filter(|view| view.config || !is_primary(&status))
                    .map(|view| view.member);
                status.state == "running"
                    && own.is_some_and(|own| (own.role == "leader") == is_primary(&status))
            })
            .await;
        if joined.is_err() && ctl::state(daemon.node).await == Ok(ServerState::Stopped) {
            return joined.map_err(|error| {
                error.with_hint(
                    "Patroni has not started the server. Fix the cause in the logs of both, then retry.",
                )
            });
        }
        joined
    }

    async fn until<F: Future<Output = bool>>(&self, what: &str, is_done: impl Fn() -> F) -> Result<()> {
        let wait = Wait::of(TIMEOUT);
        while !is_done().await {
            if !wait.again().await {
                let message = format!("Patroni of node {} has not {what}", self.new.node.name);
                return Err(StepError::new(Code::PatroniTakeoverFailed, message)
                    .with_detail("The cluster may be paused until the finish is complete.")
                    .with_hint("Fix the cause in Patroni's log, then retry."));
            }
        }
        Ok(())
    }

    /// The REST API cannot do this, and `patronictl` reads its confirmations from standard input.
    async fn remove_keys(&self, file: &Path, scope: &str, leader: &str) -> Result<()> {
        let script = r#"printf '%s\n' "$2" 'Yes I am aware' "$3" | "$0" -c "$1" remove -- "$2""#;
        let (patronictl, file) = (self.new.takeover()?.patronictl.to_string_lossy(), file.to_string_lossy());
        let program = Program::new("/bin/sh").args(["-c", script, &patronictl, &file, scope, leader]);
        program.env("LC_ALL", "C.UTF-8").run().await.map(drop).map_err(|error| {
            error
                .context(format!("could not remove the keys of cluster {scope} from the DCS"))
                .with_hint("If it still has a leader, stop that member, wait for its ttl, then retry.")
        })
    }
}

/// The status at this address, unless an old member responds there.
pub(super) async fn new_member(config: &AgentConfig, node: &Node, at: &Patroni) -> Option<Status> {
    let status: Status = rest(config, at).ok()?.get("/patroni").await.ok()?;
    [0, node.major].contains(&(status.server_version / 10_000)).then_some(status)
}

/// A leader whose members have left its scope would commit without them, unless it is in strict mode.
fn needs_strict_mode(dynamic: &Value) -> bool {
    is_on(dynamic, "synchronous_mode") && !is_on(dynamic, STRICT)
}

/// The leader's WAL receivers that are not members. In strict mode, commits could wait for one of them instead of a member.
pub fn strict_mode_obstacles(dynamic: &Value, member: &Status, cluster: &Cluster) -> Vec<String> {
    if !needs_strict_mode(dynamic) || !is_primary(member) {
        return Vec::new();
    }
    let names =
        member.replication.iter().map(|sender| sender["application_name"].as_str().unwrap_or_default());
    // Those of pgleap end before the takeover.
    let names = names.filter(|name| name.split('_').next() != Some("pgleap"));
    names
        .filter(|name| cluster.members.iter().all(|member| member.name != *name))
        .map(str::to_owned)
        .collect()
}

/// The patch that pauses the cluster.
fn pause(dynamic: &Value, leader: &Status, cluster: &Cluster) -> Value {
    let mut patch = json!({"pause": true, OWN_PAUSE: true});
    if needs_strict_mode(dynamic)
        && !leader.replication.is_empty()
        && strict_mode_obstacles(dynamic, leader, cluster).is_empty()
    {
        patch[STRICT] = json!(true);
        patch[SAVED_STRICT] = json!([dynamic[STRICT]]);
    }
    patch
}

pub(super) fn undo_strict_mode(dynamic: &Value) -> Option<Value> {
    Some(json!({STRICT: dynamic[SAVED_STRICT].get(0)?, SAVED_STRICT: null}))
}

pub(super) fn cached(node: &Node) -> Result<Value> {
    let file = Path::new(&node.data_dir).join(DYNAMIC_CONFIG_CACHE);
    let context = || format!("could not read file \"{}\"", file.display());
    serde_json::from_slice(&std::fs::read(&file).with_context(context)?).with_context(context)
}

impl Daemon<'_> {
    pub(super) fn takeover(&self) -> Result<&TakeoverConfig> {
        self.own.takeover.as_ref().ok_or_else(|| {
            let message = format!("agent.toml has no [patroni.takeover] for cluster {}", self.scope());
            StepError::new(Code::PatroniCommandMissing, message)
                .with_hint("Add it, restart the agent, then retry.")
        })
    }

    /// Whether the member will take over the service of an old one.
    pub fn takes_over(&self) -> bool {
        self.own.takeover.is_some()
    }

    /// Whether Patroni may publish the member in Consul's DNS. Its environment can set what the file leaves open.
    pub fn registers_service(&self) -> bool {
        let file = self.text().ok().and_then(|text| document(&text, "").ok());
        file.is_none_or(|file| !file["consul"].is_null() && file["consul"]["register_service"] != false)
    }

    /// Whether a virtual address follows the leader of the scope that this member takes over.
    pub fn holds_address(&self) -> bool {
        self.takeover().is_ok_and(|takeover| !takeover.hold_address.is_empty())
    }

    /// Keeps that address on this host, if it is here, until the member has joined the scope.
    pub async fn hold_address(&self, cx: &Context) -> Result<()> {
        if self.holds_address() {
            self.command(cx, "hold_address", &self.takeover()?.hold_address).await?;
        }
        Ok(())
    }

    fn text(&self) -> Result<String> {
        let file = if self.has_left() { self.disabled_file()? } else { self.file()?.to_owned() };
        std::fs::read_to_string(&file).with_context(|| format!("could not read file \"{}\"", file.display()))
    }

    fn file_after_takeover(&self, old: &Daemon<'_>) -> Result<String> {
        let own = Config::parse(&self.text()?, &self.file()?.to_string_lossy())
            .with_context(|| "could not take over the old service")?;
        let own = Config { rest: Some(self.rest().address().clone()), ..own };
        member_file(&old.text()?, &old.file()?.to_string_lossy(), &own, &self.takeover()?.replace)
    }

    /// Fails if this member is meant to take over the old one's file, and could not, or would lose an edit.
    pub fn check_takeover(&self, config: &AgentConfig) -> Result<()> {
        let Some(takeover) = &self.own.takeover else { return Ok(()) };
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let files = config.patroni.iter().filter_map(|entry| entry.config.clone());
        let mut files = files
            .flat_map(|file| [disabled(&file), file])
            .filter_map(|file| Config::parse(&read(&file), "").ok());
        let old = files.find(|file| {
            takeover.replace.get(file.data_dir.trim_end_matches('/')) == Some(&self.node.data_dir)
        });
        let old = old.ok_or_else(|| {
            StepError::unspecified(
                "[patroni.takeover] does not replace the data_dir of the old member's file",
            )
        })?;
        let address = Patroni { scope: old.scope, ..self.patroni.clone() };
        let old = Daemon::of(config, self.node, &address)?;
        let texts =
            [read(&self.file()?.with_extension("generated")), self.text()?, self.file_after_takeover(&old)?];
        let [generated, edited, kept] = texts.map(|text| document(&text, "").unwrap_or_default());
        match lost_edit(&generated, &edited, &kept).filter(|_| generated.is_object()) {
            None => Ok(()),
            Some(key) => Err(StepError::new(
                Code::PatroniFileMismatch,
                format!("the change of {key} in \"{}\" would be lost", self.file()?.display()),
            )
            .with_hint(format!("Make it in \"{}\" too.", old.file()?.display()))),
        }
    }

    async fn dynamic(&self) -> Result<Value> {
        self.rest().get("/config").await.with_context(|| "could not read Patroni's dynamic configuration")
    }

    pub(super) async fn patch(&self, patch: &Value) -> Result<()> {
        self.rest()
            .change(PATCH, "/config", patch)
            .await
            .map(drop)
            .with_context(|| "could not send a request to Patroni")
    }

    /// Ends the pause of a takeover, if there is one.
    pub async fn resume_after_takeover(&self) -> Result<()> {
        let dynamic = self.dynamic().await?;
        if dynamic[OWN_PAUSE] == true {
            let mut patch = undo_strict_mode(&dynamic).unwrap_or_default();
            patch["pause"] = Value::Null;
            patch[OWN_PAUSE] = Value::Null;
            self.patch(&patch).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pgleap_common::patroni::Member;

    use super::*;

    #[test]
    fn strict_mode_is_set_only_if_all_receivers_are_members() {
        let members = ["a", "b", "c"].map(|name| Member { name: name.into(), ..Member::default() });
        let cluster = Cluster { members: members.into(), ..Cluster::default() };
        let synchronous = json!({"synchronous_mode": "quorum", STRICT: "off"});
        for (dynamic, receivers, obstacles, is_set) in [
            (&synchronous, "b c pgleap_1a2b3c_reverse", "", true),
            (&synchronous, "b barman", "barman", false),
            (&synchronous, "", "", false),
            (&json!({"synchronous_mode": true, STRICT: true}), "b barman", "", false),
            (&json!({}), "b barman", "", false),
        ] {
            let replication =
                receivers.split_whitespace().map(|name| json!({"application_name": name})).collect();
            let leader = Status { role: "primary".into(), replication, ..Status::default() };
            assert_eq!(strict_mode_obstacles(dynamic, &leader, &cluster).join(" "), obstacles);
            let patch = pause(dynamic, &leader, &cluster);
            assert_eq!(patch[STRICT] == true, is_set, "{dynamic}: {receivers}");
            assert_eq!(undo_strict_mode(&patch), is_set.then(|| json!({STRICT: "off", SAVED_STRICT: null})));
        }
    }
}
