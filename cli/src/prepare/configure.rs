//! Writes the files of one member, and returns its unit and the variables of the role `agent`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess, geteuid};
use pgleap_common::patroni::Config;
use pgleap_common::quote::{ident, sh};
use pgleap_core::check::archives_nothing;
use pgleap_core::fleet::OldNodeSpec;
use pgleap_host::patroni::disabled;
use pgleap_host::patroni::takeover_files::{member_file, replaced};
use pgleap_postgres::sql::in_recovery;
use pgleap_proto::node::Node;
use pgleap_system::config::TakeoverConfig;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::program::Program;
use serde_json::{Value, json};

use super::clients::{self, Pooler};
use super::fleet_file::is_occupied;
use super::member::Member;
use super::patroni_file::{Live, generate};
use super::pgbackrest::{self, PgBackRest};
use super::service::{HOLD_UNIT, SYSTEMCTL, hold_unit};
use super::{DIRECTORY, Input, UNIT, read, refusal, word};

/// On a host without a new node: a link to the name that Patroni's file has once the member has left.
const RETIRED: &str = "retired";

fn own(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

fn parent(path: &(impl AsRef<Path> + ?Sized)) -> &Path {
    path.as_ref().parent().unwrap_or(path.as_ref())
}

pub(super) async fn configure(member: &Member, input: &Input, dry_run: bool) -> Result<Value> {
    let Member { service, node: old, .. } = member;
    check_unused()?;
    let (cluster, OldNodeSpec { host, .. }) = input.cluster(member)?;
    let spec = cluster.new.nodes.iter().chain(&cluster.new.later).find(|node| node.host == host);
    // A host without a new node needs only the old one's directories and programs.
    let new = spec.map_or_else(|| old.clone(), |spec| cluster.served_node(spec));
    let scope = cluster.new.patroni.clone().unwrap_or_default().scope;
    let (yaml, takeover, backup) = match spec {
        Some(_) => new_patroni(member, input, &new, &scope).await?,
        None => Default::default(),
    };
    let config_dirs = [old, &new].map(|node| parent(&node.config_file).to_string_lossy());

    let poolers = clients::poolers(member)?;
    for pooler in poolers.iter().filter(|pooler| !pooler.local_auth_users.is_empty()) {
        pooler.check_can_add(member).await?;
    }
    let mut pairs = vec![(&*old.data_dir, &*new.data_dir), (&config_dirs[0], &config_dirs[1])];
    pairs.extend(spec.map(|spec| (&*old.data_dir, &*spec.seed_dir)));
    pairs.extend(member.cluster.tablespaces.iter().map(|from| {
        (
            from.as_str(),
            new.tablespaces.iter().find(|map| map.from == *from).map_or(from, |map| &map.to).as_str(),
        )
    }));
    let (roots, writable) = directories(member, &pairs, &poolers, &backup)?;
    let address = (old.address.as_str(), 0)
        .to_socket_addrs()
        .ok()
        .and_then(|mut all| all.find(|one| !one.ip().is_loopback()));
    let address = address.ok_or_else(|| {
        refusal(
            format!("\"{}\" has no address here that other hosts can reach", old.address),
            "Correct /etc/hosts, or postgresql.connect_address.",
        )
    })?;
    let psql = [
        &format!("{}/psql", old.bin_dir),
        "-X",
        "-h",
        &old.socket_dir,
        "-p",
        &old.port.to_string(),
        "-U",
        &old.superuser,
        "-d",
        "template1",
    ];
    // Patroni clones a node that replaces a member.
    let left = disabled(service.file.as_ref());
    let condition = if spec.is_some_and(|spec| spec.replace.is_some()) {
        left.display().to_string()
    } else {
        format!("{}/PG_VERSION", new.data_dir)
    };
    let result = json!({
        "unit": service.new_unit(&condition, &backup.environment)?,
        "host": host,
        "address": address.ip(),
        "roots": roots,
        "writable": writable,
        "programs": [&old.bin_dir, &new.bin_dir],
        "units": [&service.unit, UNIT, HOLD_UNIT],
        "hold_unit": hold_unit().await?.unwrap_or_default(),
        "settings": agent_settings(member, &scope, takeover.as_ref())?,
        "psql": psql,
        "summary": Vec::from_iter(backup.options.iter().map(|one| format!("note: finish will set {}={} in {}", one.name, one.value, one.file.display()))),
        "is_primary": !in_recovery(&member.session).await?,
    });
    if dry_run {
        backup.check_version(&new).await?;
        let list = Program::new(service.patronictl())
            .args(["-c", &service.file, "list"])
            .env("LC_ALL", "C.UTF-8")
            .env("HOME", "/");
        return list.run().await.map(|_| result);
    }

    let escaped = |text: &str| text.replace('\\', r"\\").replace(':', r"\:");
    let login = |kind| {
        format!(
            "*:*:*:{}:{}\n",
            escaped(&member.login(kind, "username")),
            escaped(&member.login(kind, "password"))
        )
    };
    let grants =
        BTreeSet::from_iter(input.members.iter().flat_map(|one| one.grants.clone()).chain(granted()));
    let mut files = BTreeMap::from([
        ("patroni.generated", yaml.clone()),
        ("patroni.yml", yaml),
        ("rest-password", member.config.rest_password.clone()),
        (
            "pgpass",
            login("replication")
                + &if cluster.old.rehearsal == cluster.old.replication {
                    String::new()
                } else {
                    login("superuser")
                },
        ),
        ("grants.json", json!(grants).to_string()),
    ]);
    if !backup.command.is_empty() {
        files.insert(
            "pgbackrest",
            format!("#!/bin/sh\nexec env {} {} \"$@\"\n", backup.environment.join(" "), backup.command),
        );
        let run = format!("{DIRECTORY}/pgbackrest");
        files.insert(
            "backup",
            format!(
                "#!/bin/sh\n[ ! -e {0}/PG_VERSION ] || [ -e {0}/standby.signal ] || {{ {run} stanza-create && {run} backup; }}\n",
                sh(&new.data_dir)
            ),
        );
    }
    // An earlier run may have given this host another part.
    let context = || format!("could not change directory \"{DIRECTORY}\"");
    ["patroni.yml", "backup", RETIRED]
        .iter()
        .try_for_each(|name| durable::remove(&own(name)))
        .with_context(context)?;
    if spec.is_none() {
        files.retain(|name, _| !name.starts_with("patroni."));
        std::os::unix::fs::symlink(left, own(RETIRED)).with_context(context)?;
    }
    for (name, text) in files {
        let mode = PermissionsExt::from_mode(if text.starts_with("#!") { 0o700 } else { 0o600 });
        durable::write(&own(name), text.as_bytes())
            .and_then(|()| std::fs::set_permissions(own(name), mode))
            .with_context(|| format!("could not write file \"{DIRECTORY}/{name}\""))?;
    }
    change_grants(member, "GRANT", "TO").await?;
    for pooler in poolers.iter().filter(|pooler| !pooler.local_auth_users.is_empty()) {
        // A standby may not have the grants yet.
        if result["is_primary"] == true {
            pooler.check_auth_query(member).await?;
        }
        pooler.installed.add_password(&member.config.replicator, &member.login("replication", "password"))?;
        pooler.reload()?;
    }
    Ok(result)
}

/// The file of the new Patroni, what `finish` changes in that of the old one, and the archive.
async fn new_patroni(
    member: &Member,
    input: &Input,
    new: &Node,
    scope: &str,
) -> Result<(String, Option<TakeoverConfig>, PgBackRest)> {
    let Member { service, node: old, .. } = member;
    let mut replace = input.replace.clone();
    let config_dirs = [old, new].map(|node| parent(&node.config_file).to_string_lossy());
    let paths = [
        (&*old.data_dir, &*new.data_dir),
        (&config_dirs[0], &config_dirs[1]),
        (member.config.bin_dir.trim_end_matches('/'), &new.bin_dir),
    ];
    replace.extend(
        paths
            .into_iter()
            .filter(|(from, _)| !from.is_empty())
            .map(|(from, to)| (from.to_owned(), to.to_owned())),
    );
    let mut file = generate(
        &Live { file: &member.file, dynamic: &member.dynamic, settings: &member.settings },
        new,
        &replace,
    );
    let backup = archive(member, input, new, &scope.replacen(&member.config.scope, "postgresql", 1))?
        .unwrap_or_default();
    if !backup.command.is_empty() {
        // The stanza can only be created once the new primary runs, which retains its WAL until then.
        let push = replaced(&member.settings["archive_command"], &replace);
        file["postgresql"]["parameters"]["archive_command"] =
            json!(format!("({push}) || ({} stanza-create && {push})", backup.command));
    }
    let yaml = member.to_yaml(&file).await?;
    member_file(
        &read(&service.file)?,
        &service.file,
        &Config::parse(&yaml, "the generated file").with_context(|| "could not configure Patroni")?,
        &replace,
    )?;
    let has_address = hold_unit().await?.is_some();
    let hold = |verb| {
        Vec::from_iter([SYSTEMCTL, verb, HOLD_UNIT].into_iter().filter(|_| has_address).map(str::to_owned))
    };
    let takeover = TakeoverConfig {
        patronictl: service.patronictl(),
        replace,
        option: backup.options.clone(),
        hold_address: hold("start"),
        release_address: hold("stop"),
    };
    Ok((yaml, Some(takeover), backup))
}

/// Whether `finish` has stopped this member without a successor, and so has cleaned up.
pub(super) fn is_retired() -> bool {
    own(RETIRED).exists()
}

/// Undoes what `configure` has changed outside its directory.
pub(super) async fn remove(member: &Member) -> Result<()> {
    check_unused()?;
    clients::poolers(member)?.iter().try_for_each(|pooler| pooler.installed.remove_password())?;
    change_grants(member, "REVOKE", "FROM").await
}

/// Fails while a cluster depends on the generated files.
fn check_unused() -> Result<()> {
    match read(own("patroni.yml")).ok().and_then(|text| Config::parse(&text, "").ok()) {
        Some(file) if is_occupied(&file.data_dir) => Err(refusal(
            format!("the cluster in \"{}\" still needs the files in \"{DIRECTORY}\"", file.data_dir),
            "Run \"pgleap finish --take-port\" or \"pgleap cancel\" first.",
        )),
        _ => Ok(()),
    }
}

fn granted() -> Vec<String> {
    read(own("grants.json")).ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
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

/// Fails unless the new cluster gets an archive of its own, or needs none.
fn archive(member: &Member, input: &Input, new: &Node, directory: &str) -> Result<Option<PgBackRest>> {
    let setting = |name: &str| member.settings.get(name).map_or("", String::as_str);
    let command = setting("archive_command");
    let is_kept = |text: &str| replaced(text, &input.replace) == text;
    let restore = [&member.file, &member.dynamic]
        .into_iter()
        .find_map(|all| all["postgresql"]["recovery_conf"]["restore_command"].as_str());
    if !is_kept(command) && restore.is_some_and(is_kept) {
        return Err(refusal(
            "the new cluster's restore_command would read the old archive",
            "Extend prepare_replace, also to the methods that create a replica.",
        ));
    }
    // `check` compares the settings of an archive library.
    if setting("archive_mode") == "off"
        || command.is_empty()
        || archives_nothing(command)
        || !is_kept(command)
    {
        return Ok(None);
    }
    pgbackrest::discover(command, new, directory)?.map(Some).ok_or_else(|| {
        refusal(
            "the new cluster would write to the WAL archive of the old one",
            "Create another archive, and name the part of archive_command that changes: -e '{\"prepare_replace\": {\"/wal/shop\": \"/wal/shop-new\"}}'.",
        )
    })
}

/// The agent's roots, and the other paths that it must write. `pairs` has each old directory with a new one.
fn directories(
    member: &Member,
    pairs: &[(&str, &str)],
    poolers: &[Pooler],
    backup: &PgBackRest,
) -> Result<(BTreeSet<PathBuf>, BTreeSet<PathBuf>)> {
    let (mut roots, mut changed) = (BTreeSet::new(), BTreeSet::new());
    for (old, new) in pairs.iter().filter(|(old, _)| !old.is_empty()) {
        // One mount in the agent's sandbox, so that hard links work.
        roots.extend(
            Path::new(new)
                .ancestors()
                .skip(1)
                .find(|path| Path::new(old).starts_with(path))
                .map(PathBuf::from),
        );
        changed.extend(
            Path::new(new).ancestors().skip(1).find(|path| old != new && path.exists()).map(PathBuf::from),
        );
    }
    if roots.contains(Path::new("/")) {
        return Err(refusal(
            "the new directories would be created in \"/\"",
            "Write the files yourself; see docs/patroni.md.",
        ));
    }
    roots.extend(
        pgleap_postgres::LocalHost::wal_dir_in(Path::new(&member.node.data_dir))
            .read_link()
            .ok()
            .filter(|path| path.is_absolute()),
    );
    roots.extend(
        poolers.iter().flat_map(|pooler| &pooler.installed.files).map(|file| parent(file).to_owned()),
    );
    let mut files = vec![PathBuf::from(&member.service.file)];
    for pooler in poolers {
        files.push(pooler.installed.files[0].clone());
        files.extend((!pooler.local_auth_users.is_empty()).then(|| pooler.installed.auth_file()));
    }
    let is_writable = |path: &Path| eaccess(path, AccessFlags::W_OK).is_ok();
    let mut writable = BTreeSet::from_iter(files.iter().map(|file| parent(file).to_owned()));
    writable.extend(
        backup
            .options
            .iter()
            .map(|one| if is_writable(parent(&one.file)) { parent(&one.file) } else { &one.file }.to_owned()),
    );
    files.extend(backup.options.iter().map(|one| one.file.clone()));
    files.retain(|file| file.metadata().is_ok_and(|found| found.uid() != geteuid().as_raw()));
    let foreign = BTreeSet::from_iter(
        changed
            .union(&writable)
            .filter(|path| !is_writable(path))
            .chain(&files)
            .map(|path| path.to_string_lossy()),
    );
    if !foreign.is_empty() {
        return Err(refusal(
            format!("user {} must own {}", member.service.user, Vec::from_iter(foreign).join(", ")),
            "Change the owner with chown. Move a file that is directly in a system directory, such as /etc, to one of its own, and leave a link.",
        ));
    }
    writable.extend([DIRECTORY, &member.node.socket_dir].map(PathBuf::from));
    writable
        .extend(member.settings.get("log_directory").map(PathBuf::from).filter(|path| path.is_absolute()));
    roots.union(&writable).try_for_each(|path| word(&path.to_string_lossy()).map(drop))?;
    Ok((roots, writable))
}

/// The entries of `agent.toml` for both Patronis.
fn agent_settings(member: &Member, scope: &str, takeover: Option<&TakeoverConfig>) -> Result<String> {
    let Member { service, access, .. } = member;
    let entry = |scope: &str, file: &Path, unit: &str, takeover: Option<&TakeoverConfig>| {
        let (cert, key) = access.identity.clone().unzip();
        let (user, password_file) =
            access.login.as_ref().map(|(user, _)| (user, own("rest-password"))).unzip();
        let mut keys = json!({
            "scope": scope, "config": file, "start": [SYSTEMCTL, "start", unit], "stop": [SYSTEMCTL, "stop", unit],
            "ca": access.ca, "cert": cert, "key": key, "user": user, "password_file": password_file, "takeover": takeover,
        });
        keys.as_object_mut().into_iter().for_each(|keys| keys.retain(|_, value| !value.is_null()));
        keys
    };
    let entries = [
        entry(&member.config.scope, service.file.as_ref(), &service.unit, None),
        entry(scope, &own("patroni.yml"), UNIT, takeover),
    ];
    toml::to_string(&json!({ "patroni": entries })).with_context(|| "could not configure the agent")
}
