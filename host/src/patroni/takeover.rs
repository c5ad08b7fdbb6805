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
use pgleap_system::wait::Wait;
use serde_json::{Value, json};

use super::daemon::DYNAMIC_CONFIG_CACHE;
use super::links;
use super::membership::{disabled, is_on, is_primary, rename};
use super::port::HeldPort;
use super::takeover_files::{lost_edit, member_file, set_options};
use super::{Daemon, keys, rest, takeover_pin as pin};
use crate::pg::ctl::{self, ServerState};
use crate::pgbackrest::PgBackRest;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Instead, on a host that reaches no other member. Its Patroni waits for the DCS.
const ISOLATED_TIMEOUT: Duration = Duration::from_secs(900);
/// How long the leader's agent may take to pin the synchronous standbys.
const PIN_TIMEOUT: Duration = Duration::from_secs(40);
/// The key of the dynamic configuration that distinguishes pgleap's pause from the operator's.
pub(super) const OWN_PAUSE: &str = "pgleap_paused";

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
        // A member that was cloned meanwhile has none yet. The tests at the end report a failure.
        if let Some(backups) = &cx.config.installation.backups
            && let Err(error) = PgBackRest(&backups.new).create_stanza().await
        {
            cx.report.log("pgleap", error.to_string());
        }
        if old.has_left() {
            rename(&old.disabled_file()?, format!("{}.{}", old.file()?.display(), old.node.major).as_ref())?;
        }
        // A member that is down needs the pause of its scope when it returns.
        let cluster: Cluster = after.rest().get("/cluster").await.unwrap_or_default();
        if self.statuses(old.scope()).await.len() == self.members.len()
            && let Some(leader) = cluster.members.iter().find(|member| member.role == "leader")
            && let Err(error) =
                keys::remove(new.takeover()?, &new.disabled_file()?, new.scope(), Some(&leader.name)).await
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

    async fn is_isolated(&self) -> bool {
        let others = self.members.iter().filter(|at| **at != self.old.patroni);
        let others = join_all(others.map(|at| new_member(&self.cx.config, self.new.node, at))).await;
        !others.is_empty() && others.iter().all(Option::is_none)
    }

    /// Stops the new service, and writes the file of the old one.
    async fn leave(&self, before: &Daemon<'_>) -> Result<Option<HeldPort>> {
        let Takeover { cx, old, new, .. } = self;
        let text = new.file_after_takeover(old)?;
        new.move_links(cx).await?;
        if !before.has_left() {
            before.start(cx).await?;
            self.until("responded", || async { before.is_running().await.unwrap_or(false) }).await?;
            if self.statuses(old.scope()).await.is_empty() {
                keys::remove(new.takeover()?, &old.disabled_file()?, old.scope(), None).await?;
            }
            let dynamic = self.pause(before).await?;
            self.until("been paused on all members", || async {
                cached(new.node)
                    .is_ok_and(|cached| cached["pause"] == true && cached[pin::KEY] == dynamic[pin::KEY])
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

    /// Pauses the new cluster, and has its synchronous standbys pinned. Returns the resulting dynamic configuration.
    async fn pause(&self, daemon: &Daemon<'_>) -> Result<Value> {
        let no_leader = |what: &str| {
            StepError::new(Code::PatroniTakeoverFailed, format!("the leader of the new cluster {what}"))
                .with_hint("Retry when the cluster has a leader whose agent is running.")
        };
        if daemon.dynamic().await?["pause"] != true {
            if !self.statuses(daemon.scope()).await.iter().any(is_primary) {
                return Err(no_leader("does not respond"));
            }
            daemon.patch(&json!({"pause": true, OWN_PAUSE: true, pin::KEY: null})).await?;
        }
        let wait = Wait::of(PIN_TIMEOUT);
        loop {
            let dynamic = daemon.dynamic().await?;
            daemon.wake_all(&self.cx.config).await;
            if is_on(&dynamic, "synchronous_mode") && dynamic[pin::KEY].is_null() {
                let cluster = daemon.rest().get("/cluster").await;
                let cluster = cluster.with_context(|| "could not list Patroni's members")?;
                daemon.patch(&json!({pin::KEY: pin::request(&cluster)})).await?;
            } else if dynamic["pause"] == true && !pin::is_pending(&dynamic) {
                return Ok(dynamic);
            }
            // Each round has all members run a cycle.
            tokio::time::sleep(Duration::from_secs(1)).await;
            if wait.is_over() {
                // While no member has moved, Patroni can fail over automatically.
                if self.statuses(self.old.scope()).await.is_empty() {
                    daemon.resume_after_takeover().await?;
                }
                return Err(no_leader("has not pinned its synchronous standbys"));
            }
        }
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
        let (mut wait, isolated) = (Wait::of(TIMEOUT), Wait::of(ISOLATED_TIMEOUT));
        while !is_done().await {
            if wait.left() < TIMEOUT / 2 && !isolated.is_over() && self.is_isolated().await {
                wait.restart();
            }
            if !wait.again().await {
                let message = format!("Patroni of node {} has not {what}", self.new.node.name);
                return Err(StepError::new(Code::PatroniTakeoverFailed, message)
                    .with_detail("The cluster may be paused until the finish is complete.")
                    .with_hint("Fix the cause in Patroni's log, then retry."));
            }
        }
        Ok(())
    }
}

/// The status at this address, unless an old member responds there.
pub(super) async fn new_member(config: &AgentConfig, node: &Node, at: &Patroni) -> Option<Status> {
    let status: Status = rest(config, at).ok()?.get("/patroni").await.ok()?;
    [0, node.major].contains(&(status.server_version / 10_000)).then_some(status)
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

    /// Whether Patroni publishes the member in Consul's DNS, which it does not by default.
    pub fn registers_service(&self) -> bool {
        let file = self.text().ok().and_then(|text| document(&text, "").ok());
        file.is_none_or(|file| is_on(&file["consul"], "register_service"))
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

    /// Has the installer's links lead to the new directories. The old member is stopped by now.
    async fn move_links(&self, cx: &Context) -> Result<()> {
        let TakeoverConfig { links, move_links, .. } = self.takeover()?;
        if links.iter().all(|(link, target)| links::is_same(link, target)) {
            return Ok(());
        }
        links::carry_neighbors(links, &self.node.data_dir)?;
        self.command(cx, "move_links", move_links).await
    }

    fn text(&self) -> Result<String> {
        let file = if self.has_left() { self.disabled_file()? } else { self.file()?.to_owned() };
        std::fs::read_to_string(&file).with_context(|| format!("could not read file \"{}\"", file.display()))
    }

    fn file_after_takeover(&self, old: &Daemon<'_>) -> Result<String> {
        let own = Config::parse(&self.text()?, &self.file()?.to_string_lossy())
            .with_context(|| "could not take over the old service")?;
        let own = Config { rest: Some(self.rest().address().clone()), ..own };
        member_file(&old.text()?, &old.file()?.to_string_lossy(), &own, self.takeover()?)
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

    pub(super) async fn dynamic(&self) -> Result<Value> {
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
            self.patch(&json!({"pause": null, OWN_PAUSE: null, pin::KEY: null})).await?;
        } else if dynamic[pin::KEY].is_object() {
            self.patch(&json!({pin::KEY: null})).await?;
        }
        Ok(())
    }
}
