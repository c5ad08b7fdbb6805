//! The reference fleet: three Patroni members on real hosts, as `reference.sh` installs them, without pgleap.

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

/// Which Patroni and DCS the fleet uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stack {
    /// The newest Patroni with etcd.
    Current,
    /// Debian's Patroni 3.0 with ZooKeeper.
    Debian,
}

/// The running fleet.
#[derive(Debug)]
pub struct Reference {
    _zookeeper: Option<(Process, Port)>,
    /// The containers.
    pub hosts: Hosts,
}

impl Reference {
    /// Returns once clients reach the database `shop`. Its leader is `db1`, and it has `more` replicas than usual.
    pub async fn boot(stack: Stack, more: &[&str]) -> Result<Reference> {
        let hosts = Hosts::boot(&[&MEMBERS, more].concat()).await?;
        let each = |format: &dyn Fn(&Machine) -> String| Vec::from_iter(hosts.machines.iter().map(format));
        let (zookeeper, dcs, patroni) = if stack == Stack::Current {
            start_etcd(&hosts, MEMBERS).await?;
            let dcs =
                format!("etcd3: {{hosts: '{}'}}", each(&|host| format!("{}:2379", host.address)).join(","));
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
        for host in &hosts.machines {
            tls.bring(host)?;
            host.ssh(&format!(
                "NAME={} ADDRESS={} MEMBERS='{members}' DCS={} PATRONI_BIN={patroni} NEW_BIN={} PGBACKREST={} REPOSITORY={SHARED_DISK}\n{}",
                host.name,
                host.address,
                sh(&dcs),
                hosts.binaries.postgres("18")?.display(),
 hosts.binaries.setting("PGLEAP_NEWEST_PGBACKREST").context("run `make setup-hosts`")?,
                std::fs::read_to_string(project().join("tests/src/hosts/reference.sh"))?
            ))?;
        }
        let fleet = Reference { _zookeeper: zookeeper, hosts };
        fleet.write_programs()?;
        let made = fleet.fill().await;
        fleet.explain(made).map(|()| fleet)
    }

    async fn fill(&self) -> Result<()> {
        let first = self.hosts.machine("db1");
        first.ssh("systemctl enable -q --now patroni")?;
        // Years ago, which left `bootstrap.dcs` stale.
        let edit = "patronictl edit-config --force -s synchronous_mode=true -p work_mem=16MB";
        eventually("the first member", STAGE_TIMEOUT, async || first.ssh(edit).map(Some)).await?;
        let roles = format!(
            "CREATE ROLE {APP} LOGIN PASSWORD {}; CREATE ROLE pgbouncer LOGIN PASSWORD 'forgotten'",
            literal(PASSWORD)
        );
        for (database, sql) in [
            ("postgres", roles.as_str()),
            ("postgres", "CREATE DATABASE shop OWNER app"),
            ("postgres", AUTH_FUNCTION),
            ("shop", AUTH_FUNCTION),
        ] {
            self.sql("db1", database, sql)?;
        }
        first.ssh("runuser -u postgres -- pgbackrest --stanza=shop stanza-create")?;
        for host in &self.hosts.machines {
            host.ssh("systemctl enable -q --now patroni")?;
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
        self.hosts
            .machine(host)
            .ssh(&format!("/usr/lib/postgresql/15/bin/psql -U postgres -XAtq -d {database} -c {}", sh(sql)))
    }

    /// How the application connects through HAProxy to the standbys, or to the primary.
    pub fn config(&self, reads: bool) -> Config {
        let mut config = Config::new();
        config
            .host(&self.hosts.machines[0].address)
            .port(5433 + u16::from(reads))
            .user(APP)
            .password(PASSWORD)
            .dbname("shop");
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
                let sql = "SELECT current_setting('server_version_num')::int / 10000, pg_is_in_recovery()";
                let rows = connect(&self.config(reads)).await?.query_typed(sql, &[]).await?;
                let found: (i32, bool) = (rows[0].get(0), rows[0].get(1));
                ensure!(found == (major, reads && has_standby), "reads: {reads}, found {found:?}");
            }
            Ok(Some(()))
        })
        .await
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
            let logs = host.ssh("journalctl --no-pager -o short-precise; tail -n 300 $(find /var/log/postgresql -name '*.log') </dev/null");
            std::fs::write(directory.join(&host.name), logs.unwrap_or_default())?;
        }
        Err(error.context(format!("the logs are in {}", directory.display())))
    }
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
