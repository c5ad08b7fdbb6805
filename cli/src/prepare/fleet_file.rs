//! Describes each member, and combines the descriptions into a fleet file.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;

use jiff::Timestamp;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_core::fleet::parse_new;
use pgleap_core::patroni::{ImportedCluster, SameHosts, toml_with};
use pgleap_proto::fleet::Finding;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::program::Program;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::findings::Topic;
use super::member::Member;
use super::schedules::Schedule;
use super::{Input, Way, clients, parent, patroni_file, refusal};

/// How many ports after those of the old member are candidates.
const PORT_RANGE: usize = 100;

/// Digests of the rules and of the settings outside Patroni's own file, and the settings that `ALTER SYSTEM` overrides in it.
const FILES: &str = "WITH f AS (SELECT lower(name) AS name, setting, applied, \
      sourcefile = current_setting('config_file') AS managed \
      FROM pg_file_settings WHERE name !~ '^(data_directory|primary_|recovery_|restore_command)') \
    SELECT (SELECT md5(array_agg((type, database, user_name, address, netmask, auth_method))::text) \
        FROM pg_hba_file_rules), \
      (SELECT md5(array_agg((name, setting) ORDER BY name)::text) FROM f \
        WHERE applied AND NOT managed), \
      (SELECT string_agg(name, ', ') FROM f JOIN f AS own USING (name) JOIN pg_settings s USING (name) \
        WHERE f.applied AND NOT f.managed AND own.managed AND own.setting <> f.setting AND source <> 'command line')";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Description {
    name: String,
    user: String,
    /// Only its own directories are known.
    cluster: ImportedCluster,
    /// Empty if the host gets no new node.
    bin_dir: String,
    is_chosen: bool,
    used_ports: Vec<u16>,
    /// The usual directories of the new version are in use, for example by the cluster that its package has created.
    is_occupied: bool,
    login: Value,
    poolers: Vec<Value>,
    has_session_pools: bool,
    /// The roles that the replication role needs and lacks.
    pub grants: BTreeSet<String>,
    /// A digest of `pg_hba.conf` without its options. Empty if Patroni writes that from the member's own file.
    rules: String,
    /// A digest of the settings that Patroni does not write.
    settings: Option<String>,
    /// The operator's choice for the new data directory.
    chosen_data_dir: Option<String>,
    pub schedules: BTreeSet<Schedule>,
    /// The DCS lets Patroni use only the old cluster's keys.
    pub needs_nested_keys: bool,
    findings: Vec<Finding>,
}

pub(super) fn is_occupied(directory: &str) -> bool {
    Path::new(directory).read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

pub(super) async fn describe(member: &Member, input: &Input) -> Result<Description> {
    let Member { node, config, file, dynamic, .. } = member;
    if input.to <= node.major {
        return Err(refusal(
            format!("the cluster already runs PostgreSQL {}", node.major),
            "Set prepare_to to a newer major version.",
        ));
    }
    if !PgVersion(node.major).has(Feature::HbaRules) {
        return Err(refusal(
            "cannot prepare a cluster that runs a version before PostgreSQL 10".to_owned(),
            "Write its fleet file with \"pgleap fleet import\" instead.",
        ));
    }
    let sections = [(file, "raft"), (file, "kubernetes"), (file, "citus"), (dynamic, "standby_cluster")];
    if let Some((_, key)) = sections.iter().find(|(all, key)| !all[key].is_null()) {
        return Err(refusal(
            format!("cannot generate a new cluster from a configuration with \"{key}\""),
            "See docs/patroni.md.",
        ));
    }
    let old_directories = [config.data_dir.trim_end_matches('/'), &node.data_dir];
    let is_known =
        |old: &&String| old_directories.contains(&old.as_str()) || member.cluster.tablespaces.contains(old);
    if !input.directories.is_empty() && !input.directories.keys().any(|old| is_known(&old)) {
        return Err(refusal(
            "prepare_directories names no directory of this member",
            format!(
                "Its keys are the data directory \"{}\", or the locations of tablespaces.",
                config.data_dir
            ),
        ));
    }
    let new = SameHosts { major: input.to, ..SameHosts::default() };
    let given = Some(input.bin_dir.trim_end_matches('/').to_owned()).filter(|given| !given.is_empty());
    let bin_dir = given
        .or_else(|| new.versioned(&node.bin_dir, node.major))
        .filter(|path| Path::new(path).join("pg_upgrade").exists());
    let is_retired = input.way == Way::NewHosts && !input.is_chosen;
    let bin_dir = is_retired.then(String::new).or(bin_dir).ok_or_else(|| {
        refusal(
            format!("could not find the binaries of PostgreSQL {}", input.to),
            "Install them with your extensions, or set prepare_bin_dir to their directory.",
        )
    })?;

    let poolers = clients::poolers(member)?;
    let mut needed =
        Vec::from_iter(poolers.iter().flat_map(|pooler| &pooler.local_auth_users).map(String::as_str));
    needed.push("pg_read_all_data");
    // Membership in a powerful role would give more than the right to read, which a replication role has anyway.
    let lacking = "SELECT rolname::text FROM pg_roles r \
        WHERE rolname::text = ANY ($1) AND NOT pg_has_role($2, r.oid, 'MEMBER') \
        AND NOT EXISTS (SELECT FROM pg_roles s \
          WHERE (s.rolsuper OR s.rolcreaterole) AND pg_has_role(r.oid, s.oid, 'MEMBER'))";
    let grants = member
        .session
        .query(lacking, &[&needed, &config.replicator])
        .await
        .with_context(|| "could not read the privileges of the replication role")?;
    let pooler = |pooler: &clients::Pooler| {
        let installed = &pooler.installed;
        let mut keys = json!({"config": installed.files[0], "socket_dir": installed.socket_dir(), "port": pooler.port(), "user": "pgbouncer"});
        if !pooler.local_auth_users.is_empty() {
            keys["remote_auth_user"] = json!(config.replicator);
        }
        keys
    };
    let mut login = json!({"user": config.replicator, "passfile": input.own("pgpass")});
    for key in
        ["sslmode", "sslrootcert"].into_iter().filter(|key| !member.login("replication", key).is_empty())
    {
        login[key] = json!(member.login("replication", key));
    }
    let ports =
        [u16::try_from(node.port).ok(), config.rest.as_ref().map(|rest| rest.port)].into_iter().flatten();
    let is_used = |port: &u16| {
        ["0.0.0.0", "::"].iter().any(|any| {
            TcpListener::bind((*any, *port)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
        })
    };
    let files = member
        .session
        .query_one(FILES, &[])
        .await
        .with_context(|| "could not read PostgreSQL's configuration")?;
    let mut findings = [clients::findings(member, &poolers), patroni_file::notes(file, dynamic)].concat();
    findings.extend(files.get::<_, Option<&str>>(2).map(|names| {
        let message =
            format!("ALTER SYSTEM overrides Patroni's values of {names}, but the new cluster gets Patroni's");
        Topic::Configuration.warning(message, "Move them to Patroni's configuration.")
    }));
    Topic::Host.attempt(check_polkit(input).await, &mut findings);
    let nested = member.needs_nested_keys(&format!("{}-{}", config.scope, input.to)).await;
    let chosen = old_directories.into_iter().find_map(|old| input.directories.get(old));
    Ok(Description {
        settings: files.get(1),
        rules: files.get::<_, Option<String>>(0).filter(|_| !config.has_hba).unwrap_or_default(),
        name: config.name.clone(),
        user: member.service.user.clone(),
        cluster: member.cluster.clone(),
        bin_dir,
        is_chosen: input.is_chosen,
        used_ports: ports
            .flat_map(|first| (first..u16::MAX).take(PORT_RANGE))
            .filter(is_used)
            .chain(crate::local::configured_ports())
            .collect(),
        is_occupied: [chosen.is_none().then_some(&*node.data_dir), parent(&node.config_file).to_str()]
            .into_iter()
            .flatten()
            .any(|path| is_occupied(&new.directory(path, node.major))),
        chosen_data_dir: chosen.cloned(),
        schedules: member.surroundings.schedules.clone(),
        needs_nested_keys: Topic::Host.attempt(nested, &mut findings).unwrap_or_default(),
        login,
        poolers: poolers.iter().map(pooler).collect(),
        has_session_pools: poolers.iter().any(|pooler| pooler.has_session_pools),
        grants: grants.iter().map(|row| row.get(0)).collect(),
        findings,
    })
}

/// The role `agent` would refuse this, but only after other changes.
async fn check_polkit(input: &Input) -> Result<()> {
    let printed = Program::new("/usr/bin/pkaction").arg("--version").run().await;
    if input.allows_any_unit || !printed.is_ok_and(|printed| printed.stdout.trim().ends_with(" 0.105")) {
        return Ok(());
    }
    Err(refusal(
        "polkit 0.105 cannot restrict the agent to some units",
        "To let it manage every unit, add -e agent_any_unit=true.",
    ))
}

/// The cluster with each member as it describes itself.
fn combined(all: &[Description]) -> Result<(ImportedCluster, &Description)> {
    let hint =
        "The inventory, or the group in prepare_members, must list exactly the members of one cluster.";
    let first = all
        .iter()
        .find(|one| !one.bin_dir.is_empty())
        .ok_or_else(|| refusal("there are no members", hint))?;
    let mut cluster = first.cluster.clone();
    for member in &mut cluster.members {
        let own = all.iter().find_map(|one| {
            one.cluster.members.iter().find(|own| own.name == one.name && own.rest == member.rest)
        });
        *member = own
            .ok_or_else(|| {
                refusal(
                    format!("member {} of cluster {} is not in the inventory", member.name, cluster.scope),
                    hint,
                )
            })?
            .clone();
    }
    if all.len() != cluster.members.len() {
        return Err(refusal(
            format!("cluster {} has {} members, not {}", cluster.scope, cluster.members.len(), all.len()),
            hint,
        ));
    }
    let differs = |one: &&Description| {
        one.cluster.bin_dir != first.cluster.bin_dir || !["", &first.bin_dir].contains(&one.bin_dir.as_str())
    };
    if let Some(other) = all.iter().find(differs) {
        return Err(refusal(
            format!("members {} and {} have their binaries in different directories", first.name, other.name),
            "Use the same on all hosts.",
        ));
    }
    Ok((cluster, first))
}

pub(super) fn plan(input: &Input, now: Timestamp) -> Result<Value> {
    let (all, context) = (&input.members, || "could not describe the cluster");
    let (imported, first) = combined(all)?;
    let borrowed = Vec::from_iter(all.iter().filter(|one| one.is_chosen).map(|one| one.name.clone()));
    if let Some(leader) =
        imported.members.iter().find(|member| member.role == "leader" && borrowed.contains(&member.name))
    {
        return Err(refusal(
            format!("member {} is the leader, and cannot leave the old cluster", leader.name),
            "Name only replicas, or run \"patronictl switchover\" first.",
        ));
    }
    let new = SameHosts {
        major: input.to,
        borrow: input.way != Way::SideBySide,
        retires_others: input.way == Way::NewHosts,
        borrowed,
        // Its pooler then keeps the socket, and HAProxy its leader.
        beside_primary: input.way == Way::SideBySide,
        used_ports: all.iter().flat_map(|one| one.used_ports.clone()).collect(),
        suffix: if all.iter().any(|one| one.is_occupied) { "_new" } else { "" }.to_owned(),
    };
    let mut file: Value =
        toml::from_str(&toml_with(&imported, "Patroni", Some(&new))).with_context(context)?;
    let cluster = &mut file["cluster"][0];
    cluster["old"]["replication"] = first.login.clone();
    if !PgVersion(imported.major).has(Feature::ReadAllData) {
        cluster["old"]["rehearsal"] = first.login.clone();
        cluster["old"]["rehearsal"]["user"] = json!(imported.superuser);
    }
    cluster["new"]["bin_dir"] = json!(first.bin_dir);
    // A cancelled attempt leaves its keys in the DCS, and its WAL in the repository.
    cluster["new"]["patroni"] = json!({"scope": format!("{}-{}-{}", imported.scope, input.to, now.strftime("%y%m%d%H%M")), "takeover": true});
    let mut poolers = Vec::new();
    for (at, member) in imported.members.iter().enumerate() {
        let node = &cluster["old"]["node"][at];
        for (mut keys, number) in
            all.iter().filter(|one| one.name == member.name).flat_map(|one| one.poolers.clone()).zip(1..)
        {
            keys["member"] = node["name"].clone();
            poolers.push(json!({"name": format!("{}-{number}", node["name"].as_str().unwrap_or_default()), "host": node["host"], "pgbouncer": keys}));
        }
    }
    cluster["pooler"] = json!(poolers);
    choose_directories(&mut cluster["new"]["node"], input);
    let of_member = |one: &Description| {
        Vec::from_iter(one.findings.iter().map(|it| Finding { subject: one.name.clone(), ..it.clone() }))
    };
    let mut findings = Vec::from_iter(all.iter().flat_map(of_member));
    if all.iter().any(|one| one.has_session_pools) {
        cluster["traffic"] = json!({"session_pools": "reconnect"});
        findings.push(
            Topic::Clients.note(
                "PgBouncer pools sessions: each switchover and \"finish\" disconnects the clients that are in session mode",
                "",
            ),
        );
    }
    if all.iter().any(|one| one.rules != first.rules) {
        let message =
            "the members have different rules in pg_hba.conf, but all new nodes get those of one member";
        findings.push(Topic::Configuration.warning(message, "Give all members the same rules."));
    }
    if all.iter().any(|one| one.settings != first.settings) {
        let message =
            "the members have different settings outside Patroni, but all new nodes get those of one member";
        findings.push(Topic::Configuration.warning(message, "Move them to Patroni's files."));
    }
    let text = toml::to_string(&file).with_context(context)?;
    let cluster = parse_new(&text, "the generated fleet file").with_context(context)?.clusters.remove(0);
    let nodes = cluster.new.nodes.iter().chain(&cluster.new.later).map(|node| {
        let how = match (&node.borrow, &node.replace) {
            (Some(_), _) => "; the member leaves the old cluster at the start",
            (_, Some(_)) => "; the member's data is deleted by \"convert\" or \"finish\"",
            _ => "",
        };
        format!(
            "{}: PostgreSQL {} on port {} in {}, Patroni at {}{how}",
            node.host, input.to, node.port, node.data_dir, node.rest
        )
    });
    if cluster.borrows()
        && cluster.new.nodes.len() + 1 == cluster.old.nodes.len()
        && !input.accepts_no_replica
    {
        return Err(refusal(
            "no replica would stay in the old cluster, so a load balancer would find none for readers until \"finish\"",
            "Leave one there. Or send the readers to the primary, and add -e prepare_accept_no_replica=true.",
        ));
    }
    Ok(json!({"cluster": cluster.name, "fleet": text, "nodes": Vec::from_iter(nodes), "findings": findings}))
}

/// Applies `prepare_directories` to the new nodes.
fn choose_directories(nodes: &mut Value, input: &Input) {
    for node in nodes.as_array_mut().into_iter().flatten() {
        let is_own = |one: &&Description| {
            one.cluster
                .members
                .iter()
                .any(|member| member.name == one.name && node["address"] == member.address)
        };
        if let Some(chosen) = input.members.iter().find(is_own).and_then(|one| one.chosen_data_dir.as_ref()) {
            node["data_dir"] = json!(chosen);
        }
        for map in node.get_mut("tablespaces").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(chosen) = map["from"].as_str().and_then(|from| input.directories.get(from)) {
                map["to"] = json!(chosen);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pgleap_core::patroni::ImportedMember;

    use super::*;

    /// Each of the two members has its own directory, and assumes it for the other.
    fn described(own: u16) -> Description {
        let member = |number: u16| ImportedMember {
            name: format!("DB.{number}"),
            role: if number == 2 { "leader" } else { "replica" }.into(),
            address: format!("10.0.0.{number}"),
            port: 5432,
            rest: format!("http://10.0.0.{number}:8008"),
            data_dir: format!("/disk{own}/15/main"),
            ..ImportedMember::default()
        };
        Description {
            name: format!("DB.{own}"),
            cluster: ImportedCluster {
                scope: "Shop".into(),
                major: 15,
                bin_dir: "/15/bin".into(),
                members: vec![member(1), member(2)],
                ..ImportedCluster::default()
            },
            bin_dir: "/18/bin".into(),
            used_ports: vec![5432 + own],
            login: json!({"user": "r"}),
            ..Description::default()
        }
    }

    fn planned(members: &[u16]) -> Result<Value> {
        plan(
            &Input { to: 18, members: members.iter().copied().map(described).collect(), ..Input::default() },
            Timestamp::UNIX_EPOCH,
        )
    }

    #[test]
    fn new_primary_is_beside_the_leader_on_a_port_that_is_free_everywhere() {
        let summary = &planned(&[1, 2]).unwrap()["nodes"];
        assert_eq!(
            summary[0],
            "db.2: PostgreSQL 18 on port 5435 in /disk2/18/main, Patroni at http://10.0.0.2:8009"
        );
    }

    #[test]
    fn only_replicas_are_borrowed_and_new_hosts_replace_no_member() {
        let fleet = |way, chosen| {
            let members = [1, 2].map(|own| Description { is_chosen: own == chosen, ..described(own) }).into();
            plan(
                &Input { to: 18, way, members, accepts_no_replica: true, ..Input::default() },
                Timestamp::UNIX_EPOCH,
            )
            .map(|planned| planned["fleet"].to_string())
        };
        for (way, chosen, replaces) in
            [(Way::Borrow, 0, true), (Way::Borrow, 1, true), (Way::NewHosts, 1, false)]
        {
            let text = fleet(way, chosen).unwrap();
            assert!(text.contains("/disk1/15/main-seed") && text.contains("replace =") == replaces, "{text}");
        }
        assert!(fleet(Way::NewHosts, 2).unwrap_err().message.contains("is the leader"));
    }

    #[test]
    fn inventory_must_have_exactly_the_members() {
        assert!(planned(&[1]).unwrap_err().message.contains("DB.2"));
        assert!(planned(&[1, 2, 2]).is_err() && planned(&[]).is_err());
    }
}
