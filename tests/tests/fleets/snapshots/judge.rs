//! Compares the provider's resources and servers with what the operation has promised.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::rds::{Resources, SOURCE, Service, TARGET};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::snapshot::Snapshot;
use pgleap_tests::switching::Side;
use serde_json::Value;

/// The members of an instance's or cluster's description that the new one inherits.
const INHERITED: [&str; 13] = [
    "/AllocatedStorage",
    "/BackupRetentionPeriod",
    "/DBInstanceClass",
    "/DBSubnetGroup",
    "/DeletionProtection",
    "/Iops",
    "/MultiAZ",
    "/PubliclyAccessible",
    "/StorageEncrypted",
    "/StorageThroughput",
    "/StorageType",
    "/VpcSecurityGroups",
    "/DBParameterGroups/0/ParameterApplyStatus",
];

/// The account and the old cluster before an operation.
pub struct Found {
    pub resources: Resources,
    servers: Vec<Snapshot>,
}

impl Found {
    pub async fn take(scenario: &Scenario) -> Result<Found> {
        Ok(Found { resources: resources(scenario)?, servers: scenario.old_cluster().await? })
    }

    pub async fn require_same(&self, scenario: &Scenario) -> Result<()> {
        let now = resources(scenario)?;
        ensure!(now == self.resources, "{:#?} became {now:#?}", self.resources);
        scenario.as_found(&self.servers).await
    }
}

pub fn resources(scenario: &Scenario) -> Result<Resources> {
    Ok(scenario.fleet.rds()?.account()?.resources)
}

/// The new cluster has the old one's attributes and running parameters, except for the `chosen` attributes.
pub async fn require_inherited(scenario: &Scenario, chosen: &[(&str, Value)]) -> Result<()> {
    let (fleet, resources) = (&scenario.fleet, resources(scenario)?);
    let service = fleet.rds()?.options.service;
    let instance = |index| [SOURCE, TARGET].map(|name| format!("instance {}", service.instance(name, index)));
    let cluster =
        (service == Service::Aurora).then(|| [SOURCE, TARGET].map(|name| format!("cluster {name}")));
    for [source, target] in (0..fleet.new.len()).map(instance).chain(cluster) {
        let (old, new) =
            (&resources[&source], resources.get(&target).with_context(|| format!("no {target}"))?);
        for member in INHERITED {
            let choice = chosen.iter().find(|(name, _)| *name == member).map(|(_, value)| value);
            let (expected, found) = (choice.or(old.pointer(member)), new.pointer(member));
            ensure!(found == expected, "{member} of {target} is {found:?} instead of {expected:?}");
        }
    }
    let names = fleet.old.options.settings.iter().map(|(name, _)| name.as_str());
    let names = Vec::from_iter(names.chain(["wal_level", "max_logical_replication_workers"])).join(",");
    let sql = format!(
        "SELECT array_agg((name, setting) ORDER BY name) FROM pg_settings WHERE name = ANY ('{{{names}}}')"
    );
    let expected = fleet.old.primary().value("postgres", &sql).await?;
    for node in &fleet.new {
        let found = node.value("postgres", &sql).await?;
        ensure!(found == expected, "{} has {found:?} instead of {expected:?}", node.name);
    }
    Ok(())
}

/// Both are outdated or missing after the provider's upgrade.
pub async fn require_extensions_and_statistics(scenario: &Scenario) -> Result<()> {
    let sql = "SELECT concat_ws(' ', current_setting('server_version_num')::int / 10000, \
        (SELECT array_agg(name) FROM pg_available_extensions WHERE installed_version <> default_version), \
        (SELECT count(*) > 0 FROM pg_stats WHERE tablename = 'orders'))";
    for database in &scenario.databases {
        let found = scenario.leader(Side::New).value(database, sql).await?;
        ensure!(found.as_deref() == Some("18 t"), "{database}: {found:?}");
    }
    Ok(())
}

/// Besides `others`, exactly the new cluster and its parameter groups exist, and nothing has the operation's tag.
pub fn require_released(scenario: &Scenario, others: impl IntoIterator<Item = String>) -> Result<()> {
    let (service, resources) = (scenario.fleet.rds()?.options.service, resources(scenario)?);
    let instances = (0..scenario.fleet.new.len()).map(|index| service.instance(TARGET, index));
    let mut expected = BTreeSet::from_iter(instances.map(|name| format!("instance {name}")).chain(others));
    expected.insert(format!("group {TARGET}"));
    if service == Service::Aurora {
        expected.extend([format!("cluster {TARGET}"), format!("cluster group {TARGET}")]);
    }
    ensure!(resources.keys().eq(&expected), "{:?} instead of {expected:?}", resources.keys());
    for (name, resource) in &resources {
        ensure!(!resource["TagList"].to_string().contains("pgleap:"), "{name} has {}", resource["TagList"]);
    }
    Ok(())
}

/// Each of these actions has succeeded exactly once, whatever has crashed.
pub fn require_once(scenario: &Scenario, actions: &[&str]) -> Result<()> {
    let calls = scenario.fleet.rds()?.account()?.calls;
    for action in actions {
        let times = calls.iter().filter(|call| call.action == *action && call.error.is_empty()).count();
        ensure!(times == 1, "{action} has succeeded {times} times");
    }
    Ok(())
}
