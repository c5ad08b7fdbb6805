//! What a simulated agent reports about its host: a healthy cluster, so that no check finds anything.

use pgleap_coordinator::testing::service::SYSTEM_IDENTIFIER;
use pgleap_proto::agent::{
    BinariesFacts, DatabaseFacts, DirectoryFacts, ExtensionFacts, HostFacts, InspectReply, InspectRequest,
    NodeFacts, NodeQuery, ReachFacts, ServerFacts, StandbyFacts,
};
use pgleap_proto::node::{Conninfo, ControlData, Node};
use pgleap_proto::{Code, Diagnostic};

use super::layout::SwarmCluster;

const GIB: u64 = 1 << 30;
/// Port of every server.
const PORT: u32 = 5432;

pub(super) fn inspect(cluster: &SwarmCluster, host: &str, request: &InspectRequest) -> InspectReply {
    let facts = HostFacts {
        name: host.to_owned(),
        os: "Debian 12".into(),
        glibc_version: "2.36".into(),
        rsync_version: "3.5.0".into(),
        cpus: 8,
        memory_bytes: 64 * GIB,
        ..HostFacts::default()
    };
    let nodes = request.nodes.iter().map(|query| node(cluster, query)).collect();
    InspectReply {
        host: Some(facts),
        nodes,
        only_copies: Some(Default::default()),
        ..InspectReply::default()
    }
}

fn node(cluster: &SwarmCluster, query: &NodeQuery) -> NodeFacts {
    let node = query.node.clone().unwrap_or_default();
    let runs = !query.expect_absent;
    let error = (!runs).then(|| Diagnostic::new(Code::ServerDown, "the server is not running"));
    NodeFacts {
        name: node.name.clone(),
        patroni: None,
        patroni_to_come: None,
        patroni_seed: None,
        config_dir: None,
        binaries: Some(binaries(&node)),
        data_dir: Some(DirectoryFacts {
            path: node.data_dir.clone(),
            exists: runs,
            empty: false,
            writable: true,
            device: 7,
            free_bytes: 500 * GIB,
            total_bytes: 1000 * GIB,
            free_inodes: 1_000_000,
            allowed: true,
            hanging: String::new(),
        }),
        tablespace_dirs: Vec::new(),
        control: runs.then(control),
        running: runs,
        connect_error: error.as_ref().map(ToString::to_string).unwrap_or_default(),
        connect_diagnostic: error,
        server: runs.then(|| server(cluster, &node)),
        reach: query.reach.iter().map(|target| reach(cluster, target)).collect(),
        port_conflict: String::new(),
        ..NodeFacts::default()
    }
}

fn control() -> ControlData {
    ControlData {
        system_identifier: SYSTEM_IDENTIFIER,
        state: "in production".into(),
        timeline: 1,
        wal_segment_size: 16 << 20,
        data_checksum_version: 1,
        ..ControlData::default()
    }
}

/// The new primary is not running yet. A refused connection shows that its address is reachable.
fn reach(cluster: &SwarmCluster, target: &Conninfo) -> ReachFacts {
    let to_new = cluster.new.iter().any(|place| place.agent.ip().to_string() == target.host);
    let error = to_new.then(|| Diagnostic::new(Code::UpstreamConnectionFailed, "connection refused"));
    let text = error.as_ref().map(ToString::to_string).unwrap_or_default();
    ReachFacts {
        target: Some(target.clone()),
        sql_error: text.clone(),
        replication_error: text,
        sql_diagnostic: error.clone(),
        replication_diagnostic: error,
        unreachable: false,
        passwordless: false,
    }
}

fn binaries(node: &Node) -> BinariesFacts {
    // Two minor versions that were released together.
    let (version, version_num) = match node.major {
        15 => ("15.19", 150_019),
        _ => ("18.6", 180_006),
    };
    let extensions = vec!["pg_stat_statements".to_owned(), "plpgsql".to_owned()];
    BinariesFacts {
        bin_dir: node.bin_dir.clone(),
        missing: Vec::new(),
        version: version.to_owned(),
        version_num,
        extensions_available: extensions.clone(),
        libraries_available: extensions,
        ..BinariesFacts::default()
    }
}

fn server(cluster: &SwarmCluster, node: &Node) -> ServerFacts {
    let settings = [
        ("wal_level", "logical"),
        ("max_replication_slots", "20"),
        ("max_wal_senders", "20"),
        ("max_worker_processes", "32"),
        ("max_logical_replication_workers", "16"),
        ("shared_preload_libraries", "pg_stat_statements"),
        ("session_preload_libraries", ""),
        ("synchronous_standby_names", ""),
        ("archive_mode", "off"),
        ("archive_command", "(disabled)"),
        ("max_slot_wal_keep_size", "-1"),
        ("wal_segment_size", "16777216"),
        ("data_checksums", "on"),
        ("data_directory", &node.data_dir),
    ];
    let is_primary = cluster.is_primary(&node.name);
    let primary = cluster.old.first().map(|place| place.agent.ip().to_string()).unwrap_or_default();
    let (upstream_host, upstream_port) = if is_primary { (String::new(), 0) } else { (primary, PORT) };
    let standbys = cluster.old.iter().skip(1).filter(|_| is_primary).map(|place| StandbyFacts {
        application_name: place.name.clone(),
        client_addr: place.agent.ip().to_string(),
        state: "streaming".into(),
        sync_state: "async".into(),
        replay_lag_bytes: 0,
    });
    ServerFacts {
        version_num: 150_019,
        in_recovery: !is_primary,
        system_identifier: SYSTEM_IDENTIFIER,
        timeline: 1,
        settings: settings.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        databases: vec![
            database("app", 16_400),
            database("postgres", 5),
            DatabaseFacts { is_template: true, ..database("template1", 1) },
            DatabaseFacts { is_template: true, allow_connections: false, ..database("template0", 4) },
        ],
        senders: 1,
        upstream_host,
        upstream_port,
        standbys: standbys.collect(),
        size_bytes: 100 * GIB,
        ..ServerFacts::default()
    }
}

fn database(name: &str, oid: u32) -> DatabaseFacts {
    let plpgsql = ExtensionFacts {
        name: "plpgsql".into(),
        version: "1.0".into(),
        available: "1.0".into(),
        ..Default::default()
    };
    DatabaseFacts {
        name: name.into(),
        oid,
        allow_connections: true,
        encoding: "UTF8".into(),
        locale_provider: "c".into(),
        collate: "en_US.UTF-8".into(),
        ctype: "en_US.UTF-8".into(),
        collation_version: "2.36".into(),
        actual_collation_version: "2.36".into(),
        size_bytes: GIB,
        tables: if oid >= 16_384 { 12 } else { 0 },
        extensions: vec![plpgsql],
        ..DatabaseFacts::default()
    }
}
