//! Writes the files of one member, and returns its units, the variables of the role `agent`, and its part of the plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use pgleap_common::patroni::Config;
use pgleap_common::quote::ident;
use pgleap_core::fleet::{ClusterSpec, OldNodeSpec};
use pgleap_host::patroni::disabled;
use pgleap_postgres::sql::in_recovery;
use pgleap_proto::node::Node;
use pgleap_system::config::TakeoverConfig;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::installation::{Backups, Exporters, Installation, Preview};
use serde_json::{Value, json};

use super::clients::{self, Pooler};
use super::directories::{self, Access};
use super::exporters::PORTS_FILE;
use super::findings::{Kind, Topic};
use super::fleet_file::is_occupied;
use super::member::Member;
use super::service::{HOLD_UNIT, SYSTEMCTL, hold_unit};
use super::successor::{LINKS_UNIT, Successor};
use super::surroundings::{self, Effects};
use super::{DIRECTORY, Input, UNIT, backups, parent, read, refusal, schedules};

/// On a host without a new node: a link to the name that Patroni's file has once the member has left.
const RETIRED: &str = "retired";

fn installed(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

/// A refusal becomes a finding, so that one run shows all. The playbook asks for a dry run first.
pub(super) async fn configure(member: &Member, input: &Input, dry_run: bool) -> Result<Value> {
    let Member { service, node: old, .. } = member;
    check_unused()?;
    let (cluster, OldNodeSpec { host, .. }) = input.cluster(member)?;
    let spec = cluster.new.nodes.iter().chain(&cluster.new.later).find(|node| node.host == host);
    // A host without a new node needs only the old one's directories and programs.
    let new = spec.map_or_else(|| old.clone(), |spec| cluster.served_node(spec));
    let scope = cluster.new.patroni.clone().unwrap_or_default().scope;
    let mut effects = Effects::default();
    let successor = match spec {
        Some(_) => Successor::of(member, input, &new, &mut effects).await?,
        None => Successor::default(),
    };
    let poolers = clients::poolers(member)?;
    for pooler in &poolers {
        effects.changes.extend(pooler.changes());
        if !pooler.local_auth_users.is_empty() {
            Topic::Clients.attempt(pooler.check_can_add(member).await, &mut effects.findings);
        }
    }

    let config_dirs = [old, &new].map(|node| parent(&node.config_file).to_string_lossy());
    let mut pairs = vec![(&*old.data_dir, &*new.data_dir), (&config_dirs[0], &config_dirs[1])];
    pairs.extend(spec.filter(|spec| !spec.seed_dir.is_empty()).map(|spec| (&*old.data_dir, &*spec.seed_dir)));
    pairs.extend(member.cluster.tablespaces.iter().map(|from| {
        (
            from.as_str(),
            new.tablespaces.iter().find(|map| map.from == *from).map_or(from, |map| &map.to).as_str(),
        )
    }));
    let created = pairs.iter().filter(|(old, new)| old != new);
    effects.changes.extend(
        created.map(|(old, new)| Kind::Directories.change(new, format!("Created for a copy of {old}"))),
    );
    let Access { roots, mut writable } =
        directories::access(member, &pairs, &poolers, &successor.backup, &mut effects.findings);

    let members = surroundings::members(&cluster)?;
    let (exporters, monitor_roles) = surroundings::exporters(member, &mut effects).await?;
    let exporter_units = Vec::from_iter(exporters.iter().flat_map(|one| [one.unit.clone(), one.twin()]));
    writable.insert(parent(PORTS_FILE).to_owned());
    let installation = Installation {
        major: input.to,
        haproxy: surroundings::haproxy(member, (&host, &members), &poolers, &mut effects),
        members,
        exporters: (!exporters.is_empty()).then(|| Exporters {
            ports: PORTS_FILE.into(),
            restart: [SYSTEMCTL, "try-restart"]
                .map(str::to_owned)
                .into_iter()
                .chain(exporter_units.clone())
                .collect(),
        }),
        monitor_roles,
        archives: member.archive_command().is_some(),
        backups: Some(&successor.backup.command).filter(|command| !command.is_empty()).map(|command| {
            Backups {
                configured: command.split(' ').map(str::to_owned).collect(),
                new: vec![format!("{DIRECTORY}/pgbackrest")],
            }
        }),
        variables: successor.variables.clone(),
        preview: input.is_preview().then(|| Preview {
            socket_dir: old.socket_dir.clone(),
            port: old.port,
            superuser: old.superuser.clone(),
        }),
    };
    if spec.is_some() {
        schedule_backups(member, input, &successor, &mut effects);
    }
    // Patroni clones a node that replaces a member.
    let condition = if spec.is_some_and(|spec| spec.replace.is_some()) {
        disabled(service.file.as_ref()).display().to_string()
    } else {
        format!("{}/PG_VERSION", new.data_dir)
    };
    effects.unit(
        UNIT,
        service.new_unit(&condition, &successor.backup.environment)?,
        "The new cluster's Patroni until the finish",
    );
    if let Some(text) = hold_unit().await? {
        effects.unit(HOLD_UNIT, text, "Suspends vip-manager during the finish");
    }
    let grants =
        BTreeSet::from_iter(input.members.iter().flat_map(|one| one.grants.clone()).chain(granted()));
    describe_changes(member, &new, &grants, &mut effects);

    let is_primary = !in_recovery(&member.session).await?;
    if !dry_run || input.is_preview() {
        write_files(member, input, (&cluster, spec.map(|_| &new)), &successor, &grants)?;
    }
    if dry_run {
        Topic::Backups.attempt(successor.backup.check_version(&new).await, &mut effects.findings);
        Topic::Host
            .attempt(member.list_cluster(&service.file, &member.config.scope).await, &mut effects.findings);
    } else {
        for counterpart in &successor.backup.counterparts {
            let stamp = scope.rsplit('-').next().unwrap_or_default();
            counterpart
                .create(stamp)
                .with_context(|| format!("could not create directory \"{}\"", counterpart.directory))?;
        }
        grant(member, &poolers, is_primary).await?;
    }
    let port = old.port.to_string();
    Ok(json!({
        "host": host,
        "address": address(old)?,
        "roots": roots,
        "writable": writable,
        "programs": [&old.bin_dir, &new.bin_dir],
        "units": Vec::from_iter([&service.unit, UNIT, HOLD_UNIT, LINKS_UNIT].into_iter().chain(exporter_units.iter().map(String::as_str))),
        "settings": agent_settings(member, input, (&scope, successor.takeover.as_ref()), &installation)?,
        "psql": [&format!("{}/psql", old.bin_dir), "-X", "-h", &old.socket_dir, "-p", &port, "-U", &old.superuser, "-d", "template1"],
        "is_primary": is_primary,
        "creates_archive": installation.backups.is_some(),
        "exporters": exporters,
        "files": effects.files,
        "findings": effects.findings,
        "changes": effects.changes,
    }))
}

fn address(node: &Node) -> Result<IpAddr> {
    let mut all = (node.address.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|one| one.ip());
    all.find(|one| !one.is_loopback()).ok_or_else(|| {
        refusal(
            format!("\"{}\" has no address here that other hosts can reach", node.address),
            "Correct /etc/hosts, or postgresql.connect_address.",
        )
    })
}

/// Every host gets the schedules of all members, because any may lead the new cluster.
fn schedule_backups(member: &Member, input: &Input, successor: &Successor, effects: &mut Effects) {
    if successor.backup.command.is_empty() {
        effects.findings.extend(member.archive_command().map(|_| {
            Topic::Backups.note(
                "nothing backs up the new cluster before \"finish\"",
                "Schedule your tool for its port and its archive.",
            )
        }));
        return;
    }
    let mut all = BTreeSet::from_iter(input.members.iter().flat_map(|one| one.schedules.clone()));
    all.retain(|one| one.stanza.as_ref().is_none_or(|stanza| *stanza == successor.backup.stanza));
    all = all.into_iter().map(|one| schedules::Schedule { stanza: None, ..one }).collect();
    effects.findings.extend(all.is_empty().then(|| {
        let hint = format!("If another host starts them, have it run {DIRECTORY}/backup on each member too.");
        Topic::Backups.note("no member has a cron job or timer for pgBackRest's backups", &hint)
    }));
    effects.changes.extend(
        all.iter().map(|one| {
            Kind::Clients.change(one.describe(), "Also runs for the new cluster, until the finish")
        }),
    );
    for (path, text) in schedules::files(&all, &member.service.user) {
        effects.changes.push(Kind::Files.change(&path, "Schedules the backups of the new cluster"));
        effects.files.push((path, text));
    }
}

/// What every upgrade changes.
fn describe_changes(member: &Member, new: &Node, grants: &BTreeSet<String>, effects: &mut Effects) {
    let rest = new.patroni.as_ref().and_then(|patroni| patroni.rest.rsplit(':').next()).unwrap_or_default();
    effects.changes.extend([
        Kind::Clients.change(format!("Other connections to port {}", member.node.port), "Rejected by the old primary from a switchover until the finish or a rollback; a switchover needs consent for those that are connected"),
        Kind::Directories.change("/etc/pgleap, /var/lib/pgleap, /var/cache/pgleap", "pgleap's configuration, certificates, state and packages"),
        Kind::Directories.change(DIRECTORY, "The new Patroni's file, and the passwords of the replication role and of the REST API"),
        Kind::Files.change("Packages pgleap, pgleap-agent and polkit", "Installed; the cleanup removes the first two"),
        Kind::Files.change("/etc/polkit-1/rules.d/50-pgleap.rules", "Lets the agent start and stop both Patronis, and the units below"),
        Kind::Files.change(&member.service.file, "The finish adapts its paths to the new cluster, and keeps the original"),
        Kind::Units.change("pgleap-agent.service, pgleap-postgres.socket", format!("The agent, as user {}", member.service.user)),
        Kind::Units.change("pgleap-coordinator.service", "On up to three members, as the new system user pgleap"),
        Kind::Units.change("confd.service, consul-template.service", "Stopped until the cleanup, if they run"),
        Kind::Ports.change("7430, 7432", "The coordinators and the agents, with mutual TLS"),
    ]);
    if new.port != member.node.port {
        effects.changes.push(
            Kind::Ports
                .change(format!("{}, {rest}", new.port), "The new server and its Patroni, until the finish"),
        );
    }
    let role = &member.config.replicator;
    effects.changes.extend(
        grants
            .iter()
            .map(|granted| Kind::Roles.change(role, format!("Member of {granted} until the cleanup"))),
    );
}

/// `new` is absent on a host that gets no new node.
fn write_files(
    member: &Member,
    input: &Input,
    (cluster, new): (&ClusterSpec, Option<&Node>),
    successor: &Successor,
    grants: &BTreeSet<String>,
) -> Result<()> {
    let escaped = |text: &str| text.replace('\\', r"\\").replace(':', r"\:");
    let login = |kind| {
        format!(
            "*:*:*:{}:{}\n",
            escaped(&member.login(kind, "username")),
            escaped(&member.login(kind, "password"))
        )
    };
    let superuser =
        if cluster.old.rehearsal == cluster.old.replication { String::new() } else { login("superuser") };
    let mut files = BTreeMap::from([
        ("rest-password", member.config.rest_password.clone()),
        ("pgpass", login("replication") + &superuser),
        ("grants.json", json!(grants).to_string()),
    ]);
    // An earlier run may have given this host another part.
    let context = || format!("could not change directory \"{}\"", input.own("").display());
    ["patroni.yml", "backup", "expire", RETIRED]
        .iter()
        .try_for_each(|name| durable::remove(&input.own(name)))
        .with_context(context)?;
    match new {
        Some(new) => {
            files.extend(["patroni.generated", "patroni.yml"].map(|name| (name, successor.yaml.clone())));
            files.extend(backups::scripts(&successor.backup, new));
        }
        None => std::os::unix::fs::symlink(disabled(member.service.file.as_ref()), input.own(RETIRED))
            .with_context(context)?,
    }
    for (name, text) in files {
        let (path, mode) =
            (input.own(name), PermissionsExt::from_mode(if text.starts_with("#!") { 0o700 } else { 0o600 }));
        durable::write(&path, text.as_bytes())
            .and_then(|()| std::fs::set_permissions(&path, mode))
            .with_context(|| format!("could not write file \"{}\"", path.display()))?;
    }
    Ok(())
}

async fn grant(member: &Member, poolers: &[Pooler], is_primary: bool) -> Result<()> {
    change_grants(member, "GRANT", "TO").await?;
    for pooler in poolers.iter().filter(|pooler| !pooler.local_auth_users.is_empty()) {
        // A standby may not have the grants yet.
        if is_primary {
            pooler.check_auth_query(member).await?;
        }
        pooler.installed.add_password(&member.config.replicator, &member.login("replication", "password"))?;
        pooler.reload()?;
    }
    Ok(())
}

/// Whether `finish` has stopped this member without a successor, and so has cleaned up.
pub(super) fn is_retired() -> bool {
    installed(RETIRED).exists()
}

/// Undoes what `configure` has changed outside its directory.
pub(super) async fn remove(member: &Member) -> Result<()> {
    check_unused()?;
    clients::poolers(member)?.iter().try_for_each(|pooler| pooler.installed.remove_password())?;
    change_grants(member, "REVOKE", "FROM").await
}

/// Fails while a cluster depends on the generated files.
fn check_unused() -> Result<()> {
    match read(installed("patroni.yml")).ok().and_then(|text| Config::parse(&text, "").ok()) {
        Some(file) if is_occupied(&file.data_dir) => Err(refusal(
            format!("the cluster in \"{}\" still needs the files in \"{DIRECTORY}\"", file.data_dir),
            "Run \"pgleap finish --take-port\" or \"pgleap cancel\" first.",
        )),
        _ => Ok(()),
    }
}

fn granted() -> Vec<String> {
    read(installed("grants.json")).ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

async fn change_grants(member: &Member, verb: &str, preposition: &str) -> Result<()> {
    if in_recovery(&member.session).await? {
        return Ok(());
    }
    for role in granted() {
        let sql = format!("{verb} {} {preposition} {}", ident(&role), ident(&member.config.replicator));
        member.session.batch_execute(&sql).await.with_context(|| format!("could not run {sql}"))?;
    }
    Ok(())
}

/// The entries of `agent.toml` for both Patronis, and for what surrounds them.
fn agent_settings(
    member: &Member,
    input: &Input,
    (scope, takeover): (&str, Option<&TakeoverConfig>),
    installation: &Installation,
) -> Result<String> {
    let Member { service, access, .. } = member;
    let entry = |scope: &str, file: &Path, unit: &str, takeover: Option<&TakeoverConfig>| {
        let (cert, key) = access.identity.clone().unzip();
        let (user, password_file) =
            access.login.as_ref().map(|(user, _)| (user, input.own("rest-password"))).unzip();
        json!({
            "scope": scope, "config": file, "start": [SYSTEMCTL, "start", unit], "stop": [SYSTEMCTL, "stop", unit],
            "ca": access.ca, "cert": cert, "key": key, "user": user, "password_file": password_file, "takeover": takeover,
        })
    };
    let entries = [
        entry(&member.config.scope, service.file.as_ref(), &service.unit, None),
        entry(scope, &input.own("patroni.yml"), UNIT, takeover),
    ];
    let mut settings = json!({ "patroni": entries, "installation": installation });
    remove_nulls(&mut settings);
    toml::to_string(&settings).with_context(|| "could not configure the agent")
}

/// TOML has none.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(keys) => {
            keys.retain(|_, value| !value.is_null());
            keys.values_mut().for_each(remove_nulls);
        }
        Value::Array(all) => all.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
