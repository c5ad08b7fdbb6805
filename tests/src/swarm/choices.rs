//! What a seed selects. Each seed leaves about half of the features, statements and faults out, so that the rest meet often.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::application::{HAZARDS, MIGRATIONS, ROUTINES};
use super::faults::Fault;
use super::maintenance;
use crate::harness::TrafficOptions;
use crate::harness::patroni::PatroniOptions;
use crate::scenario::Options;
use crate::switching;

const VERSIONS: [(&str, &str); 6] =
    [("15", "18"), ("15", "18"), ("13", "17"), ("14", "18"), ("16", "18"), ("17-older", "18")];

/// The build of 16 lacks TLS.
const MANAGED_VERSIONS: [(&str, &str); 3] = [("15", "18"), ("14", "18"), ("14", "15")];

/// Which clusters are those of a managed service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Managed {
    Old,
    Both,
}

/// The choices of one seed.
#[derive(Debug, Clone)]
pub struct Choices {
    pub(super) versions: (&'static str, &'static str),
    pub(super) managed: Option<Managed>,
    pub(super) is_copy: bool,
    pub(super) has_patroni: bool,
    pub(super) streams: u32,
    pub(super) has_cdc: bool,
    pub(super) has_new_databases: bool,
    pub(super) routines: Vec<&'static str>,
    pub(super) migrations: Vec<&'static str>,
    pub(super) maintenance: Vec<&'static str>,
    pub(super) faults: Vec<Fault>,
    /// An odd number ends with `finish`, an even one with `cancel`.
    pub(super) switchovers: u32,
}

fn some<T>(rng: &mut StdRng, all: impl IntoIterator<Item = T>) -> Vec<T> {
    all.into_iter().filter(|_| rng.random()).collect()
}

impl Choices {
    /// Draws them. Every fourth seed has remote nodes.
    pub fn draw(seed: u64, rng: &mut StdRng) -> Choices {
        let mut choices = Choices {
            versions: VERSIONS[rng.random_range(..VERSIONS.len())],
            managed: None,
            is_copy: rng.random_ratio(1, 3),
            has_patroni: rng.random_ratio(1, 3),
            streams: if rng.random_ratio(1, 3) { 3 } else { 1 },
            has_cdc: rng.random_ratio(1, 3),
            has_new_databases: rng.random(),
            routines: some(rng, ROUTINES.map(|(name, _)| name)),
            migrations: some(rng, MIGRATIONS.map(|(name, _)| name)),
            faults: some(rng, Fault::ALL),
            switchovers: rng.random_range(2..=3),
            // From another generator, so that a new kind of maintenance changes no other draw.
            maintenance: some(&mut StdRng::seed_from_u64(!seed), maintenance::ALL.map(|(name, ..)| name)),
        };
        // Before version 16, its function would need the operator's consent.
        if ["13", "14", "15"].contains(&choices.versions.0) {
            choices.migrations.retain(|name| *name != "unqualified names");
        }
        if seed.is_multiple_of(4) {
            choices.use_managed(if seed.is_multiple_of(8) { Managed::Both } else { Managed::Old }, rng);
        } else {
            choices
                .routines
                .extend(some(&mut StdRng::seed_from_u64(seed << 32), HAZARDS.map(|(name, ..)| name)));
        }
        // Patroni would drop the consumer's slot, and restarts its servers itself.
        choices.has_cdc &= !choices.has_patroni;
        let excluded = if choices.has_patroni { Fault::CrashSubscriber } else { Fault::FailOver };
        choices.faults.retain(|fault| *fault != excluded);
        choices
    }

    /// Leaves out what docs/managed.md lists as refused or absent.
    fn use_managed(&mut self, managed: Managed, rng: &mut StdRng) {
        self.managed = Some(managed);
        self.versions = MANAGED_VERSIONS[rng.random_range(..MANAGED_VERSIONS.len())];
        self.is_copy = false;
        self.has_patroni = managed == Managed::Old;
        self.streams = 1;
        self.has_cdc = false;
        self.has_new_databases = false;
        self.maintenance.clear();
        self.migrations.retain(|name| *name != "row security");
        // Each cluster refreshes the view itself, so the dumps would differ.
        self.routines.retain(|name| *name != "refresh");
    }

    pub(super) fn options(&self) -> Options {
        let mut options = match self.managed {
            None => switching::options_for(4),
            Some(Managed::Old) => crate::managed::onto_patroni(),
            Some(Managed::Both) => crate::managed::between_instances(self.versions.0, self.versions.1),
        };
        options.rows = 50;
        let fleet = &mut options.fleet;
        fleet.traffic = Some(TrafficOptions {
            pooler_hosts: vec!["p1".into()],
            processes: 1,
            ..TrafficOptions::default()
        });
        fleet.old.version = self.versions.0.into();
        fleet.new_version = self.versions.1.into();
        fleet.old.tablespaces.clear();
        fleet.options.push(("streams".into(), self.streams.to_string()));
        if self.has_patroni && self.managed.is_none() {
            fleet.old.initdb.push("--auth-host=scram-sha-256".into());
            fleet.old.patroni = Some(PatroniOptions::steady());
            fleet.new_patroni = Some(PatroniOptions::steady().for_new());
        }
        options
    }
}
