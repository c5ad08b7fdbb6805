//! Answers recorded from Patroni 4.1.5, and files as in Patroni's own documentation.

use pgleap_common::patroni::{Cluster, Status};
use serde_json::{Value, json};

use super::{Config, Sources, discover, toml};
use crate::fleet;

/// A member's file, without the keys that pgleap does not read.
const FILE: &str = r#"
scope: &scope ledger
#namespace: /service/
name: o1

restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.0.0.1:8008
  certfile: /etc/patroni/rest.crt
  keyfile: /etc/patroni/rest.key
  authentication: {username: rest, password: 'it''s: secret'}

ctl:
  cacert: /etc/patroni/ca.crt

etcd3:
  hosts:
  - 10.0.0.7:2379
  - 10.0.0.8:2379

bootstrap:
  dcs:
    ttl: 30
    postgresql:
      use_pg_rewind: yes
      parameters: {}
  initdb:
  - encoding: UTF8
  - data-checksums

postgresql:
  listen: "*:5432"
  connect_address: '[fd00::1]:5433'
  data_dir: /srv/pg/15/main/
  config_dir: /etc/postgresql/15/main
  bin_dir: /usr/lib/postgresql/15/bin
  use_unix_socket: false
  use_unix_socket: yes
  authentication:
    superuser: {username: postgres, password: s}
    replication:
      username: replicator
      password: 1234
  parameters:
    unix_socket_directories: '/run/pg/, /tmp'
    max_connections: 100
  create_replica_methods: [basebackup]
tags:
  nofailover: false
watchdog: {mode: off}
"#;

fn cluster() -> Cluster {
    serde_json::from_value(json!({
        "members": [
            {"name": "o2", "role": "replica", "state": "streaming", "api_url": "https://[fd00::2]:8008/patroni", "host": "fd00::2",
             "port": 5433, "timeline": 1, "tags": {"nofailover": true, "clonefrom": true}, "receive_lag": 0, "lag": 0,
             "lsn": "0/3000060"},
            {"name": "o1", "role": "leader", "state": "running", "api_url": "https://10.0.0.1:8008/patroni", "host": "fd00::1",
             "port": 5433, "timeline": 1, "tags": {"clonefrom": true, "nofailover": false}},
        ],
        "scope": "ledger"
    }))
    .unwrap()
}

fn status(name: &str, role: &str) -> Status {
    serde_json::from_value(json!({
        "state": "running", "postmaster_start_time": "2026-11-28 07:33:44.784817+00:00", "role": role, "server_version": 150018,
        "xlog": {"location": 50331744}, "timeline": 1,
        "replication": [{"usename": "replicator", "application_name": "o2", "client_addr": "127.0.0.1", "state": "streaming",
                         "sync_state": "async", "sync_priority": 0}],
        "dcs_last_seen": 1_795_851_256, "tags": {"clonefrom": true}, "database_system_identifier": "7713122261042387322",
        "pending_restart": true, "pending_restart_reason": {"max_connections": {"old_value": "100", "new_value": "80"}},
        "patroni": {"version": "4.1.5", "scope": "ledger", "name": name}
    }))
    .unwrap()
}

fn responses() -> Sources {
    Sources {
        config: Some(Config::parse(FILE, "patroni.yml").unwrap()),
        cluster: Some(cluster()),
        dynamic: Some(
            json!({"ttl": 30, "synchronous_mode": "quorum", "postgresql": {"use_slots": true, "parameters": {}}}),
        ),
        statuses: [("o1", "primary"), ("o2", "replica")]
            .map(|(name, role)| (name.to_owned(), status(name, role)))
            .into(),
        ..Sources::default()
    }
}

#[test]
fn a_file() {
    let config = Config::parse(FILE, "patroni.yml").unwrap();
    assert_eq!(config.scope, "ledger");
    assert_eq!(config.namespace, "/service/");
    assert_eq!(config.store, "etcd3");
    assert_eq!(config.rest.as_ref().map(ToString::to_string).as_deref(), Some("https://10.0.0.1:8008"));
    assert_eq!((config.rest_user.as_str(), config.rest_password.as_str()), ("rest", "it's: secret"));
    assert_eq!(config.ctl.cacert.as_deref(), Some("/etc/patroni/ca.crt"));
    assert!(config.use_unix_socket && !config.has_hba);
    assert_eq!((config.superuser.as_str(), config.replicator.as_str()), ("postgres", "replicator"));
}

#[test]
fn files_that_templates_make_are_read() {
    let text = "scope: &scope 2024\r\nctl:\r\nrestapi:\r\n  listen: ':8008'\r\n  connect_address: db1:8008\r\n  authentication:\r\n\
                postgresql:\r\n  name: db1\r\n  pg_hba:\r\n  use_unix_socket:\r\n  authentication:\r\n    superuser:\r\n\
                \x20   replication: {username: standby, password: 1234}\r\n";
    let config = Config::parse(text, "patroni.yml").unwrap();
    assert_eq!([config.scope, config.name, config.replicator], ["2024", "db1", "standby"]);
    assert!(!config.has_hba && !config.use_unix_socket);
    let quoted = text.replace("use_unix_socket:", "use_unix_socket: 'true'");
    assert!(Config::parse(&quoted, "patroni.yml").unwrap().use_unix_socket);
}

#[test]
fn what_is_no_file_of_patroni_is_refused_with_the_reason() {
    let refused = |text: &str| Config::parse(text, "x.yml").unwrap_err().to_string();
    assert!(refused("name: o1\n").contains("it has no scope, which may come from PATRONI_SCOPE"));
    assert!(refused("scope: a\n").contains("it has no name"));
    let broken = refused("password: hush\nscope: [\n");
    assert!(
        broken.starts_with("x.yml is not a configuration of Patroni") && !broken.contains("hush"),
        "{broken}"
    );
    assert!(
        refused("scope: a\nname: b\nrestapi: {connect_address: 'a b'}\n")
            .contains("is not the address of a REST API")
    );
}

#[test]
fn lists_the_leader_first_and_adds_notes() {
    let imported = discover(&responses()).unwrap();
    let names: Vec<&str> = imported.members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["o1", "o2"]);
    assert_eq!(
        (imported.major, imported.hba.as_str(), imported.synchronous_mode.as_str()),
        (15, "file", "quorum")
    );
    assert_eq!(imported.members[0].config_file, "/etc/postgresql/15/main/postgresql.conf");
    assert!(!imported.members[0].assumed && imported.members[1].assumed);
    let notes = imported.notes.join("\n");
    assert!(
        notes.contains("member o2 is tagged nofailover") && notes.contains("synchronous_mode is quorum"),
        "{notes}"
    );
    assert!(!notes.contains("o1 is tagged"), "{notes}");
}

#[test]
fn detects_pg_hba_in_the_members_own_file() {
    let mut sources = responses();
    let file = FILE
        .replace("  create_replica_methods:", "  pg_hba:\n  - local all all peer\n  create_replica_methods:");
    sources.config = Some(Config::parse(&file, "patroni.yml").unwrap());
    let imported = discover(&sources).unwrap();
    assert_eq!(imported.hba, "local");
}

#[test]
fn a_file_and_a_rest_api_of_different_clusters_are_refused() {
    let mut sources = responses();
    sources.cluster = sources.cluster.map(|cluster| Cluster { scope: "other".into(), ..cluster });
    let error = discover(&sources).unwrap_err();
    assert!(error.is(pgleap_proto::Code::ImportFailed) && error.message.contains("\"other\""), "{error}");
}

/// An imported part of a fleet file, completed with the new cluster and the fleet's name.
fn completed(part: &str) -> String {
    format!(
        "[fleet]\nname = \"f\"\n[[host]]\nname = \"n1\"\nagent = \"10.0.0.9:7432\"\n{part}\n[cluster.new]\nversion = 18\n\
         bin_dir = \"/usr/lib/postgresql/18/bin\"\n[[cluster.new.node]]\nname = \"n1\"\nhost = \"n1\"\n\
         seed_dir = \"/srv/pg/15/ledger\"\ndata_dir = \"/srv/pg/18/ledger\"\n"
    )
}

#[test]
fn imported_part_is_valid_once_the_new_cluster_is_added() {
    let part = toml(&discover(&responses()).unwrap(), "patroni.yml");
    let spec =
        fleet::parse(&completed(&part), "fleet.toml").unwrap_or_else(|error| panic!("{error}\n{part}"));
    let cluster = &spec.clusters[0];
    assert_eq!(cluster.name, "ledger");
    assert_eq!(cluster.old.patroni.as_ref().map(|patroni| patroni.scope.as_str()), Some("ledger"));
    let node = &cluster.old.nodes[0];
    assert_eq!(
        (node.address.as_str(), node.port, node.rest.as_str()),
        ("fd00::1", 5433, "https://10.0.0.1:8008")
    );
    assert_eq!((node.socket_dir.as_str(), node.data_dir.as_str()), ("/run/pg", "/srv/pg/15/main"));
    assert_eq!(spec.hosts[1].agent, "[fd00::1]:7432");
    assert_eq!(cluster.old_node(node).patroni.map(|patroni| patroni.scope), Some("ledger".to_owned()));
    assert!(!part.contains("secret") && !part.contains("1234"), "a password is printed:\n{part}");
}
#[test]
fn imported_names_are_valid_and_unique() {
    let mut imported = discover(&responses()).unwrap();
    imported.scope = "Ledger.EU".into();
    let long = "x".repeat(80);
    for names in [
        ["DB1.example.com", "db1-example_com"],
        ["15/main", "15/main"],
        ["☃", ""],
        [long.as_str(), long.as_str()],
    ] {
        for (member, name) in imported.members.iter_mut().zip(names) {
            member.name = name.to_owned();
        }
        let part = toml(&imported, "patroni.yml");
        let spec = fleet::parse(&completed(&part), "f").unwrap_or_else(|error| panic!("{error}\n{part}"));
        assert_eq!(spec.clusters[0].name, "ledger-eu");
        assert_eq!(spec.clusters[0].old.patroni.as_ref().unwrap().scope, "Ledger.EU");
    }
}

#[test]
fn members_with_one_address_share_a_host() {
    let mut imported = discover(&responses()).unwrap();
    let second = &mut imported.members[1];
    (second.address, second.port, second.data_dir) = ("fd00::1".into(), 5434, "/srv/pg/15/second".into());
    let part = toml(&imported, "patroni.yml");
    let spec = fleet::parse(&completed(&part), "f").unwrap_or_else(|error| panic!("{error}\n{part}"));
    assert!(spec.clusters[0].old.nodes.iter().all(|node| node.host == "o1"), "{part}");
}

#[test]
fn unknown_values_are_comments_that_apply_requires() {
    let sources = Sources { config: None, ..responses() };
    let part = toml(&discover(&sources).unwrap(), "https://10.0.0.1:8008");
    assert!(part.contains("# data_dir = ") && part.contains("# bin_dir = "), "{part}");
    let faults = fleet::parse(&completed(&part), "fleet.toml").unwrap_err().to_string();
    assert!(["data_dir", "bin_dir", "old.replication"].iter().all(|key| faults.contains(key)), "{faults}");
    let filled = part
        .replace("# data_dir", "data_dir")
        .replacen("# bin_dir", "bin_dir", 1)
        .replace("# replication", "replication")
        .replace("# superuser", "superuser");
    fleet::parse(&completed(&filled), "fleet.toml").unwrap_or_else(|error| panic!("{error}\n{filled}"));
}

#[test]
fn without_a_rest_api_only_the_member_of_the_file_is_known() {
    let unreachable = [("o1".to_owned(), "connection refused".to_owned())].into();
    let sources = Sources { config: responses().config, unreachable, ..Sources::default() };
    let imported = discover(&sources).unwrap();
    assert_eq!(imported.members.len(), 1);
    assert_eq!((imported.members[0].address.as_str(), imported.members[0].port), ("fd00::1", 5433));
    let notes = imported.notes.join("\n");
    assert!(notes.contains("connection refused") && notes.contains("add the others"), "{notes}");
    assert!(discover(&Sources::default()).is_err());
}

#[test]
fn answers_of_other_versions_are_read() {
    let old: Cluster =
        serde_json::from_value(json!({"members": [{"name": "a", "role": "leader"}], "pause": true})).unwrap();
    assert!(old.pause && old.scope.is_empty());
    let strange: Result<Cluster, _> = serde_json::from_value::<Cluster>(Value::Null);
    assert!(strange.is_err());
}

#[test]
fn a_rest_key_and_the_section_go_together() {
    let part = toml(&discover(&responses()).unwrap(), "patroni.yml");
    let faults = |text: &str| fleet::parse(&completed(text), "f").unwrap_err().to_string();
    let without = part.replace("[cluster.old.patroni]\nscope = \"ledger\"\n", "");
    assert!(faults(&without).contains("does not run this cluster"));
    let missing = part.replace("rest = \"https://[fd00::2]:8008\"", "");
    assert!(faults(&missing).contains("because Patroni runs this cluster"));
    let twice = part.replace("[fd00::2]:8008", "10.0.0.1:8008");
    assert!(faults(&twice).contains("already used"));
    let wrong = part.replace("https://[fd00::2]:8008", "ftp://x");
    assert!(faults(&wrong).contains("is not the address"));
}

fn on_same_hosts(borrow: bool) -> String {
    let mut imported = discover(&responses()).unwrap();
    (imported.bin_dir, imported.replicator) = ("/usr/pgsql-15/bin".into(), "replicator".into());
    for member in &mut imported.members {
        member.data_dir = format!("/srv/{}/15/data", member.name);
    }
    super::toml_with(&imported, "test", Some(&super::SameHosts { major: 18, borrow, ..Default::default() }))
}

#[test]
fn import_writes_a_whole_fleet_file_for_the_same_hosts() {
    for (borrow, later) in [(false, 0), (true, 1)] {
        let cluster = fleet::parse_new(&on_same_hosts(borrow), "test").unwrap().clusters.remove(0);
        let new = &cluster.new;
        assert_eq!(
            (new.bin_dir.as_str(), new.nodes[0].data_dir.as_str()),
            ("/usr/pgsql-18/bin", "/srv/o2/18/data")
        );
        assert_eq!((cluster.borrows(), new.nodes.len(), new.later.len()), (borrow, 2 - later, later));
    }
}

#[test]
fn unsafe_declarations_are_refused() {
    for (from, to, expected) in [
        ("replace = \"o1\"", "replace = \"o2\"", "another new node uses it"),
        ("borrow =", "replace =", "the first new node must borrow"),
        ("version = 18", "version = 18\nsynchronous_standbys = 1", "fewer standbys"),
        ("version = 15", "version = 9.5", "only supported version before PostgreSQL 10"),
    ] {
        let error = fleet::parse_new(&on_same_hosts(true).replace(from, to), "test").unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
