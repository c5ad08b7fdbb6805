//! The Patroni that creates a new node as a member of a standby cluster. pgleap writes its configuration from
//! the operator's template, starts and stops it with the commands of `[patroni.seed]`, and pauses and queries
//! it through its REST API.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgleap_common::patroni::{Cluster, Member, RestError, Status};
use pgleap_proto::agent::{Complaint, PatroniMember, PatroniSeed};
use pgleap_proto::node::{Conninfo, Node, SeedPatroni};
use pgleap_system::config::{AgentConfig, SeedConfig};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use serde_json::{Value, json};

use super::daemon::{Daemon, MemberView};
use super::template::{Part, Template};
use super::{complaint, complaint_from, cycles, entry, refusal};

/// Name of the template's copy, in the directory that pgleap creates.
const TEMPLATE: &str = "10-template.yml";
/// Name of pgleap's part in that directory. Patroni reads the files in the order of their names, and later
/// files take precedence.
const PART: &str = "90-pgleap.yml";
/// Longest time until every member has applied a pause. It is longer than three cycles of the usual length.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The Patroni of one seed.
pub struct Seed<'n> {
    node: &'n Node,
    patroni: &'n SeedPatroni,
    own: SeedConfig,
    daemon: Daemon<'n>,
}

impl<'n> Seed<'n> {
    /// The Patroni that `agent.toml` and the plan describe. Does not contact it yet.
    pub fn of(config: &AgentConfig, node: &'n Node, patroni: &'n SeedPatroni) -> Result<Seed<'n>> {
        let Some(own) = entry(config, &patroni.entry).and_then(|entry| entry.seed.clone()) else {
            let Complaint { what, cure: hint, .. } = no_entry(node, patroni);
            return Err(StepError::new(Code::PatroniCommandMissing, what)
                .with_hint(hint)
                .with_hint("Then retry."));
        };
        let daemon = Daemon::of_seed(config, node, patroni, &own)?;
        Ok(Seed { node, patroni, own, daemon })
    }

    /// Refuses a template from which Patroni cannot create this node.
    pub fn check_template(&self) -> Result<()> {
        let complaints = match read(&self.own, self.node, self.patroni) {
            Ok((_, complaints)) => complaints,
            Err(problem) => vec![problem],
        };
        let context = format!("Patroni cannot create node {}", self.node.name);
        refusal(Code::PatroniTemplateUnusable, &context, &complaints).map_or(Ok(()), Err)
    }

    /// Writes Patroni's configuration: an exact copy of the template, and pgleap's part.
    pub fn write(&self, remote: &Conninfo, slot: &str, settings: &HashMap<String, String>) -> Result<()> {
        self.check_template()?;
        let (Some(template), Some(directory)) = (&self.own.template, &self.own.config) else { return Ok(()) };
        let text = std::fs::read_to_string(template)
            .with_context(|| format!("could not read file \"{}\"", template.display()))?;
        let parsed = Template::parse(&text, &template.display().to_string())
            .map_err(|message| StepError::new(Code::PatroniTemplateUnusable, message))?;
        let part = parsed.part(&Part { node: self.node, patroni: self.patroni, remote, slot, settings });
        let part = serde_json::to_string_pretty(&part)
            .with_context(|| "could not generate Patroni's configuration")?;
        // JSON is valid YAML.
        let part = format!(
            "# Temporary file written by pgleap. It overrides settings of {}.\n{part}\n",
            template.display()
        );
        pgleap_system::durable::private_directory(directory)
            .and_then(|()| pgleap_system::durable::write(&directory.join(TEMPLATE), text.as_bytes()))
            .and_then(|()| pgleap_system::durable::write(&directory.join(PART), part.as_bytes()))
            .map_err(|error| {
                StepError::from_error(&error)
                    .context(format!(
                        "could not write to directory \"{}\" (config of [patroni.seed] in agent.toml)",
                        directory.display()
                    ))
                    .with_hint("The agent's user must be able to create this directory.")
            })
    }

    /// Whether Patroni's configuration is written.
    pub fn is_written(&self) -> bool {
        self.own.config.as_ref().is_some_and(|directory| directory.join(PART).exists())
    }

    /// Removes Patroni's configuration, so that nothing can start it again.
    pub fn forget(&self) -> Result<()> {
        let Some(directory) = &self.own.config else { return Ok(()) };
        for name in [PART, TEMPLATE] {
            let path = directory.join(name);
            pgleap_system::durable::remove(&path)
                .with_context(|| format!("could not remove file \"{}\"", path.display()))?;
        }
        // The directory stays if it contains other files.
        let _ = std::fs::remove_dir(directory);
        Ok(())
    }

    /// Whether this Patroni runs. Fails if the REST API belongs to another cluster.
    pub async fn is_running(&self) -> Result<bool> {
        self.daemon.is_running().await
    }

    /// The member's state in its cluster; `None` if the cluster does not know the member yet.
    pub async fn observe(&self) -> Result<Option<MemberView>> {
        self.daemon.observe().await
    }

    /// Starts Patroni.
    pub async fn start(&self, cx: &Context) -> Result<()> {
        self.daemon.start(cx).await
    }

    /// Stops Patroni. That also stops PostgreSQL, unless Patroni is paused. Succeeds if Patroni does not run.
    pub async fn stop(&self, cx: &Context) -> Result<()> {
        self.daemon.stop(cx).await
    }

    /// Pauses or resumes every member of the cluster, and waits until they have applied that.
    pub async fn pause(&self, cx: &Context, pause: bool) -> Result<()> {
        let rest = self.daemon.rest();
        let verb = if pause { "pause" } else { "resume" };
        let context = || format!("could not {verb} Patroni of node {}", self.node.name);
        let config: Value = rest.get("/config").await.with_context(context)?;
        if config["pause"].as_bool().unwrap_or(false) != pause {
            let patch = json!({"pause": if pause { json!(true) } else { Value::Null }});
            rest.change(pgleap_common::patroni::PATCH, "/config", &patch).await.with_context(context)?;
            let is = if pause { "paused" } else { "resumed" };
            cx.report.log("pgleap", format!("Patroni of cluster {} is {is}", self.patroni.scope));
        }
        // Members that are already stopped are unreachable.
        cycles(&cx.config, &self.patroni.entry, rest, APPLY_TIMEOUT).await?;
        let status: Status = rest.get("/patroni").await.with_context(context)?;
        if status.pause == pause {
            return Ok(());
        }
        let message = format!("Patroni of node {} does not report that it is {verb}d", self.node.name);
        let error = if pause {
            StepError::new(Code::PatroniDoesNotRelease, message)
        } else {
            StepError::unspecified(message)
        };
        Err(error
            .with_detail("The change may have been reverted outside pgleap.")
            .with_hint(format!("Run \"patronictl {verb}\", then retry.")))
    }

    /// Whether Patroni is paused.
    pub async fn is_paused(&self) -> Result<bool> {
        let status: Status =
            self.daemon.rest().get("/patroni").await.with_context(|| "could not get Patroni's status")?;
        Ok(status.pause)
    }

    /// Waits until a Patroni that was just started responds and has loaded its configuration.
    pub async fn answers(&self) -> Result<()> {
        let wait = Wait::of(APPLY_TIMEOUT);
        loop {
            let last = match self.daemon.rest().get::<Value>("/config").await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            if !wait.again().await {
                return Err(last)
                    .with_context(|| format!("timed out waiting for Patroni of node {}", self.node.name))
                    .map_err(|error| error.with_hint("Check Patroni's log."));
            }
        }
    }

    /// The command that removes the cluster's keys from the DCS.
    pub fn removal(&self) -> String {
        self.daemon.removal()
    }

    /// Where Patroni moves a data directory that it could not finish (its `move_data_directory`).
    pub fn failed(&self) -> PathBuf {
        PathBuf::from(format!("{}.failed", self.node.data_dir.trim_end_matches('/')))
    }
}

fn no_entry(node: &Node, patroni: &SeedPatroni) -> Complaint {
    complaint(
        format!("agent.toml on host {} does not define how to start the Patroni of a seed", node.host),
        format!(
            "Add [patroni.seed] to the [[patroni]] section of cluster {}, and restart the agent.",
            patroni.entry
        ),
    )
}

/// The template, and everything that is wrong with it. Fails if the template cannot be read.
fn read(
    own: &SeedConfig,
    node: &Node,
    patroni: &SeedPatroni,
) -> std::result::Result<(Template, Vec<Complaint>), Complaint> {
    let (Some(template), Some(directory)) = (&own.template, &own.config) else {
        return Err(complaint(
            format!("agent.toml on host {} names no template for a seed", node.host),
            "Add template and config to [patroni.seed], and restart the agent.",
        ));
    };
    let path = template.display().to_string();
    let text = std::fs::read_to_string(template).map_err(|error| {
        complaint(
            format!("could not read file \"{path}\" (template of [patroni.seed] in agent.toml): {error}"),
            "Put the template there, readable by the agent's user.",
        )
    })?;
    let parsed = Template::parse(&text, &path).map_err(|what| complaint(what, "Correct the file."))?;
    let mut complaints = parsed.validate(&path, node, patroni);
    if let Some(foreign_file) = foreign_file(directory) {
        complaints.push(complaint(
            format!(
                "directory \"{}\" (config of [patroni.seed] in agent.toml) contains {foreign_file}",
                directory.display()
            ),
            "Use a directory that is empty or does not exist: Patroni reads every file in it.",
        ));
    }
    Ok((parsed, complaints))
}

/// The name of a file in the directory that pgleap has not written there.
fn foreign_file(directory: &Path) -> Option<String> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        Err(error) => return Some(error.to_string()),
    };
    let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let ours = |name: &String| [TEMPLATE, PART].iter().any(|own| name.starts_with(own));
    names.into_iter().find(|name| !ours(name))
}

/// The facts that `check` needs before anything is changed. If a fact is unknown, the reason is part of the
/// result.
pub async fn seed_facts(config: &AgentConfig, node: &Node, patroni: &SeedPatroni) -> PatroniSeed {
    let mut facts = PatroniSeed::default();
    let Some(own) = entry(config, &patroni.entry).and_then(|entry| entry.seed.clone()) else {
        facts.complaints.push(no_entry(node, patroni));
        return facts;
    };
    facts.commands = true;
    facts.template = own.template.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
    match read(&own, node, patroni) {
        Ok((template, complaints)) => {
            facts.namespace = template.namespace();
            facts.complaints = complaints;
        }
        Err(problem) => facts.complaints.push(problem),
    }
    let rest = match super::open(config, &patroni.entry, &patroni.rest) {
        Ok(rest) => rest,
        Err(error) => {
            facts.complaints.push(complaint_from(error, "Correct [[patroni]] in agent.toml."));
            return facts;
        }
    };
    match rest.get::<Status>("/patroni").await {
        Ok(status) => {
            facts.scope = status.patroni.scope;
            facts.member = status.patroni.name;
            facts.role = status.role;
            facts.paused = status.pause;
            let cluster: Cluster = rest.get("/cluster").await.unwrap_or_default();
            facts.members = cluster.members.iter().map(member).collect();
        }
        Err(RestError::Unreachable { .. }) => {}
        Err(other) => {
            let hint = "Stop the process that listens there, or correct rest in the fleet file.";
            facts.complaints.push(complaint_from(StepError::from_error(&other), hint));
        }
    }
    facts
}

fn member(member: &Member) -> PatroniMember {
    PatroniMember {
        name: member.name.clone(),
        role: member.role.clone(),
        address: member.host.clone(),
        port: member.port.into(),
        nofailover: member.is_tagged("nofailover"),
    }
}

/// The rules for clients in the template of a seed. Empty: it has none, or there is no template.
pub fn seed_rules(config: &AgentConfig, node: &Node, patroni: &SeedPatroni) -> Vec<String> {
    let own = entry(config, &patroni.entry).and_then(|entry| entry.seed.as_ref());
    own.and_then(|own| read(own, node, patroni).ok())
        .map(|(template, _)| template.rules())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(root: &Path) -> AgentConfig {
        let text = format!(
            "host = \"h\"\nlisten = \"127.0.0.1:1\"\nstate_dir = \"/s\"\ntls_dir = \"/t\"\nroots = [\"/r\"]\n[[patroni]]\nscope = \"ledger18\"\n\
             [patroni.seed]\ntemplate = \"{0}/t.yml\"\nconfig = \"{0}/seed\"\nstart = [\"/bin/true\"]\nstop = [\"/bin/true\"]\n",
            root.display()
        );
        toml::from_str(&text).unwrap()
    }

    const TEMPLATE_TEXT: &str = "etcd3: {host: a}\npostgresql: {authentication: {replication: {username: r, password: 's'}}}\nwatchdog: {mode: off}\n";

    #[test]
    fn template_is_copied_verbatim_and_everything_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let config = config(root.path());
        let node = Node { name: "n1".into(), data_dir: "/r/d".into(), ..Node::default() };
        let patroni = SeedPatroni {
            scope: "seed-1".into(),
            rest: "http://127.0.0.1:1".into(),
            entry: "ledger18".into(),
            leader: true,
        };
        let seed = Seed::of(&config, &node, &patroni).unwrap();
        let error = seed.check_template().unwrap_err();
        assert!(error.is(Code::PatroniTemplateUnusable) && error.message.contains("t.yml"), "{error}");
        std::fs::write(root.path().join("t.yml"), TEMPLATE_TEXT).unwrap();
        seed.write(&Conninfo::default(), "slot", &HashMap::new()).unwrap();
        let directory = root.path().join("seed");
        assert_eq!(std::fs::read_to_string(directory.join(TEMPLATE)).unwrap(), TEMPLATE_TEXT);
        let part = std::fs::read_to_string(directory.join(PART)).unwrap();
        assert!(!part.contains("password"), "{part}");
        assert_eq!(pgleap_common::patroni::document(&part, "f").unwrap()["scope"], "seed-1");
        // Writing the configuration again replaces it.
        seed.write(&Conninfo::default(), "slot", &HashMap::new()).unwrap();
        assert!(seed.is_written());
        seed.forget().unwrap();
        seed.forget().unwrap();
        assert!(!seed.is_written() && !directory.exists());
        // Patroni would read every other file in the directory, too.
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("20-other.yml"), "scope: x").unwrap();
        assert!(seed.check_template().unwrap_err().message.contains("20-other.yml"));
        let other = SeedPatroni { entry: "other".into(), ..patroni.clone() };
        assert!(Seed::of(&config, &node, &other).err().unwrap().hint.contains("[patroni.seed]"));
    }
}
