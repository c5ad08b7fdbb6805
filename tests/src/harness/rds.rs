//! A simulation of the RDS API, with [managed servers](super::managed) behind it; see `tests/src/managed/rds/`.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ports::Port;
use super::process::Process;
use super::{Base, Fleet, FleetOptions, Server, eventually};

/// The region of all resources.
pub const REGION: &str = "eu-central-1";
/// The identifier of the old instance or Aurora cluster.
pub const SOURCE: &str = "ledger";
/// The identifier of the new one.
pub const TARGET: &str = "ledger-next";

const START_TIMEOUT: Duration = Duration::from_secs(120);
const MODULES: [(&str, &str); 9] = [
    ("__main__", include_str!("../managed/rds/__main__.py")),
    ("account", include_str!("../managed/rds/account.py")),
    ("catalog", include_str!("../managed/rds/catalog.py")),
    ("changes", include_str!("../managed/rds/changes.py")),
    ("protocol", include_str!("../managed/rds/protocol.py")),
    ("queries", include_str!("../managed/rds/queries.py")),
    ("servers", include_str!("../managed/rds/servers.py")),
    ("source", include_str!("../managed/rds/source.py")),
    ("store", include_str!("../managed/rds/store.py")),
];

/// What the old cluster is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Service {
    /// An instance with read replicas.
    Rds,
    /// A cluster with a writer and readers.
    Aurora,
}

impl Service {
    /// The identifier of a cluster's node. The first one is the primary.
    pub fn instance(self, cluster: &str, index: usize) -> String {
        match (self, index) {
            (Service::Rds, 0) => cluster.to_owned(),
            (Service::Aurora, 0) => format!("{cluster}-writer"),
            _ => format!("{cluster}-replica-{index}"),
        }
    }
}

/// What the provider's function says about the end of a copy.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ReportedLsn {
    /// The end of recovery.
    Exact,
    /// The start of the last commit record.
    Wrong,
    /// There is no such function.
    Absent,
}

/// How the provider behaves.
#[derive(Debug, Clone, Serialize)]
pub struct RdsOptions {
    /// What the old cluster is.
    pub service: Service,
    /// What the provider's function returns.
    pub lsn: ReportedLsn,
    /// Whether a copy inherits the logical slots.
    pub keeps_slots: bool,
    /// Whether the old cluster has deletion protection.
    pub is_protected: bool,
    /// Every call with a multiple of this number is throttled. 0: none.
    pub throttle_every: u32,
}

impl RdsOptions {
    /// A provider without faults.
    pub fn of(service: Service) -> RdsOptions {
        RdsOptions {
            service,
            lsn: ReportedLsn::Exact,
            keeps_slots: true,
            is_protected: true,
            throttle_every: 0,
        }
    }
}

/// Changes what the simulation does.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Order<'a> {
    /// Resources stay in these states, and no longer in others.
    Holds(&'a [&'a str]),
    /// Why the precheck of an upgrade fails. Empty: it fails only for real reasons.
    PrecheckFailure(&'a str),
    /// Somebody else creates an instance with this identifier.
    AddStranger(&'a str),
    /// They delete it.
    RemoveStranger(&'a str),
}

/// Descriptions as in the API, by kind and name, for example `instance ledger` or `cluster group ledger`.
pub type Resources = BTreeMap<String, Value>;

/// A request to the API.
#[derive(Debug, Deserialize)]
pub struct Call {
    /// For example `CreateDBSnapshot`.
    pub action: String,
    /// The code of the error. Empty if there was none.
    pub error: String,
}

/// What the simulation has, and has seen.
#[derive(Debug, Deserialize)]
pub struct Account {
    /// All but the default parameter groups.
    pub resources: Resources,
    /// The states in which resources are being held.
    pub held: Vec<String>,
    /// The oldest first.
    pub calls: Vec<Call>,
    violations: Vec<String>,
}

/// The running simulation.
#[derive(Debug)]
pub struct Rds {
    /// How it behaves.
    pub options: RdsOptions,
    port: Port,
    _process: Process,
}

impl Rds {
    /// `old` are running, and `new` do not exist yet. Without any, the endpoints have names like those of AWS.
    pub async fn start(base: &Base, fleet: &FleetOptions, old: &[Server], new: &[Server]) -> Result<Rds> {
        let setting = |name| base.binaries.setting(name).context("run `make setup-snapshots` first");
        let (options, port) = (fleet.rds.clone().context("no options for RDS")?, base.port()?);
        let directory = base.make_dir("rds")?;
        for (name, text) in MODULES {
            base.user.write(&directory.join(format!("{name}.py")), text, 0o644)?;
        }
        let instance = |cluster, index| options.service.instance(cluster, index);
        let mut nodes = BTreeMap::new();
        for (cluster, servers) in [(SOURCE, old), (TARGET, new)] {
            for (index, Server { name, data_dir, socket_dir, port, .. }) in servers.iter().enumerate() {
                let log = base.join(format!("log/postgres-{name}.log"));
                let node = json!({"name": name, "data_dir": data_dir, "socket_dir": socket_dir, "port": port, "log": log});
                nodes.insert(instance(cluster, index), node);
            }
        }
        let mut bin_dirs = BTreeMap::new();
        for version in [&fleet.old.version, &fleet.new_version] {
            bin_dirs.insert(version, base.binaries.postgres(version)?);
        }
        let config = json!({
            "options": options,
            "port": port.number,
            "region": REGION,
            "directory": base.make_dir("provider/storage")?,
            "libraries": setting("PGLEAP_PROVIDER")?,
            "bin_dirs": bin_dirs,
            "nodes": nodes,
            "old_major": fleet.old.version,
            "source": SOURCE,
            "source_instances": Vec::from_iter((0..fleet.old.nodes.len()).map(|index| instance(SOURCE, index))),
            "parameters": BTreeMap::from_iter(fleet.old.settings.clone()),
        });
        base.user.write(&directory.join("config.json"), &config.to_string(), 0o644)?;

        let mut command = base.command(setting("PGLEAP_MOTO_PYTHON")?);
        command.args(["-m", "rds", "rds/config.json"]).env("MOTO_EC2_LOAD_DEFAULT_AMIS", "false");
        confine(&mut command, &port);
        let mut process = Process::start("the simulation of RDS", command, base.join("log/rds.log"))?;
        eventually("the simulation of RDS", START_TIMEOUT, || {
            let is_over = process.has_ended() || TcpStream::connect(("127.0.0.1", port.number)).is_ok();
            async move { Ok(is_over.then_some(())) }
        })
        .await?;
        process.check()?;
        Ok(Rds { options, port, _process: process })
    }

    /// Lets the command's AWS clients reach this simulation, and nothing else.
    pub fn serve(&self, command: &mut Command) {
        confine(command, &self.port);
    }

    /// Gives an order.
    pub fn order(&self, order: Order) -> Result<()> {
        self.control(&serde_json::to_string(&order)?).map(drop)
    }

    /// Returns the present state.
    ///
    /// # Errors
    /// If a request or a reply has ever been invalid.
    pub fn account(&self) -> Result<Account> {
        self.control("{}")
    }

    fn control(&self, body: &str) -> Result<Account> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port.number))?;
        write!(stream, "POST /control HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (_, body) = response.split_once("\r\n\r\n").context("the simulation failed; see rds.log")?;
        let account: Account = serde_json::from_str(body)?;
        ensure!(
            account.violations.is_empty(),
            "the RDS API was violated:\n{}",
            account.violations.join("\n")
        );
        Ok(account)
    }
}

fn confine(command: &mut Command, port: &Port) {
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_uppercase();
        if upper.starts_with("AWS_") || upper.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", port.number)).envs([
        ("AWS_ACCESS_KEY_ID", "dummy"),
        ("AWS_SECRET_ACCESS_KEY", "dummy"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
    ]);
}

impl Fleet {
    /// Returns the simulation that has this fleet's servers.
    pub fn rds(&self) -> Result<&Arc<Rds>> {
        self.rds.as_ref().context("the fleet has no simulation of RDS")
    }

    /// Gives the fleet file the method `snapshot`, with all nodes on the first host.
    pub(super) fn describe_snapshot(&mut self) {
        let Some(rds) = &self.rds else { return };
        let lines = [
            ("service", json!(rds.options.service)),
            ("region", json!(REGION)),
            ("source", json!(SOURCE)),
            ("target", json!(TARGET)),
        ];
        self.file.snapshot = lines.map(|(key, value)| (key.to_owned(), value.to_string())).into();
        self.file.role_passwords = None;
        for node in self.file.old.iter_mut().chain(&mut self.file.new) {
            node.host.clone_from(&self.old.primary().name);
        }
    }
}
