//! What a plan is: a list of steps, each with everything needed to show, start and undo it.
//!
//! The replicated log stores plans as JSON, so fields are only ever added, with a default.

use std::collections::BTreeSet;
use std::fmt;

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::step::Action;
use pgleap_proto::step::action::Kind;
use serde::{Deserialize, Serialize};

use super::traffic::Side;
use crate::fleet::{GuardSpec, TrafficSpec};

/// One cluster's upgrade, decided completely. Once it is proposed, only its primaries and databases change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// Name of the cluster in the fleet file.
    pub cluster: String,
    /// Major version that runs now, for example 15.
    pub old_major: u32,
    /// Major version after the upgrade.
    pub new_major: u32,
    /// The old primary's timeline when the plan was made. 0: unknown.
    #[serde(default)]
    pub old_timeline: u32,
    /// The object prefix: the names of everything that pgleap creates inside PostgreSQL start with it
    /// (publications, slots, subscriptions).
    pub tag: String,
    /// The limits for moving traffic.
    #[serde(default)]
    pub traffic: TrafficSpec,
    /// When agents protect the disk from the slots. None: they do not.
    #[serde(default)]
    pub guard: Option<GuardSpec>,
    /// Hosts of its poolers, balancers and remote nodes that other clusters use, too. Other operations may run there meanwhile.
    #[serde(default)]
    pub shared_hosts: BTreeSet<String>,
    /// The steps in the order in which they are shown. They run in this order where `after` leaves a choice.
    pub steps: Vec<PlannedStep>,
}

impl Plan {
    /// The plan as it is stored in the log: with the hosts that it shares, and without the displayed commands,
    /// because every member retains it for as long as the operation.
    #[must_use]
    pub fn for_log(mut self, shared_hosts: BTreeSet<String>) -> Plan {
        self.steps.iter_mut().for_each(|step| step.commands = Vec::new());
        Plan { shared_hosts, ..self }
    }

    /// The hosts that its operation needs for itself.
    pub fn own_hosts(&self) -> BTreeSet<&str> {
        let hosts = self.steps.iter().map(|step| step.host.as_str());
        hosts.filter(|host| !self.shared_hosts.contains(*host)).collect()
    }

    /// Whether the new cluster is seeded by logical copy.
    pub fn is_copy(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action.kind, Some(Kind::CopyRows(_))))
    }

    /// Whether the clusters replicate through pglogical.
    pub fn uses_pglogical(&self) -> bool {
        PgVersion(self.old_major).needs_pglogical()
    }

    /// Whether a cluster is remote.
    pub fn has_remote(&self) -> bool {
        self.steps.iter().any(|step| match &step.action.kind {
            Some(Kind::CopyRows(copy)) => copy.cluster.as_ref().is_some_and(|cluster| cluster.has_remote()),
            Some(Kind::ProviderTask(_)) => true,
            _ => false,
        })
    }

    /// The step with this id.
    pub fn step(&self, id: &str) -> Option<&PlannedStep> {
        self.steps.iter().find(|step| step.id == id)
    }
}

/// One step on one host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlannedStep {
    /// `phase.step`, or `phase.step/node` when several nodes have the same step: `seed.clone_node/n3`.
    pub id: String,
    /// The phase it belongs to.
    pub phase: Phase,
    /// Name of the host it runs on.
    pub host: String,
    /// Address of that host's agent, `host:port`.
    pub agent: String,
    /// The title that users see.
    pub title: String,
    /// The action for the agent. Fields marked BOUND in `step.proto` are empty here.
    pub action: Action,
    /// Commands and statements as a user would type them. They are only for reading, so the log does not
    /// contain them.
    pub commands: Vec<String>,
    /// How the step is undone, in words. None: there is nothing to undo.
    pub undo: Option<String>,
    /// What it may wait for. None: nothing.
    pub waits_for: Option<String>,
    /// Ids of the steps that must be done before it starts.
    pub after: Vec<String>,
    /// What `finish` does with the step.
    #[serde(default)]
    pub finish: Finish,
}

/// What `finish` does with a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Finish {
    /// Nothing: what the step created remains.
    #[default]
    Keep,
    /// Undoes it: what it created is needed only while both clusters exist.
    TakeBack,
    /// Undoes it if the new cluster accepts writes.
    TakeBackWhenLeading,
    /// Runs it for the first time, with `finish --decommission` only, if the new cluster is kept.
    StopOld,
    /// Runs it for the first time, with `finish --decommission` only, if the old cluster is kept.
    StopNew,
    /// Runs it if the new cluster is kept, unless `pgleap convert` has done so.
    Convert,
    /// Runs it with `finish --remove-old` only.
    RemoveOld,
    /// Runs it with `finish --take-port` only.
    TakePort,
    /// Likewise, before any server restarts.
    TakeService,
}

impl Finish {
    /// The cluster that the step retires. `None` for a step that precedes the switchover.
    pub fn ends(self) -> Option<Side> {
        match self {
            Finish::StopOld
            | Finish::Convert
            | Finish::RemoveOld
            | Finish::TakePort
            | Finish::TakeService => Some(Side::Old),
            Finish::StopNew => Some(Side::New),
            Finish::Keep | Finish::TakeBack | Finish::TakeBackWhenLeading => None,
        }
    }
}

/// The phases of an operation, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Rehearsals that leave nothing behind.
    Check,
    /// Builds the new cluster as physical standbys of the old one.
    Seed,
    /// Converts physical to logical replication: publications, slots, recovery to the exact LSN, promotion.
    Convert,
    /// Runs pg_upgrade on the primary, relinks the standbys, and collects statistics.
    Upgrade,
    /// Enables the subscriptions, catches up, and validates the rows.
    Replicate,
    /// Prepares to move reads and writes in both directions.
    Route,
    /// Stops the servers of the retired cluster; only with `finish --decommission`.
    Retire,
}

impl Phase {
    /// The checks that run again before the phase starts, because hours may have passed. Their results must not
    /// depend on what the operation has created. `seed` directly follows the full check.
    pub fn repeated_checks(self) -> &'static [&'static str] {
        match self {
            // The last moment at which a fix on the old cluster reaches the seed through physical replication.
            Phase::Convert => &[
                "attribute-options",
                "binaries",
                "column-types",
                "databases",
                "extensions",
                "files",
                "pg-upgrade",
                "preload-libraries",
                "release-sets",
                "row-security",
                "versions",
                "wal-level",
                "way-back",
            ],
            Phase::Upgrade => &["binaries", "files", "preload-libraries", "versions"],
            Phase::Replicate => &["wal-level"],
            Phase::Route => &["way-back"],
            Phase::Check | Phase::Seed | Phase::Retire => &[],
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Phase::Check => "check",
            Phase::Seed => "seed",
            Phase::Convert => "convert",
            Phase::Upgrade => "upgrade",
            Phase::Replicate => "replicate",
            Phase::Route => "route",
            Phase::Retire => "retire",
        })
    }
}
