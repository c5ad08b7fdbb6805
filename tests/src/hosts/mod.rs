//! Real hosts: Debian containers with systemd, each with its own address on a bridge. They have the software of
//! a database host, but only sshd runs.
//!
//! Each file system is an overlay over one base, which `tests/setup/hosts.sh` creates. It is mounted in a
//! namespace that ends with the container. When this process dies, for whatever reason, the containers shut
//! down. [`Hosts`] then has only the bridge and a directory to remove.

mod machine;
mod operator;
pub mod patroni;
mod playbook;
pub mod reference;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::harness::Binaries;
use crate::harness::network::free_net;
pub use machine::Machine;
pub use operator::{Operator, STAGE_TIMEOUT};
pub use playbook::{AgentVars, Inventory, Recap};

/// Timeout until sshd responds in a booting container.
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);

/// A directory to which all hosts can write, like a network file system.
const SHARED_DISK: &str = "/mnt/shared";

/// Several containers on one bridge. This process is on the bridge too.
#[derive(Debug)]
pub struct Hosts {
    /// The containers, in the order in which their names were given.
    pub machines: Vec<Machine>,
    /// Directory for keys, file systems, certificates and the scenario's own files.
    pub directory: tempfile::TempDir,
    /// The binaries under test.
    pub binaries: Binaries,
    bridge: String,
    _lock: File,
}

/// Returns the reason why this machine cannot run containers, if there is one.
///
/// # Errors
/// When the machine could run them, but something is missing that `make setup-hosts` installs.
pub fn impossible() -> Result<Option<String>> {
    if !nix::unistd::Uid::effective().is_root() {
        return Ok(Some("making containers needs root".into()));
    }
    let missing = |program: &&str| {
        let paths = std::env::var("PATH").unwrap_or_default();
        !paths.split(':').any(|directory| Path::new(directory).join(program).is_file())
    };
    let programs = ["systemd-nspawn", "ip", "ssh", "ssh-keygen", "unshare", "setpriv"];
    if let Some(program) = programs.iter().find(|program| missing(program)) {
        bail!("{program} is missing: `make setup-hosts` installs it");
    }
    Ok(probe_containers(&root()?).err().map(|error| format!("{error:#}")))
}

/// Tries to start a container and to make a bridge, because some machines forbid that even to root.
fn probe_containers(root: &Path) -> Result<()> {
    let mut container = Command::new("systemd-nspawn");
    container.args([
        "--quiet",
        "--register=no",
        "--keep-unit",
        "--volatile=overlay",
        "--private-network",
        "--directory",
    ]);
    container.arg(root).arg("/bin/true").stdin(std::process::Stdio::null());
    run(&mut container).map(drop).context("a container does not start")?;
    let bridge = format!("pglt{}", std::process::id() % 1_000_000);
    ip(&["link", "add", &bridge, "type", "bridge"])?;
    ip(&["link", "delete", &bridge])
}

/// Returns the base of all file systems.
fn root() -> Result<PathBuf> {
    let binaries = Binaries::find()?;
    let root = binaries.setting("PGLEAP_HOST_ROOT").context("no root for hosts: run `make setup-hosts`")?;
    let root = PathBuf::from(root);
    ensure!(
        root.join("usr/sbin/sshd").is_file(),
        "no root for hosts in {}: `make setup-hosts` makes it",
        root.display()
    );
    Ok(root)
}

impl Hosts {
    /// Boots hosts with these names, and waits until each responds over ssh.
    pub async fn boot(names: &[&str]) -> Result<Hosts> {
        let base = root()?;
        let (number, lock) = free_net()?;
        let net = format!("10.{}.{}", 200 + number / 250, number % 250);
        let net6 = format!("fd70:6c67:{number:x}:");
        let bridge = format!("pgl{number}br");
        // Overlays need a file system that supports them, which /tmp may not have.
        let directory = tempfile::Builder::new().prefix("pgleap-hosts-").tempdir_in("/var/tmp")?;
        std::fs::create_dir(directory.path().join("shared"))?;
        let key = directory.path().join("key");
        run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key))?;
        let binaries = Binaries::find()?;
        let machines = Vec::new();
        // From here on, dropping `hosts` removes what was created.
        let mut hosts = Hosts { machines, directory, binaries, bridge, _lock: lock };
        ip(&["link", "add", &hosts.bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{net}.1/24"), "dev", &hosts.bridge])?;
        ip(&["addr", "add", &format!("{net6}:1/64"), "dev", &hosts.bridge, "nodad"])?;
        ip(&["link", "set", &hosts.bridge, "up"])?;
        // If the machine has the new major from another Debian release, its files are below this directory.
        let new = hosts.binaries.postgres("18")?;
        let mut shared: Vec<PathBuf> = new
            .ancestors()
            .find(|at| at.ends_with("postgresql-18"))
            .map(Path::to_owned)
            .into_iter()
            .collect();
        // Share Patroni's Python environment too, because it works only at this path.
        shared.extend(patroni::environment(&hosts.binaries)?);
        for program in ["PGLEAP_NEWEST_PGBACKREST", "PGLEAP_VIP_MANAGER"] {
            let path = hosts.binaries.setting(program);
            shared.extend(path.and_then(|path| path.rsplit_once("/usr/bin/")).map(|(tree, _)| tree.into()));
        }
        for (name, last) in names.iter().zip(2..) {
            let at = hosts.directory.path().join(name);
            let addresses = [format!("{net}.{last}"), format!("{net6}:{last}")];
            hosts.machines.push(Machine::make(&at, &base, name, addresses, &key, shared.clone())?);
        }
        for machine in &mut hosts.machines {
            machine.power_on(&hosts.bridge)?;
        }
        for machine in &hosts.machines {
            machine.reachable(BOOT_TIMEOUT).await?;
        }
        Ok(hosts)
    }

    /// Returns one of the hosts.
    ///
    /// # Panics
    /// When there is no host with that name.
    #[allow(clippy::panic)]
    pub fn machine(&self, name: &str) -> &Machine {
        self.machines.iter().find(|machine| machine.name == name).unwrap_or_else(|| panic!("no host {name}"))
    }

    /// Unplugs the host's network cable. The host keeps running, but can neither reach others nor be reached.
    pub fn cut_off(&self, name: &str) -> Result<()> {
        ip(&["link", "set", &self.machine(name).cable(&self.bridge), "down"])
    }

    /// Plugs it in again.
    pub fn reconnect(&self, name: &str) -> Result<()> {
        ip(&["link", "set", &self.machine(name).cable(&self.bridge), "up"])
    }

    /// Cuts the host's power.
    pub fn power_off(&mut self, name: &str) -> Result<()> {
        self.machines.iter_mut().find(|machine| machine.name == name).context("no such host")?.power_off()
    }

    /// Boots the host again with its disk as it was.
    pub async fn power_on(&mut self, name: &str) -> Result<()> {
        let machine =
            self.machines.iter_mut().find(|machine| machine.name == name).context("no such host")?;
        machine.power_on(&self.bridge)?;
        machine.reachable(BOOT_TIMEOUT).await
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for machine in &mut self.machines {
            let _ = machine.power_off();
        }
        let _ = ip(&["link", "delete", &self.bridge]);
    }
}

fn ip(arguments: &[&str]) -> Result<()> {
    run(Command::new("ip").args(arguments)).map(drop)
}

/// Runs a program to completion, and returns what it printed.
fn run(command: &mut Command) -> Result<String> {
    let ran = command.output().with_context(|| format!("{command:?}"))?;
    let stdout = String::from_utf8_lossy(&ran.stdout).into_owned();
    if !ran.status.success() {
        bail!("{command:?}: {}\n{stdout}{}", ran.status, String::from_utf8_lossy(&ran.stderr));
    }
    Ok(stdout)
}
