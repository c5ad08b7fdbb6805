//! `pgleap prepare`: the steps of the playbooks `prepare` and `cleanup`. They read JSON on standard input and print
//! JSON without secrets. On a member they start as root, and become Patroni's user before they read any of its files.

mod backups;
mod clients;
mod configure;
mod directories;
mod exporters;
mod findings;
mod fleet_file;
mod haproxy;
mod layout;
mod member;
mod patroni_file;
mod pgbackrest;
mod review;
mod schedules;
mod service;
mod successor;
mod surroundings;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use pgleap_core::fleet::{ClusterSpec, OldNodeSpec, parse_new};
use pgleap_system::error::{Result, StepError, WithContext};
use serde::Deserialize;
use serde_json::json;

use crate::Outcome;
use crate::output::Out;
use member::Member;

/// The generated files on each member. The playbook creates and removes the directory.
const DIRECTORY: &str = "/etc/pgleap/new";
/// The new cluster's Patroni until `finish`.
const UNIT: &str = "pgleap-patroni.service";
const UNITS: &str = "/etc/systemd/system";

#[derive(Debug, Subcommand)]
pub enum Prepare {
    /// On a member: discover Patroni and what surrounds it
    Describe,
    /// Combine the descriptions of all members into a fleet file
    Plan,
    /// On a member: generate the files of the new Patroni and the agent's settings
    Configure {
        /// Only check that this is possible
        #[arg(long)]
        dry_run: bool,
    },
    /// On a member, once all are configured: find the addresses that "status" can try
    Services,
    /// On a member: have its exporters follow the cluster that accepts writes
    #[command(hide = true)]
    Exporters,
    /// In an exporter's unit: start it with the port of that cluster
    #[command(hide = true)]
    Exporter(exporters::Exporter),
    /// Decide from all findings whether the operation may start, and write the plan
    Review,
    /// On a member: revoke the privileges and remove the password that "configure" has added
    Remove,
}

/// Where the new cluster runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Way {
    #[default]
    SideBySide,
    /// On borrowed members, and later on all.
    Borrow,
    /// Only on the borrowed members, which the operator has added for that.
    NewHosts,
}

/// The variables of the playbook, and the results of earlier steps.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Input {
    to: u32,
    bin_dir: String,
    unit: String,
    way: Way,
    /// The operator has named this member to be borrowed.
    is_chosen: bool,
    accepts_no_replica: bool,
    replace: BTreeMap<String, String>,
    members: Vec<fleet_file::Description>,
    fleet: String,
    /// The operator's choice of a new directory for an old one.
    directories: BTreeMap<String, String>,
    /// With `--check`: a temporary directory for the generated files. Nothing else may change. Otherwise empty.
    preview: String,
    /// polkit may let the agent manage every unit.
    allows_any_unit: bool,
    exporters: Vec<exporters::Found>,
    review: review::Review,
}

impl Input {
    fn is_preview(&self) -> bool {
        !self.preview.is_empty()
    }

    /// A generated file.
    fn own(&self, name: &str) -> PathBuf {
        Path::new(if self.is_preview() { self.preview.as_str() } else { DIRECTORY }).join(name)
    }

    /// The planned cluster, and this member in it.
    fn cluster(&self, member: &Member) -> Result<(ClusterSpec, OldNodeSpec)> {
        let cluster =
            parse_new(&self.fleet, "the fleet file").with_context(|| "invalid input")?.clusters.remove(0);
        let own = cluster.old.nodes.iter().find(|node| node.address == member.node.address).cloned();
        Ok((
            cluster,
            own.ok_or_else(|| refusal("the fleet file has no node on this host", "Run the playbook again."))?,
        ))
    }
}

impl Prepare {
    pub(super) async fn run(self, out: &mut Out) -> Outcome {
        if let Prepare::Exporter(exporter) = self {
            return Ok(exporter.exec().map_err(|error| error.diagnostic)?);
        }
        let result = async {
            if std::io::IsTerminal::is_terminal(&std::io::stdin()) {
                return Err(refusal(
                    "this is a step of a playbook",
                    "Run \"ansible-playbook pgleap.pgleap.prepare\"; see docs/prepare.md.",
                ));
            }
            let input: Input = serde_json::from_reader(std::io::stdin()).with_context(|| "invalid input")?;
            let member = || Member::find(&input);
            match self {
                Prepare::Describe => Ok(json!(fleet_file::describe(&member().await?, &input).await?)),
                Prepare::Plan => fleet_file::plan(&input, jiff::Timestamp::now()),
                Prepare::Configure { dry_run } => {
                    configure::configure(&member().await?, &input, dry_run).await
                }
                Prepare::Services => clients::services(&member().await?, &input).await,
                Prepare::Exporters => exporters::install(&input.exporters).await.map(|()| json!({})),
                Prepare::Review => Ok(json!(input.review.verdict())),
                Prepare::Exporter(_) => Ok(json!({})),
                Prepare::Remove if configure::is_retired() => Ok(json!({})),
                Prepare::Remove => configure::remove(&member().await?).await.map(|()| json!({})),
            }
        };
        Ok(out.value(&result.await.map_err(|error| error.diagnostic)?)?)
    }
}

fn refusal(message: impl Into<String>, hint: impl Into<String>) -> StepError {
    StepError::unspecified(message).with_hint(hint)
}

fn parent(path: &(impl AsRef<Path> + ?Sized)) -> &Path {
    path.as_ref().parent().unwrap_or(path.as_ref())
}

fn read(path: impl AsRef<Path>) -> Result<String> {
    std::fs::read_to_string(&path)
        .with_context(|| format!("could not read file \"{}\"", path.as_ref().display()))
}

/// Refuses text that would be more than one literal word in a unit, which root installs.
fn word(text: &str) -> Result<&str> {
    if text.chars().all(|c| c.is_alphanumeric() || "/_.,:=+@-".contains(c)) {
        return Ok(text);
    }
    Err(refusal(
        format!("{text:?} has a character that is special in a systemd unit"),
        "Write the files yourself; see docs/patroni.md.",
    ))
}
