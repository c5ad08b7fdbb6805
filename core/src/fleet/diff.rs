//! What a new fleet file changes, as text. Also tells whether it changes a cluster that must not
//! change now.

use pgleap_common::pg_version::PgVersion;

use super::spec::{ClusterSpec, FleetSpec};

/// One line for everything that `new` adds, removes or changes. Empty: it changes nothing.
pub fn diff(old: &FleetSpec, new: &FleetSpec) -> Vec<String> {
    let mut changes = Vec::new();
    if old.name != new.name {
        changes.push(format!("fleet: name {} -> {}", shown(&old.name), shown(&new.name)));
    }
    let hosts = |spec: &FleetSpec| spec.hosts.iter().map(|h| (h.name.clone(), h.agent.clone())).collect();
    compare("host", hosts(old), hosts(new), &mut changes, |name, before, after, changes| {
        changes.push(format!("host {name}: agent {before} -> {after}"));
    });
    let racks = |host: &super::HostSpec| host.rack.clone().unwrap_or_default();
    for (before, after) in
        old.hosts.iter().filter_map(|h| Some((h, new.hosts.iter().find(|n| n.name == h.name)?)))
    {
        if before.rack != after.rack {
            let (name, before, after) = (&after.name, racks(before), racks(after));
            changes.push(format!("host {name}: rack {} -> {}", shown(&before), shown(&after)));
        }
    }
    for (what, changed) in [
        ("limits", old.limits != new.limits),
        ("windows", old.windows != new.windows),
        ("waves", old.waves != new.waves),
        ("notify", old.receivers != new.receivers),
    ] {
        if changed && !old.name.is_empty() {
            changes.push(format!("fleet: {what}: changed"));
        }
    }
    let clusters = |spec: &FleetSpec| spec.clusters.iter().map(|c| (c.name.clone(), c.clone())).collect();
    compare("cluster", clusters(old), clusters(new), &mut changes, |name, before, after, changes| {
        cluster_changes(name, before, after, changes);
    });
    changes
}

impl FleetSpec {
    /// Whether `other` adds or removes this cluster, or changes its [`ClusterSpec::definition`], including the addresses of its
    /// agents. The cluster's place in the file does not matter.
    pub fn touches(&self, other: &FleetSpec, cluster: &str) -> bool {
        self.cluster(cluster).map(ClusterSpec::definition)
            != other.cluster(cluster).map(ClusterSpec::definition)
    }
}

impl ClusterSpec {
    /// All but the waivers of findings about the application, which arise during an operation.
    #[must_use]
    pub fn definition(&self) -> ClusterSpec {
        let mut rest = self.clone();
        rest.waivers.retain(|waiver| waiver.check != pgleap_workload::report::STATEMENTS);
        rest
    }
}

type Named<T> = Vec<(String, T)>;

fn compare<T: PartialEq>(
    what: &str,
    old: Named<T>,
    new: Named<T>,
    changes: &mut Vec<String>,
    changed: impl Fn(&str, &T, &T, &mut Vec<String>),
) {
    let find = |list: &Named<T>, name: &str| list.iter().position(|(other, _)| other == name);
    for (name, after) in &new {
        match find(&old, name).and_then(|index| old.get(index)) {
            None => changes.push(format!("{what} {name}: added")),
            Some((_, before)) if before != after => changed(name, before, after, changes),
            Some(_) => {}
        }
    }
    for (name, _) in old.iter().filter(|(name, _)| find(&new, name).is_none()) {
        changes.push(format!("{what} {name}: removed"));
    }
}

fn cluster_changes(name: &str, old: &ClusterSpec, new: &ClusterSpec, changes: &mut Vec<String>) {
    let scope = |patroni: &Option<super::PatroniSpec>| {
        patroni.as_ref().map(|patroni| patroni.scope.clone()).unwrap_or_default()
    };
    let facts = |c: &ClusterSpec| -> Named<String> {
        let (o, n, p) = (&c.old, &c.new, &c.options);
        [
            ("old.version", PgVersion(o.version).to_string()),
            ("old.bin_dir", o.bin_dir.clone()),
            ("old.superuser", o.superuser.clone()),
            ("old.replication", login(&o.replication)),
            ("old.rehearsal", login(&o.rehearsal)),
            ("old.role_passwords", o.role_passwords.clone()),
            ("old.environment", format!("{:?}", o.environment)),
            ("old.patroni.scope", scope(&o.patroni)),
            ("new.version", n.version.to_string()),
            ("new.bin_dir", n.bin_dir.clone()),
            ("new.superuser", n.superuser.clone().unwrap_or_default()),
            ("new.old_bin_dir", n.old_bin_dir.clone()),
            ("new.jobs", n.jobs.map_or("processors".into(), |jobs| jobs.to_string())),
            ("new.replication", login(&n.replication)),
            ("new.environment", format!("{:?}", n.environment)),
            ("new.synchronous_standbys", n.synchronous_standbys.to_string()),
            ("new.swap_ports", n.swap_ports.to_string()),
            ("new.archive", n.archive.clone()),
            ("new.patroni.scope", scope(&n.patroni)),
            ("new.patroni.seed_scope", n.patroni.as_ref().map(|p| p.seed_scope.clone()).unwrap_or_default()),
            ("guard.wal_budget", pgleap_common::units::bytes(c.guard.budget())),
            ("guard.warn_free", c.guard.warn_free.to_string()),
            ("guard.hold_free", c.guard.hold_free.to_string()),
            ("guard.release_free", c.guard.release_free.to_string()),
            ("options.slot_timeout", format!("{} ms", p.slot_timeout_ms)),
            ("options.long_transaction", format!("{} ms", p.long_transaction_ms)),
            ("options.verify_sample_percent", p.verify_sample_percent.to_string()),
            ("options.disk_margin_percent", p.disk_margin_percent.to_string()),
            ("options.clone_rate", p.clone_rate.map(pgleap_common::units::bytes).unwrap_or_default()),
            ("options.parallel_clones", p.parallel_clones.to_string()),
            ("options.ddl", p.ddl.name().to_owned()),
            (
                "options.streams",
                match p.streams {
                    Some(streams) if streams.is_automatic => "auto".to_owned(),
                    streams => streams.map_or(1, |streams| streams.count).to_string(),
                },
            ),
            ("options.resync", if p.manual_resync { "manual" } else { "automatic" }.to_owned()),
            ("options.validate.parallel", p.validate.parallel.to_string()),
            ("options.validate.chunk_rows", p.validate.chunk_rows.to_string()),
            ("options.validate.rows_per_second", p.validate.rows_per_second.to_string()),
            ("options.validate.sample_percent", p.validate.sample_percent.unwrap_or(100).to_string()),
            ("options.validate.max_snapshot", format!("{} ms", p.validate.max_snapshot_ms.unwrap_or(60_000))),
        ]
        .map(|(key, value)| (key.to_owned(), value))
        .into()
    };
    for ((key, before), (_, after)) in facts(old).into_iter().zip(facts(new)) {
        if before != after {
            changes.push(format!("cluster {name}: {key} {} -> {}", shown(&before), shown(&after)));
        }
    }
    let nodes =
        |list: &[crate::fleet::OldNodeSpec]| list.iter().map(|n| (n.name.clone(), n.clone())).collect();
    let what = format!("cluster {name}: old node");
    compare(&what, nodes(&old.old.nodes), nodes(&new.old.nodes), changes, |node, _, _, changes| {
        changes.push(format!("{what} {node}: changed"));
    });
    let nodes =
        |list: &[crate::fleet::NewNodeSpec]| list.iter().map(|n| (n.name.clone(), n.clone())).collect();
    let what = format!("cluster {name}: new node");
    compare(&what, nodes(&old.new.nodes), nodes(&new.new.nodes), changes, |node, _, _, changes| {
        changes.push(format!("{what} {node}: changed"));
    });
    let poolers = |c: &ClusterSpec| c.poolers.iter().map(|p| (p.name.clone(), p.clone())).collect();
    let what = format!("cluster {name}: pooler");
    compare(&what, poolers(old), poolers(new), changes, |pooler, _, _, changes| {
        changes.push(format!("{what} {pooler}: changed"));
    });
    let balancers = |c: &ClusterSpec| c.balancers.iter().map(|b| (b.name.clone(), b.clone())).collect();
    let what = format!("cluster {name}: balancer");
    compare(&what, balancers(old), balancers(new), changes, |balancer, _, _, changes| {
        changes.push(format!("{what} {balancer}: changed"));
    });
    for (what, changed) in [
        ("copy", old.copy != new.copy),
        ("snapshot", old.snapshot != new.snapshot),
        ("services", old.services != new.services),
        ("traffic", old.traffic != new.traffic),
        ("waivers", old.waivers != new.waivers),
    ] {
        if changed {
            changes.push(format!("cluster {name}: {what}: changed"));
        }
    }
    let (before, after) = (leader(old), leader(new));
    if before != after {
        changes.push(format!("cluster {name}: new primary {} -> {}", shown(before), shown(after)));
    }
}

fn leader(cluster: &ClusterSpec) -> &str {
    cluster.new_leader().map_or("", |node| &node.name)
}

fn login(login: &super::spec::LoginSpec) -> String {
    let parts = [&login.user, &login.passfile, &login.sslmode, &login.sslrootcert];
    parts.into_iter().filter(|part| !part.is_empty()).cloned().collect::<Vec<_>>().join(" ")
}

fn shown(value: &str) -> &str {
    if value.is_empty() { "(none)" } else { value }
}
