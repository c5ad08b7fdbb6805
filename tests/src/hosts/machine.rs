//! One container: its file system, its power switch, and commands over ssh.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::run;
use crate::harness::eventually;

/// Options of ssh that prevent all questions.
const SSH: [&str; 5] = [
    "-oStrictHostKeyChecking=no",
    "-oUserKnownHostsFile=/dev/null",
    "-oLogLevel=ERROR",
    "-oConnectTimeout=5",
    "-oBatchMode=yes",
];

/// Returns ssh's options for the hosts, except the key.
pub fn ssh_options() -> String {
    SSH.join(" ")
}

/// Makes shared directories visible to the agent if its sandbox would hide them, which depends on `PGLEAP_CACHE`.
/// With the default cache directory, the unit stays as packaged.
fn expose_to_agent(disk: &Path, shared: &[PathBuf]) -> Result<()> {
    let mut settings = String::new();
    for directory in shared {
        if directory.starts_with("/home") {
            settings.push_str("ProtectHome=tmpfs\n");
        } else if !directory.starts_with("/tmp") && !directory.starts_with("/var/tmp") {
            continue;
        }
        settings.push_str(&format!("BindReadOnlyPaths={}\n", directory.display()));
    }
    if !settings.is_empty() {
        let drop_ins = disk.join("usr/local/lib/systemd/system/pgleap-agent.service.d");
        fs::create_dir_all(&drop_ins)?;
        fs::write(drop_ins.join("test-cache.conf"), format!("[Service]\n{settings}"))?;
    }
    Ok(())
}

/// The directories of a new control group below this process's own, in each hierarchy that systemd uses. In a shared
/// one, each container's systemd would remove the empty groups of the others, whose units then fail to start.
fn control_groups(name: &str) -> Result<Vec<String>> {
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let hierarchies = [(":name=systemd:", "/systemd"), ("0::", "/unified"), ("0::", "")];
    let group = |(key, mount): (&str, &str)| {
        let (_, path) = own.lines().find_map(|line| line.split_once(key))?;
        let parent = format!("/sys/fs/cgroup{mount}{path}");
        Path::new(&parent).join("cgroup.procs").exists().then(|| format!("{parent}/{name}"))
    };
    Ok(hierarchies.into_iter().filter_map(group).collect())
}

/// A host in a container.
#[derive(Debug)]
pub struct Machine {
    /// Name of the host.
    pub name: String,
    /// Its IPv4 address on the bridge.
    pub address: String,
    /// Its IPv6 address on the bridge.
    pub address6: String,
    /// Private key with which root logs in.
    pub key: PathBuf,
    directory: PathBuf,
    base: PathBuf,
    /// Directories of this machine that the host sees, read-only and under the same path.
    shared: Vec<PathBuf>,
    power: Option<Child>,
    control_groups: Vec<String>,
}

impl Machine {
    /// Creates the host's disk: an overlay over the shared base, with its own host name, addresses and key.
    pub(super) fn make(
        directory: &Path,
        base: &Path,
        name: &str,
        [address, address6]: [String; 2],
        key: &Path,
        shared: Vec<PathBuf>,
    ) -> Result<Machine> {
        let disk = directory.join("disk");
        for part in
            ["work", "root", "disk/etc/systemd/network", "disk/etc/systemd/system/multi-user.target.wants"]
        {
            fs::create_dir_all(directory.join(part))?;
        }
        let network = format!(
            "[Match]\nName=host0\n[Network]\nAddress={address}/24\nAddress={address6}/64\nLinkLocalAddressing=ipv6\nIPv6AcceptRA=no\n"
        );
        fs::write(disk.join("etc/systemd/network/10-host0.network"), network)?;
        let unit = "etc/systemd/system/multi-user.target.wants/systemd-networkd.service";
        std::os::unix::fs::symlink("/lib/systemd/system/systemd-networkd.service", disk.join(unit))?;
        fs::write(disk.join("etc/hostname"), format!("{name}\n"))?;
        fs::write(disk.join("etc/machine-id"), "")?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(disk.join("root/.ssh"))?;
        let keys = disk.join("root/.ssh/authorized_keys");
        fs::copy(key.with_extension("pub"), &keys)?;
        fs::set_permissions(&keys, fs::Permissions::from_mode(0o600))?;
        expose_to_agent(&disk, &shared)?;
        Ok(Machine {
            name: name.to_owned(),
            address,
            address6,
            key: key.to_owned(),
            directory: directory.to_owned(),
            base: base.to_owned(),
            shared,
            power: None,
            control_groups: Vec::new(),
        })
    }

    /// Boots the host. Its file system is mounted in a namespace of the process that starts here, and
    /// disappears with that process. When this test process dies, the kernel sends SIGTERM to that process,
    /// which shuts the container down.
    pub(super) fn power_on(&mut self, bridge: &str) -> Result<()> {
        ensure!(self.power.is_none(), "{} is on already", self.name);
        let at = |part: &str| self.directory.join(part).display().to_string();
        let overlay =
            format!("lowerdir={},upperdir={},workdir={}", self.base.display(), at("disk"), at("work"));
        let console = File::options().append(true).create(true).open(self.directory.join("console"))?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM", "unshare", "--mount", "--propagation", "private", "sh", "-ec"]);
        self.control_groups = control_groups(&self.unique(bridge))?;
        command.env("CONTROL_GROUPS", self.control_groups.join(" "));
        command.arg(
            "for group in $CONTROL_GROUPS; do mkdir -p $group; echo $$ >$group/cgroup.procs; done; \
             mount -t overlay -o \"$1\" overlay \"$2\"; shift 2; exec systemd-nspawn \"$@\"",
        );
        command.args([
            "sh",
            &overlay,
            &at("root"),
            "--quiet",
            "--boot",
            "--register=no",
            "--keep-unit",
            "--console=pipe",
        ]);
        command.args(["--directory", &at("root"), "--network-bridge", bridge]);
        // The machine's name becomes part of a network device's name. That must be short, and must differ
        // between two fleets.
        command.args(["--machine", &self.unique(bridge)]);
        command.arg(format!(
            "--bind={}:{}",
            self.directory.with_file_name("shared").display(),
            super::SHARED_DISK
        ));
        command.args(self.shared.iter().map(|directory| format!("--bind-ro={}", directory.display())));
        command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console);
        self.power = Some(command.spawn().context("starting a container")?);
        Ok(())
    }

    fn unique(&self, bridge: &str) -> String {
        format!("{}-{}", self.name, bridge.trim_end_matches("br"))
    }

    /// Returns the device on this machine to which the host's network device is connected.
    pub(super) fn cable(&self, bridge: &str) -> String {
        format!("vb-{}", self.unique(bridge))
    }

    /// Ends everything on the host at once, like a power cut. The disk stays.
    pub(super) fn power_off(&mut self) -> Result<()> {
        let mut power = self.power.take().with_context(|| format!("{} is off already", self.name))?;
        let nspawn = power.id();
        // Kill the container's first process, which is the child of systemd-nspawn: the kernel then kills
        // everything else in the container. Killing systemd-nspawn would not end the container.
        let children =
            fs::read_to_string(format!("/proc/{nspawn}/task/{nspawn}/children")).unwrap_or_default();
        let first: Vec<i32> = children.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        if first.is_empty() {
            power.kill()?;
        }
        for pid in first {
            kill(Pid::from_raw(pid), Signal::SIGKILL)?;
        }
        power.wait()?;
        for group in &self.control_groups {
            run(Command::new("find").args([group, "-type", "d", "-delete"]))?;
        }
        Ok(())
    }

    /// Waits until the host accepts logins over ssh.
    pub(super) async fn reachable(&self, limit: Duration) -> Result<()> {
        let up =
            eventually(&format!("ssh on {}", self.name), limit, async || Ok(Some(self.ssh("true")?))).await;
        let console = || fs::read_to_string(self.directory.join("console")).unwrap_or_default();
        up.map(drop).with_context(|| format!("console of {}:\n{}", self.name, console()))
    }

    /// Writes a file on the host, and creates its directory. The file belongs to `postgres`.
    pub fn put(&self, path: &str, mode: u32, text: &str) -> Result<()> {
        let line = format!("umask 077; install -D -m {mode:o} -o postgres -g postgres /dev/stdin '{path}'");
        let mut command = self.login(&line);
        let mut ssh = command.stdin(Stdio::piped()).spawn()?;
        ssh.stdin.take().context("no pipe to ssh")?.write_all(text.as_bytes())?;
        let ended = ssh.wait()?;
        ensure!(ended.success(), "writing {path} on {}: {ended}", self.name);
        Ok(())
    }

    /// Copies a file to the host.
    pub fn copy(&self, from: &Path, to: &str) -> Result<()> {
        run(self.login(&format!("cat >'{to}'")).stdin(fs::File::open(from)?)).map(drop)
    }

    /// Runs a shell command on the host as root, and returns what it printed.
    pub fn ssh(&self, line: &str) -> Result<String> {
        Ok(run(self.login(line).stdin(Stdio::null()))?.trim().to_owned())
    }

    fn login(&self, line: &str) -> Command {
        let mut command = Command::new("ssh");
        command.args(SSH).arg("-i").arg(&self.key).arg(format!("root@{}", self.address)).arg(line);
        command
    }

    /// Returns the systemd unit to which a process on the host belongs.
    pub fn unit_of(&self, pid: &str) -> Result<String> {
        let group = self.ssh(&format!("cat /proc/{pid}/cgroup"))?;
        let line = group.lines().find(|line| line.starts_with("0::")).context("no control group")?;
        Ok(line.rsplit('/').next().unwrap_or_default().to_owned())
    }
}
