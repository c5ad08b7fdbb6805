//! The keys of a fleet file with their types, limits and defaults. `rules` checks how keys relate to each
//! other.

use super::guard::guard;
use super::read_rollout::{limits, wave, window};
use super::read_traffic::{balancer, pooler, traffic};
use super::reader::Reader;
use super::remote::{self, Connection};
use super::section::Section;
use super::spec::{
    ClusterSpec, DdlSpec, FleetSpec, HostSpec, LoginSpec, NewNodeSpec, NewSpec, OldNodeSpec, OldSpec,
    OptionsSpec, PatroniSpec, TablespaceSpec, ValidateSpec,
};
use super::waiver::waiver;
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::traffic::Streams;

/// The default of Debian's packages and of the PostgreSQL project's own.
const SOCKET_DIR: &str = "/var/run/postgresql";
const PORT: u16 = 5432;
/// Well beyond any planned major, so a larger number must be a mistake.
const NEWEST_MAJOR: u64 = 40;

/// Reads the whole file. None: it is not TOML.
pub(super) fn fleet(reader: &Reader<'_>) -> Option<FleetSpec> {
    let tree = reader.tree()?;
    let mut top = Section::top(reader, tree.get_ref());
    let mut head = top.section("fleet", Some("Start the file with [fleet] and name = \"production\"."));
    let name = head.text("name", "\"production\"");
    head.finish();
    let hosts: Vec<HostSpec> = top
        .sections("host", Some("Add a [[host]] with name and agent for every host that runs an agent."))
        .into_iter()
        .map(host)
        .collect();
    let clusters = top
        .sections("cluster", Some("Add a [[cluster]] with its old and new nodes."))
        .into_iter()
        .map(|section| cluster(section, &hosts))
        .collect();
    let limits = limits(top.section("limits", None));
    let windows = top.sections("window", None).into_iter().map(window).collect();
    let waves = top.sections("wave", None).into_iter().map(wave).collect();
    let receivers = super::notify::receivers(top.sections("notify", None));
    top.finish();
    Some(FleetSpec { name, hosts, clusters, limits, windows, waves, receivers })
}

fn host(mut section: Section<'_, '_>) -> HostSpec {
    let host = HostSpec {
        name: section.text("name", "\"db1\""),
        agent: section.text("agent", "\"10.0.0.1:7432\""),
        rack: section.optional_text("rack", "\"r12\""),
    };
    section.finish();
    host
}

fn cluster(mut section: Section<'_, '_>, hosts: &[HostSpec]) -> ClusterSpec {
    let name = section.text("name", "\"ledger\"");
    let old =
        old(section.section("old", Some("Add [cluster.old] with version, bin_dir and its nodes.")), hosts);
    let new = section.section("new", Some("Add [cluster.new] with version, bin_dir and its nodes."));
    let method = section.optional_choice("method", &["clone", "copy", "snapshot"]);
    if old.is_remote() && method == Some("clone") {
        section.fault("method", "a node that has a connection string cannot be cloned", "Remove the key.");
    }
    let is_snapshot = method == Some("snapshot");
    let is_copy = method == Some("copy") || old.is_remote() && !is_snapshot;
    let new = new_cluster(new, hosts, &old, is_copy || is_snapshot);
    let mut copy = section.section("copy", None);
    if new.is_remote() {
        remote::refuse(&mut copy, remote::LOCAL_COPY_KEYS);
    }
    if copy.exists() && !is_copy {
        section.fault("copy", "applies only to a logical copy", "Add method = \"copy\" to [[cluster]].");
    }
    let copy = is_copy.then_some(super::method::copy_options(copy, new.version));
    let snapshot = super::snapshot::read(&mut section, is_snapshot);
    let poolers = section.sections("pooler", None).into_iter().map(|one| pooler(one, hosts)).collect();
    let balancers = section.sections("balancer", None).into_iter().map(|one| balancer(one, hosts)).collect();
    let services = section
        .sections("service", None)
        .into_iter()
        .map(|one| super::read_traffic::service(one, &old))
        .collect();
    let traffic = traffic(section.section("traffic", None));
    let guard = guard(section.section("guard", None));
    let options = options(section.section("options", None), PgVersion(old.version));
    let waivers = section.sections("waiver", None).into_iter().map(waiver).collect();
    section.finish();
    ClusterSpec {
        name,
        old,
        new,
        options,
        poolers,
        balancers,
        services,
        traffic,
        guard,
        waivers,
        copy,
        snapshot,
    }
}

/// 0 after a fault.
fn old_version(section: &mut Section<'_, '_>) -> u32 {
    let oldest = PgVersion::OLDEST_SOURCE;
    let text = section.peek_text("version").unwrap_or_default();
    let is_oldest = text == oldest.to_string();
    let is_early =
        text.starts_with("9.") || section.peek_number("version").is_some_and(|major| major <= oldest.0);
    if !is_early || !section.has_refused("version") {
        return small(section.number("version", u64::from(oldest.0) + 1, NEWEST_MAJOR, "15"));
    }
    if is_oldest {
        return oldest.0;
    }
    section.fault(
        "version",
        format!("the only supported version before PostgreSQL 10 is {oldest}"),
        format!("Use version = {oldest}. Upgrade an older cluster with pg_upgrade first."),
    );
    0
}

fn old(mut section: Section<'_, '_>, hosts: &[HostSpec]) -> OldSpec {
    let version = old_version(&mut section);
    let bin_dir = section.required_path("bin_dir", "\"/usr/lib/postgresql/15/bin\"");
    let is_remote = section.any_has("node", "connection");
    if is_remote {
        remote::refuse(&mut section, remote::LOCAL_OLD_KEYS);
    }
    let superuser = section.optional_text("superuser", "\"postgres\"").unwrap_or_else(|| "postgres".into());
    let replication = section.section(
        "replication",
        (!is_remote).then_some(
            "Add replication = { user = \"ROLE\", passfile = \"...\" } with an existing replication role.",
        ),
    );
    let replication = login(replication);
    let rehearsal = login(section.section("rehearsal", None));
    let role_passwords = section.optional_path("role_passwords", "\"/etc/pgleap/roles\"").unwrap_or_default();
    let environment = section.texts("environment");
    let patroni = patroni(section.section("patroni", None), false).filter(|_| !is_remote);
    let nodes =
        section.sections("node", Some("Add a [[cluster.old.node]] for every node of the old cluster."));
    let nodes = Vec::from_iter(nodes.into_iter().map(|node| old_node(node, hosts)));
    let own = nodes.iter().find_map(|node| node.remote.clone());
    let superuser = own.as_ref().map_or(superuser, |login| login.user.clone());
    let replication = replication.or(own.clone()).unwrap_or_default();
    let rehearsal = rehearsal.or(own).unwrap_or_else(|| replication.clone());
    section.finish();
    OldSpec {
        version,
        bin_dir,
        superuser,
        replication,
        rehearsal,
        environment,
        patroni,
        nodes,
        role_passwords,
    }
}

fn patroni(mut section: Section<'_, '_>, new: bool) -> Option<PatroniSpec> {
    let exists = section.exists();
    let scope = section.text("scope", "\"ledger\"");
    let seed_scope = if new { section.optional_text("seed_scope", "\"ledger-seed\"") } else { None };
    let takeover = new && section.optional_truth("takeover");
    let patroni = PatroniSpec { scope, takeover, seed_scope: seed_scope.unwrap_or_default() };
    section.finish();
    exists.then_some(patroni)
}

fn login(mut section: Section<'_, '_>) -> Option<LoginSpec> {
    let exists = section.exists();
    let user = section.text("user", "\"replicator\"");
    let passfile = section.optional_path("passfile", "\"/var/lib/postgresql/.pgpass\"").unwrap_or_default();
    let sslmode = section.optional_text("sslmode", "\"verify-full\"");
    let sslrootcert = section.optional_path("sslrootcert", "\"/etc/postgresql/ca.crt\"").unwrap_or_default();
    // A file that names CAs gets the check of the server's name as well.
    let verified = if sslrootcert.is_empty() { "" } else { "verify-full" };
    let login =
        LoginSpec { user, passfile, sslmode: sslmode.unwrap_or_else(|| verified.to_owned()), sslrootcert };
    section.finish();
    exists.then_some(login)
}

/// The keys that old and new nodes share, in the order of the reference.
struct Common {
    name: String,
    host: String,
    agent: String,
    address: String,
    port: u16,
    socket_dir: String,
    remote: Option<LoginSpec>,
}

fn common(section: &mut Section<'_, '_>, hosts: &[HostSpec]) -> Common {
    let name = section.text("name", "\"ledger-1\"");
    let host = section.text("host", "\"db1\"");
    let agent = agent_of(&host, hosts);
    if let Some(Connection { address, port, login }) = remote::connection(section) {
        return Common { name, host, agent, address, port, socket_dir: String::new(), remote: Some(login) };
    }
    let of_agent = agent.rsplit_once(':').map_or("", |(host, _)| host);
    let of_agent = of_agent.trim_start_matches('[').trim_end_matches(']').to_owned();
    Common {
        name,
        host,
        address: section.optional_text("address", "\"10.0.0.1\"").unwrap_or(of_agent),
        agent,
        port: section
            .optional_number("port", 1, u16::MAX.into())
            .map_or(PORT, |n| u16::try_from(n).unwrap_or(PORT)),
        socket_dir: section
            .optional_path("socket_dir", &format!("\"{SOCKET_DIR}\""))
            .unwrap_or_else(|| SOCKET_DIR.into()),
        remote: None,
    }
}

/// The address of a host's agent. Empty if the host is not declared; a rule reports that.
pub(super) fn agent_of(host: &str, hosts: &[HostSpec]) -> String {
    hosts.iter().find(|h| h.name == host).map(|h| h.agent.clone()).unwrap_or_default()
}

fn old_node(mut section: Section<'_, '_>, hosts: &[HostSpec]) -> OldNodeSpec {
    let Common { name, host, agent, address, port, socket_dir, remote } = common(&mut section, hosts);
    if remote.is_some() {
        section.finish();
        return OldNodeSpec { name, host, agent, address, port, remote, ..OldNodeSpec::default() };
    }
    let data_dir = section.required_path("data_dir", "\"/var/lib/postgresql/15/main\"");
    let config_file = config_file(&mut section, "config_file");
    let rest = rest(&mut section);
    section.finish();
    OldNodeSpec { name, host, agent, address, port, socket_dir, data_dir, config_file, rest, remote }
}

fn new_cluster(
    mut section: Section<'_, '_>,
    hosts: &[HostSpec],
    old: &OldSpec,
    has_no_seed: bool,
) -> NewSpec {
    let version = small(section.number("version", PgVersion::OLDEST_TARGET.0.into(), NEWEST_MAJOR, "18"));
    let bin_dir = section.required_path("bin_dir", "\"/usr/lib/postgresql/18/bin\"");
    let is_remote = section.any_has("node", "connection");
    if is_remote {
        remote::refuse(&mut section, remote::LOCAL_NEW_KEYS);
    }
    let superuser = section.optional_text("superuser", "\"dba\"");
    let superuser = superuser.or_else(|| (old.is_remote() && !is_remote).then(|| "postgres".to_owned()));
    let is_own_seed = has_no_seed || version > 0 && version == old.version;
    let old_bin_dir = section
        .optional_path("old_bin_dir", "\"/usr/lib/postgresql/15/bin\"")
        .unwrap_or_else(|| if is_own_seed { bin_dir.clone() } else { old.bin_dir.clone() });
    let jobs = section.optional_number("jobs", 1, 1024).map(small);
    let environment = section.texts("environment");
    let replication = login(section.section("replication", None));
    let patroni = patroni(section.section("patroni", None), true).filter(|_| !is_remote);
    let synchronous_standbys = section.optional_number("synchronous_standbys", 1, 64).map_or(0, small);
    let swap_ports = section.optional_truth("swap_ports");
    let enable_checksums = section.optional_truth("enable_checksums");
    let archive = section.optional_text("archive", "\"ledger18\"").unwrap_or_default();
    let nodes =
        section.sections("node", Some("Add a [[cluster.new.node]]. The first becomes the new primary."));
    if !nodes.is_empty() && synchronous_standbys as usize >= nodes.len() {
        let message = format!("exceeds the number of new standbys ({})", nodes.len() - 1);
        section.fault("synchronous_standbys", message, "Lower the number, or add a [[cluster.new.node]].");
    }
    let nodes = Vec::from_iter(nodes.into_iter().map(|node| new_node(node, hosts, is_own_seed)));
    let own = nodes.iter().find_map(|node| node.remote.clone());
    let replication = replication.or(own).unwrap_or_else(|| match old.is_remote() {
        // The provider's CA has not signed the certificates of the new hosts.
        true => {
            LoginSpec { sslmode: "require".to_owned(), sslrootcert: String::new(), ..old.replication.clone() }
        }
        false => old.replication.clone(),
    });
    section.finish();
    NewSpec {
        version,
        bin_dir,
        old_bin_dir,
        jobs,
        environment,
        replication,
        patroni,
        synchronous_standbys,
        archive,
        nodes,
        later: Vec::new(),
        enable_checksums,
        swap_ports,
        superuser,
    }
}

/// Reads a new node. In a move or a copy it has only one directory and one configuration, so the file need not repeat
/// them.
fn new_node(mut section: Section<'_, '_>, hosts: &[HostSpec], is_own_seed: bool) -> NewNodeSpec {
    let Common { name, host, agent, address, port, socket_dir, remote } = common(&mut section, hosts);
    if remote.is_some() {
        section.finish();
        return NewNodeSpec { name, host, agent, address, port, remote, ..NewNodeSpec::default() };
    }
    let seed_example = "\"/var/lib/postgresql/15/ledger\"";
    let [borrow, replace] = ["borrow", "replace"].map(|key| section.optional_text(key, "\"ledger-old-3\""));
    let seed_dir = if is_own_seed || replace.is_some() {
        section.optional_path("seed_dir", seed_example)
    } else {
        Some(section.required_path("seed_dir", seed_example))
    };
    let data_dir = section.required_path("data_dir", "\"/var/lib/postgresql/18/ledger\"");
    let seed_dir = seed_dir.unwrap_or_else(|| data_dir.clone());
    let wal_dir = section.optional_path("wal_dir", "\"/wal/18\"").unwrap_or_default();
    let config_file_of_new = config_file(&mut section, "config_file");
    let mut seed_config_file = config_file(&mut section, "seed_config_file");
    if is_own_seed && seed_config_file.is_empty() {
        seed_config_file.clone_from(&config_file_of_new);
    }
    let rest = rest(&mut section);
    let tablespaces = section.sections("tablespaces", None).into_iter().map(tablespace).collect();
    section.finish();
    NewNodeSpec {
        name,
        host,
        agent,
        address,
        port,
        socket_dir,
        seed_dir,
        data_dir,
        wal_dir,
        config_file: config_file_of_new,
        seed_config_file,
        rest,
        tablespaces,
        borrow,
        replace,
        remote,
    }
}

fn rest(section: &mut Section<'_, '_>) -> String {
    section.optional_text("rest", "\"http://10.0.0.1:8008\"").unwrap_or_default()
}

fn config_file(section: &mut Section<'_, '_>, key: &'static str) -> String {
    section.optional_path(key, "\"/etc/postgresql/15/main/postgresql.conf\"").unwrap_or_default()
}

fn tablespace(mut section: Section<'_, '_>) -> TablespaceSpec {
    let from = section.required_path("from", "\"/srv/fast\"");
    let to = section.required_path("to", "\"/srv/fast\"");
    section.finish();
    TablespaceSpec { from, to }
}

fn options(mut section: Section<'_, '_>, old: PgVersion) -> OptionsSpec {
    let mut defaults = OptionsSpec::default();
    if old.needs_pglogical() {
        (defaults.ddl, defaults.manual_resync) = (DdlSpec::Refuse, true);
    }
    let slot_timeout_ms =
        section.optional_duration_ms("slot_timeout", "10m").unwrap_or(defaults.slot_timeout_ms);
    let long = section.optional_duration_ms("long_transaction", "5m").unwrap_or(defaults.long_transaction_ms);
    let sample = section.optional_number("verify_sample_percent", 1, 100);
    let margin = section.optional_number("disk_margin_percent", 0, 1000);
    let clone_rate = section.optional_size("clone_rate", 1);
    // The range of pg_basebackup.
    if clone_rate.is_some_and(|rate| !(32 << 10..=1 << 30).contains(&rate)) {
        section.fault(
            "clone_rate",
            "the rate is out of range",
            "Use a size from 32kB to 1GB, or omit the key.",
        );
    }
    let parallel_clones = section.optional_number("parallel_clones", 1, 64);
    let ddl = section.optional_choice("ddl", &DdlSpec::NAMES.map(|(name, _)| name));
    let ddl = DdlSpec::NAMES.into_iter().find(|(name, _)| Some(*name) == ddl).map(|(_, policy)| policy);
    let resync = section.optional_choice("resync", &["automatic", "manual"]);
    let streams = if section.has_text("streams") {
        section.optional_choice("streams", &["auto"]).map(|_| Streams { count: 4, is_automatic: true })
    } else {
        section
            .optional_number("streams", 1, 8)
            .filter(|count| *count > 1)
            .map(|count| Streams { count: small(count), is_automatic: false })
    };
    let mut validate = section.section("validate", None);
    let rows = ValidateSpec {
        parallel: validate.optional_number("parallel", 1, 64).map_or(defaults.validate.parallel, small),
        chunk_rows: validate
            .optional_number("chunk_rows", 1, 1_000_000)
            .map_or(defaults.validate.chunk_rows, small),
        rows_per_second: validate
            .optional_number("rows_per_second", 1, u64::MAX)
            .unwrap_or(defaults.validate.rows_per_second),
        sample_percent: validate
            .optional_number("sample_percent", 0, 100)
            .filter(|share| *share < 100)
            .map(small),
        max_snapshot_ms: validate.optional_duration_ms("max_snapshot", "1m"),
    };
    validate.finish();
    section.finish();
    OptionsSpec {
        slot_timeout_ms,
        long_transaction_ms: long,
        verify_sample_percent: sample.map_or(defaults.verify_sample_percent, small),
        disk_margin_percent: margin.map_or(defaults.disk_margin_percent, small),
        clone_rate,
        parallel_clones: parallel_clones.map_or(defaults.parallel_clones, small),
        ddl: ddl.unwrap_or(defaults.ddl),
        manual_resync: resync.map_or(defaults.manual_resync, |choice| choice == "manual"),
        streams,
        validate: rows,
    }
}

/// Converts a number whose limits were checked when it was read.
pub(super) fn small(number: u64) -> u32 {
    u32::try_from(number).unwrap_or_default()
}
