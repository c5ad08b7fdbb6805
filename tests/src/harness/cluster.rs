//! An old cluster: a primary and its streaming standbys, configured as a careful DBA would do it.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::conninfo_value;

use super::base::Base;
use super::managed;
use super::patroni::{Patroni, PatroniOptions, hba};
use super::ports::Port;
use super::postgres::{APP, PASSWORD, REPLICATOR, ROLE_PASSWORD, SUPERUSER, Server, ident, literal};

/// Options of the cluster.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// PostgreSQL version, in the form that [`super::Binaries::postgres`] takes.
    pub version: String,
    /// Name of each node, which is also the name of its host. The first node is the primary.
    pub nodes: Vec<String>,
    /// Whether to call `initdb --data-checksums`.
    pub checksums: bool,
    /// The setting `fsync`. Off, unless a test checks what survives a crash of the operating system.
    pub fsync: bool,
    /// More arguments for `initdb`.
    pub initdb: Vec<String>,
    /// Arguments for `pg_resetwal`, which gives the cluster a history.
    pub resetwal: Vec<String>,
    /// More lines of `postgresql.conf`.
    pub settings: Vec<(String, String)>,
    /// Names of the tablespaces to create.
    pub tablespaces: Vec<String>,
    /// Options of the Patroni that runs the cluster. `None` if `pg_ctl` starts the servers.
    pub patroni: Option<PatroniOptions>,
    /// Whether the servers imitate a [managed service](managed).
    pub is_managed: bool,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        ClusterOptions {
            version: "15".into(),
            nodes: vec!["o1".into(), "o2".into()],
            checksums: true,
            fsync: false,
            initdb: Vec::new(),
            resetwal: Vec::new(),
            settings: Vec::new(),
            tablespaces: Vec::new(),
            patroni: None,
            is_managed: false,
        }
    }
}

/// A cluster. It runs from the moment it is created.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes, the primary first.
    pub nodes: Vec<Server>,
    /// Options with which the cluster was created.
    pub options: ClusterOptions,
    /// Password file of the replication role. Only the fleet's user can read it.
    pub passfile: PathBuf,
    /// The Patroni that runs the cluster, if any.
    pub patroni: Option<Patroni>,
    _ports: Vec<Port>,
}

impl Cluster {
    /// Creates and starts the cluster.
    pub async fn make(base: &Base, options: ClusterOptions) -> Result<Cluster> {
        let bin_dir = base.binaries.postgres(&options.version)?;
        let mut nodes = Vec::new();
        let ports = base.node_ports(options.nodes.len())?;
        for (name, port) in options.nodes.iter().zip(ports.iter().cycle()) {
            nodes.push(Server {
                name: name.clone(),
                bin_dir: bin_dir.clone(),
                data_dir: base.make_dir(format!("{name}/old"))?.join("data"),
                socket_dir: base.make_dir(format!("{name}/run"))?,
                address: base.network.address(name),
                port: port.number,
                superuser: if options.is_managed { managed::PROVIDER } else { SUPERUSER },
            });
            for space in &options.tablespaces {
                base.user.make_dir(&tablespace_dir(base, name, space), 0o700)?;
            }
        }
        let passfile = base.join("home/pgpass");
        let escaped = PASSWORD.replace('\\', "\\\\").replace(':', "\\:");
        let login = if options.is_managed { managed::LOGIN } else { REPLICATOR };
        base.user.write(&passfile, &format!("*:*:*:{login}:{escaped}\n"), 0o600)?;
        let mut cluster = Cluster { nodes, options, passfile, patroni: None, _ports: ports };
        if let Some(options) = cluster.options.patroni.clone() {
            cluster.make_by_patroni(base, options).await?;
            return Ok(cluster);
        }
        if cluster.options.is_managed {
            managed::create(base, &cluster.nodes, &cluster.options.version, &cluster.options.settings)
                .await?;
            managed::add_application(base, cluster.primary(), &escaped).await?;
            return Ok(cluster);
        }
        cluster.make_primary(base).await?;
        for replica in &cluster.nodes[1..] {
            cluster.make_replica(base, replica).await?;
        }
        Ok(cluster)
    }

    /// Returns the node that accepts writes.
    pub fn primary(&self) -> &Server {
        &self.nodes[0]
    }

    /// Whether the cluster's version has a feature.
    pub fn has(&self, feature: Feature) -> bool {
        PgVersion::parse(&self.options.version).is_some_and(|version| version.has(feature))
    }

    /// Returns the roles' password for `CREATE ROLE`.
    fn role_password(&self) -> String {
        literal(if self.has(Feature::Scram) { ROLE_PASSWORD } else { PASSWORD })
    }

    async fn make_primary(&self, base: &Base) -> Result<()> {
        let primary = self.primary();
        let data_dir = primary.data_dir.to_string_lossy();
        let mut arguments = vec!["-D", data_dir.as_ref(), "-U", SUPERUSER, "--encoding=UTF8"];
        arguments.extend(["--locale=C.UTF-8", "--auth=trust", "-N"]);
        if self.options.checksums {
            arguments.push("--data-checksums");
        }
        arguments.extend(self.options.initdb.iter().map(String::as_str));
        base.run(primary.bin_dir.join("initdb"), &arguments).await?;
        if !self.options.resetwal.is_empty() {
            let directory = primary.data_dir.to_string_lossy();
            let arguments =
                Vec::from_iter(self.options.resetwal.iter().map(String::as_str).chain([&*directory]));
            base.run(primary.bin_dir.join("pg_resetwal"), &arguments).await?;
        }

        let mut rules = hba(&base.network.range());
        if !self.has(Feature::Scram) {
            rules = rules.replace("scram-sha-256", "md5");
        }
        base.user.write(&primary.data_dir.join("pg_hba.conf"), &rules, 0o600)?;
        let mut conf = std::fs::read_to_string(primary.data_dir.join("postgresql.conf"))?;
        conf.push_str("\n# by the test harness\n");
        for (name, value) in self.settings(base, primary) {
            conf.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
        }
        base.user.write(&primary.data_dir.join("postgresql.conf"), &conf, 0o600)?;
        primary.start(base).await?;

        // The replication role can stream, publish to subscriptions and dump schemas, and nothing else.
        let replicator =
            format!("CREATE ROLE {REPLICATOR} LOGIN REPLICATION PASSWORD {}", self.role_password());
        primary.execute("postgres", &replicator).await?;
        self.make_roles().await?;
        for space in &self.options.tablespaces {
            let location = tablespace_dir(base, &primary.name, space);
            let sql = format!(
                "CREATE TABLESPACE {} OWNER {APP} LOCATION {}",
                ident(space),
                literal(&location.to_string_lossy())
            );
            primary.execute("postgres", &sql).await?;
        }
        Ok(())
    }

    async fn make_roles(&self) -> Result<()> {
        let reads = if self.has(Feature::ReadAllData) {
            format!("GRANT pg_read_all_data TO {REPLICATOR}")
        } else {
            format!("ALTER ROLE {REPLICATOR} SUPERUSER")
        };
        let roles = format!("{reads}; CREATE ROLE {APP} LOGIN PASSWORD {}", self.role_password());
        self.primary().execute("postgres", &roles).await
    }

    /// Creates the cluster with Patroni, which creates the replication role itself and sets ports and sockets
    /// in its own way.
    async fn make_by_patroni(&mut self, base: &Base, options: PatroniOptions) -> Result<()> {
        ensure!(self.options.tablespaces.is_empty(), "members on one machine cannot share tablespaces");
        let settings = self.shared_settings(base);
        let mut initdb = self.options.initdb.clone();
        if self.options.checksums {
            initdb.push("--data-checksums".into());
        }
        self.patroni = Some(Patroni::make(base, options, &self.nodes, &settings, &initdb).await?);
        self.make_roles().await?;
        for replica in &self.nodes[1..] {
            replica.catch_up(self.primary()).await?;
        }
        Ok(())
    }

    /// Returns the settings that all nodes have in common, for Patroni's dynamic configuration.
    pub fn shared_settings(&self, base: &Base) -> Vec<(String, String)> {
        let own = ["listen_addresses", "port", "unix_socket_directories"];
        let mut settings = self.settings(base, self.primary());
        settings.retain(|(name, _)| !own.contains(&name.as_str()));
        settings
    }

    fn settings(&self, base: &Base, node: &Server) -> Vec<(String, String)> {
        let needs_pglogical = PgVersion::parse(&self.options.version).is_some_and(PgVersion::needs_pglogical);
        let fixed = [
            ("listen_addresses", base.network.listen()),
            ("wal_level", "logical"),
            ("max_wal_senders", "20"),
            ("max_replication_slots", "20"),
            ("max_worker_processes", "24"),
            if needs_pglogical {
                ("shared_preload_libraries", "pglogical")
            } else {
                ("max_logical_replication_workers", "12")
            },
            ("max_connections", "80"),
            ("shared_buffers", "32MB"),
            ("max_wal_size", "512MB"),
            if self.has(Feature::WalKeepSize) {
                ("wal_keep_size", "128MB")
            } else {
                ("wal_keep_segments", "8")
            },
            ("password_encryption", if self.has(Feature::Scram) { "scram-sha-256" } else { "on" }),
            ("log_line_prefix", "%m [%p] %q%a@%d "),
            ("timezone", "UTC"),
        ];
        let mut settings: Vec<(String, String)> =
            fixed.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        if needs_pglogical {
            settings.push(("hot_standby".into(), "on".into()));
        }
        settings.push(("port".into(), node.port.to_string()));
        settings.push(("unix_socket_directories".into(), node.socket_dir.to_string_lossy().into_owned()));
        settings.push(("fsync".into(), if self.options.fsync { "on" } else { "off" }.into()));
        settings.extend(self.options.settings.iter().cloned());
        settings
    }

    /// Clones a node from the primary, and lets it stream from the primary through a slot of its own.
    pub async fn make_replica(&self, base: &Base, replica: &Server) -> Result<()> {
        let primary = self.primary();
        let slot = format!("standby_{}", replica.name);
        let login = if self.has(Feature::ConninfoLists) {
            format!("passfile={}", self.passfile.display())
        } else {
            format!("password={}", conninfo_value(PASSWORD))
        };
        let upstream = format!(
            "host={} port={} user={REPLICATOR} {login} application_name={}",
            primary.address, primary.port, replica.name
        );
        let mut arguments = vec![
            "-d".to_owned(),
            upstream,
            "-D".to_owned(),
            replica.data_dir.to_string_lossy().into_owned(),
            format!("--slot={slot}"),
        ];
        arguments.extend(["-R", "-X", "stream", "--checkpoint=fast"].map(str::to_owned));
        if PgVersion::parse(&self.options.version) >= Some(PgVersion(10)) {
            arguments.push("--no-sync".to_owned());
        }
        for space in &self.options.tablespaces {
            let (from, to) =
                (tablespace_dir(base, &primary.name, space), tablespace_dir(base, &replica.name, space));
            arguments.push(format!("-T{}={}", from.display(), to.display()));
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        primary
            .execute("postgres", &format!("SELECT pg_create_physical_replication_slot('{slot}', true)"))
            .await?;
        base.run(replica.bin_dir.join("pg_basebackup"), &arguments).await?;
        let conf = replica.data_dir.join("postgresql.conf");
        let mut text = std::fs::read_to_string(&conf)?;
        text.push_str(&format!(
            "\n# replica {}\nport = '{}'\nunix_socket_directories = '{}'\n",
            replica.name,
            replica.port,
            replica.socket_dir.display()
        ));
        base.user.write(&conf, &text, 0o600)?;
        replica.start(base).await?;
        replica.catch_up(primary).await
    }
}

/// Returns the directory of a tablespace on a host.
pub fn tablespace_dir(base: &Base, host: &str, space: &str) -> PathBuf {
    base.join(format!("{host}/space/{space}"))
}
