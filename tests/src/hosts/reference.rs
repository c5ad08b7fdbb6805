//! The reference fleets: three Patroni members on real hosts, without pgleap. `reference.sh` installs them as autobase
//! does, and `pigsty.sh` as Pigsty does.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use pgleap_common::quote::{literal, sh};
use tokio_postgres::Config;

use super::machine::ssh_options;
use super::patroni::{RestTls, start_etcd};
use super::{Hosts, Machine, SHARED_DISK, STAGE_TIMEOUT};
use crate::harness::member_poolers::AUTH_FUNCTION;
use crate::harness::ports::Port;
use crate::harness::postgres::{APP, PASSWORD};
use crate::harness::process::Process;
use crate::harness::{connect, eventually};
use crate::ledger::{self, Ledger, Target};

/// The hosts.
pub const MEMBERS: [&str; 3] = ["db1", "db2", "db3"];

/// What every layout has besides its own script. Variables: NEW_BIN, PGBACKREST, PATRONI_BIN.
const PROGRAMS: &str = r#"set -eu
ln -s "${NEW_BIN%/*}" /usr/lib/postgresql/18
ln -s --backup --suffix=.debian "$PGBACKREST" /usr/bin/pgbackrest
ln -s "$PATRONI_BIN/patronictl" /usr/local/bin/patronictl
echo PATRONICTL_CONFIG_FILE=/etc/patroni/patroni.yml >>/etc/environment
"#;

/// The user of etcd gets only the keys of its cluster.
const ETCD_USERS: &str = "set -e; etcdctl user add root:root-secret; etcdctl user grant-role root root; etcdctl role add Shop; \
    etcdctl role grant-permission Shop --prefix=true readwrite /pg/Shop/; etcdctl user add Shop:etcd-secret; \
    etcdctl user grant-role Shop Shop; etcdctl auth enable";

/// A service of HAProxy, with its port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// To the primary's pooler.
    Writes = 5433,
    /// To those of the standbys.
    Reads = 5434,
    /// To the primary itself.
    DirectWrites = 5436,
    /// To the standbys themselves.
    DirectReads = 5438,
}

/// Which Patroni, DCS and layout the fleet uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stack {
    /// The newest Patroni with etcd.
    Current,
    /// Debian's Patroni 3.0 with ZooKeeper.
    Debian,
    /// The newest Patroni with etcd, in the layout of Pigsty.
    Pigsty,
}

/// The running fleet.
#[derive(Debug)]
pub struct Reference {
    _zookeeper: Option<(Process, Port)>,
    /// The containers.
    pub hosts: Hosts,
    /// Its software.
    pub stack: Stack,
    /// The variables of the scripts, except those of one host.
    variables: String,
}

impl Reference {
    /// Returns once clients reach the database `shop`. Its leader is `db1`, and it has `more` replicas than usual.
    pub async fn boot(stack: Stack, more: &[&str]) -> Result<Reference> {
        let hosts = Hosts::boot(&[&MEMBERS, more].concat()).await?;
        let each = |format: &dyn Fn(&Machine) -> String| Vec::from_iter(hosts.machines.iter().map(format));
        let (zookeeper, dcs, patroni) = if stack != Stack::Debian {
            start_etcd(&hosts, MEMBERS).await?;
            let login = if stack == Stack::Pigsty { ", username: Shop, password: etcd-secret" } else { "" };
            let dcs = format!(
                "etcd3: {{hosts: '{}'{login}}}",
                each(&|host| format!("{}:2379", host.address)).join(",")
            );
            (None, dcs, hosts.binaries.setting("PGLEAP_PATRONI_BIN").context("run `make setup`")?)
        } else {
            let (address, port) = (
                format!("{}.1", hosts.machines[0].address.rsplit_once('.').context("an address")?.0),
                Port::reserve()?,
            );
            let dcs = format!("zookeeper: {{hosts: ['{address}:{}']}}", port.number);
            (Some((start_zookeeper(hosts.directory.path(), &address, port.number)?, port)), dcs, "/usr/bin")
        };
        let (tls, members) =
            (RestTls::new()?, each(&|host| format!("{}={}", host.name, host.address)).join(" "));
        let variables = format!(
            "MEMBERS='{members}' DCS={} PATRONI_BIN={patroni} NEW_BIN={} PGBACKREST={} REPOSITORY={SHARED_DISK} PASSWORD={}",
            sh(&dcs),
            hosts.binaries.postgres("18")?.display(),
            hosts.binaries.setting("PGLEAP_NEWEST_PGBACKREST").context("run `make setup-hosts`")?,
            sh(PASSWORD)
        );
        let fleet = Reference { _zookeeper: zookeeper, hosts, stack, variables };
        fleet.hosts.machines.iter().try_for_each(|host| tls.bring(host))?;
        fleet.on_all(PROGRAMS)?;
        if stack == Stack::Pigsty {
            let first = fleet.hosts.machine("db1");
            first.ssh(&format!("export ETCDCTL_ENDPOINTS=http://{}:2379; {ETCD_USERS}", first.address))?;
            fleet.on_all(&format!("MAJOR=15\n{}{}", script("pigsty_paths.sh")?, script("pigsty.sh")?))?;
        } else {
            fleet.on_all(&script("reference.sh")?)?;
        }
        fleet.write_programs()?;
        let made = fleet.fill().await;
        fleet.explain(made).map(|()| fleet)
    }

    fn on_all(&self, script: &str) -> Result<()> {
        let run = |host: &Machine| {
            host.ssh(&format!("NAME={} ADDRESS={} {}\n{script}", host.name, host.address, self.variables))
        };
        self.hosts.machines.iter().try_for_each(|host| run(host).map(drop))
    }

    /// Adds direct services, exporters and scheduled backups, which Pigsty's layout has from the start.
    pub async fn surround(&self) -> Result<()> {
        if self.stack != Stack::Pigsty {
            self.on_all(&script("surroundings.sh")?)?;
        }
        self.sql("db1", "postgres", "CREATE DATABASE etl OWNER app")?;
        let config = self.service(Service::DirectWrites);
        let writer = eventually("the direct service", STAGE_TIMEOUT, async || {
            let session = connect(&config).await?;
            session.batch_execute("SELECT txid_current()").await?;
            Ok(Some(session))
        });
        ledger::create(&writer.await?, None).await
    }

    /// Does what Pigsty's next run would do with `pg_version: 18`.
    pub fn rerun_installer(&self) -> Result<()> {
        let rules = "echo '# From the installer.' >>/pg/data/pg_hba.conf; test $(cat /pg/data/PG_VERSION) = 18; test -f /pg/cert/rest.key";
        self.on_all(&format!("MAJOR=18\n{}{rules}; runuser -u postgres -- /usr/pgsql/bin/pg_ctl -D /pg/data reload; systemctl reload patroni", script("pigsty_paths.sh")?))
    }

    /// Runs the scheduled backup now.
    pub fn back_up(&self, host: &str) -> Result<()> {
        let job = if self.stack == Stack::Pigsty {
            "cd /; runuser -u postgres -- /pg/bin/pg-backup full"
        } else {
            "systemctl start backup"
        };
        self.hosts.machine(host).ssh(job).map(drop)
    }

    /// Patroni's scope, and pgBackRest's stanza.
    pub fn scope(&self) -> &'static str {
        if self.stack == Stack::Pigsty { "Shop" } else { "shop" }
    }

    /// What `pg_ctl -D` needs for the old cluster.
    pub fn old_data_dir(&self) -> &'static str {
        if self.stack == Stack::Pigsty { "/pg/data" } else { "/var/lib/postgresql/15/main" }
    }

    async fn fill(&self) -> Result<()> {
        let first = self.hosts.machine("db1");
        first.ssh("systemctl enable -q --now patroni")?;
        // Years ago, which left `bootstrap.dcs` stale.
        let edit = "patronictl edit-config --force -s synchronous_mode=true -p work_mem=16MB";
        eventually("the first member", STAGE_TIMEOUT, async || first.ssh(edit).map(Some)).await?;
        let roles = format!(
            "CREATE ROLE {APP} LOGIN PASSWORD {}; CREATE ROLE pgbouncer LOGIN PASSWORD 'forgotten'; \
             CREATE ROLE monitor LOGIN PASSWORD 'monitor-secret' IN ROLE pg_monitor",
            literal(PASSWORD)
        );
        self.sql("db1", "postgres", &roles)?;
        if self.stack == Stack::Pigsty {
            first.ssh("cat /pg/conf/pg_hba.conf >/pg/data/pg_hba.conf")?;
            self.sql("db1", "template1", &format!("{}SELECT pg_reload_conf()", script("pigsty.sql")?))?;
        } else {
            self.sql("db1", "postgres", AUTH_FUNCTION)?;
        }
        self.sql("db1", "postgres", "CREATE DATABASE shop OWNER app")?;
        self.sql("db1", "shop", AUTH_FUNCTION)?;
        let stanza =
            format!("runuser -u postgres -- pgbackrest --stanza={} --no-online stanza-create", self.scope());
        first.ssh(&stanza)?;
        for host in &self.hosts.machines {
            host.ssh("systemctl enable -q --now patroni")?;
        }
        for host in self.hosts.machines.iter().skip(1).filter(|_| self.stack == Stack::Pigsty) {
            let create = format!("test -e /pg/data/standby.signal && {stanza}");
            eventually("a standby's stanza", STAGE_TIMEOUT, async || host.ssh(&create).map(Some)).await?;
        }
        self.reaches(15, true).await?;
        ledger::create(&connect(&self.config(false)).await?, None).await
    }

    /// The directory with `pgleap`, `ansible-playbook` and `ssh` for this fleet. They leave the user's home alone.
    pub fn programs(&self) -> PathBuf {
        self.hosts.directory.path().join("bin")
    }

    fn write_programs(&self) -> Result<()> {
        let (home, target) = (self.hosts.directory.path().join("control"), self.hosts.binaries.target_dir());
        let (collections, packages) =
            (home.join(".ansible/collections/ansible_collections/pgleap"), home.join("target/packages"));
        [&collections, &packages, &self.programs()].into_iter().try_for_each(std::fs::create_dir_all)?;
        symlink(project().join("ansible"), collections.join("pgleap"))?;
        for name in
            ["pgleap", "pgleap-agent"].map(|name| format!("{name}_{}-1_amd64.deb", env!("CARGO_PKG_VERSION")))
        {
            symlink(target.join("packages").join(&name), packages.join(name))?;
        }
        let entry = |host: &Machine| {
            format!(
                "Host {}\nHostName {}\nUser root\nIdentityFile {}\n",
                host.name,
                host.address,
                host.key.display()
            )
        };
        std::fs::write(home.join("ssh_config"), String::from_iter(self.hosts.machines.iter().map(entry)))?;
        let settings = "[defaults]\nremote_user = root\ninterpreter_python = /usr/bin/python3\n[ssh_connection]\npipelining = true\n";
        std::fs::write(home.join(".ansible.cfg"), settings)?;
        for (name, line) in [
            ("pgleap", format!("exec {}", sh(&self.hosts.binaries.own("pgleap")?.to_string_lossy()))),
            (
                "ansible-playbook",
                format!("cd && exec {}", sh(&target.join("ansible/bin/ansible-playbook").to_string_lossy())),
            ),
            ("ssh", format!("exec /usr/bin/ssh -F ~/ssh_config {}", ssh_options())),
            ("sftp", format!("exec /usr/bin/sftp -F ~/ssh_config {}", ssh_options())),
        ] {
            let path = self.programs().join(name);
            std::fs::write(&path, format!("#!/bin/sh\nexport HOME={}\n{line} \"$@\"\n", home.display()))?;
            std::fs::set_permissions(path, PermissionsExt::from_mode(0o755))?;
        }
        Ok(())
    }

    /// Runs a line of the operator's shell on the control host, and returns what it printed.
    pub async fn run(&self, line: &str) -> Result<String> {
        let mut shell = tokio::process::Command::new("sh");
        shell.arg("-c").arg(format!("exec 2>&1; PATH={}:$PATH; {line}", self.programs().display()));
        let ran = shell.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        let text = String::from_utf8_lossy(&ran.stdout).into_owned();
        ensure!(ran.status.success(), "{line}: {}\n{text}", ran.status);
        Ok(text)
    }

    /// Runs SQL as the superuser, on the server with the usual port.
    pub fn sql(&self, host: &str, database: &str, sql: &str) -> Result<String> {
        self.hosts.machine(host).ssh(&format!(
            "cd /; runuser -u postgres -- /usr/lib/postgresql/15/bin/psql -XAtq -d {database} -c {}",
            sh(sql)
        ))
    }

    /// How the application connects through HAProxy to the standbys, or to the primary.
    pub fn config(&self, reads: bool) -> Config {
        self.service(if reads { Service::Reads } else { Service::Writes })
    }

    /// How a client connects to the first host's HAProxy. Direct writers have a database of their own.
    pub fn service(&self, service: Service) -> Config {
        let mut config = Config::new();
        config.host(&self.hosts.machines[0].address).port(service as u16).user(APP).password(PASSWORD);
        config.dbname(if service == Service::DirectWrites { "etl" } else { "shop" });
        config
    }

    /// Gives the leader a virtual address, and returns how the application connects to the PgBouncer there.
    pub fn start_vip_manager(&self) -> Result<Config> {
        let program =
            self.hosts.binaries.setting("PGLEAP_VIP_MANAGER").context("run `make setup-vip-manager`")?;
        let address =
            format!("{}.200", self.hosts.machines[0].address.rsplit_once('.').context("an address")?.0);
        for host in &self.hosts.machines {
            let unit = format!(
                "[Service]\nExecStart={program} --ip {address} --netmask 24 --interface {} --dcs-endpoints http://{}:2379 \
                 --trigger-key /service/shop/leader --trigger-value {}\n",
                host.ssh("ls /sys/class/net | grep -m 1 '^host\\|^eth'")?,
                host.address,
                host.name
            );
            host.put("/etc/systemd/system/vip-manager.service", 0o644, &unit)?;
            host.ssh("systemctl start vip-manager")?;
        }
        let mut config = Config::new();
        config.host(address).port(6432).user(APP).password(PASSWORD).dbname("shop");
        Ok(config)
    }

    /// Starts clients that write at this rate.
    pub async fn load(&self, rate: f64) -> Result<Ledger> {
        Ledger::start(vec![Target::new("shop", self.config(false))], ledger::Options::light(rate)).await
    }

    /// Waits until new writers reach a primary of this version, and new readers its standbys.
    pub async fn reaches(&self, major: i32, has_standby: bool) -> Result<()> {
        eventually("clients to reach the right nodes", STAGE_TIMEOUT / 2, async || {
            for reads in [false, true].repeat(3) {
                let found = self.reached(if reads { Service::Reads } else { Service::Writes }).await?;
                // Pigsty's readers may use the primary too.
                let is_right = found.1 == (reads && has_standby) || reads && self.stack == Stack::Pigsty;
                ensure!(found.0 == major && is_right, "reads: {reads}, found {found:?}");
            }
            Ok(Some(()))
        })
        .await
    }

    /// The version that a new client reaches, and whether that is a standby.
    pub async fn reached(&self, service: Service) -> Result<(i32, bool)> {
        let sql = "SELECT current_setting('server_version_num')::int / 10000, pg_is_in_recovery()";
        let rows = connect(&self.service(service)).await?.query_typed(sql, &[]).await?;
        Ok((rows[0].get(0), rows[0].get(1)))
    }

    /// Keeps the logs of the hosts if there is an error.
    pub fn explain<T>(&self, result: Result<T>) -> Result<T> {
        let Err(error) = result else { return result };
        let directory = self
            .hosts
            .binaries
            .target_dir()
            .join("failures")
            .join(self.hosts.directory.path().file_name().unwrap_or_default());
        std::fs::create_dir_all(&directory)?;
        for host in &self.hosts.machines {
            let logs = host.ssh("journalctl --no-pager -o short-precise; tail -n 300 $(find /var/log/postgresql /data/postgres/*/log/ -name '*.log' -o -name '*.csv') </dev/null");
            std::fs::write(directory.join(&host.name), logs.unwrap_or_default())?;
        }
        Err(error.context(format!("the logs are in {}", directory.display())))
    }
}

fn script(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(project().join("tests/src/hosts").join(name))?)
}

fn project() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("")
}

/// It listens only on the bridge, and ends with this process.
fn start_zookeeper(directory: &Path, address: &str, port: u16) -> Result<Process> {
    let file = directory.join("zoo.cfg");
    let data = directory.join("zookeeper");
    std::fs::write(
        &file,
        format!(
            "dataDir={}\nclientPortAddress={address}\nclientPort={port}\nmaxSessionTimeout=90000\nadmin.enableServer=false\n",
            data.display()
        ),
    )?;
    let mut command = Command::new("setpriv");
    command.args([
        "--pdeathsig",
        "KILL",
        "java",
        "-Xmx128m",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        "/usr/share/java/zookeeper.jar",
    ]);
    command.arg("org.apache.zookeeper.server.ZooKeeperServerMain").arg(file);
    Process::start("ZooKeeper", command, directory.join("zookeeper.log"))
}
