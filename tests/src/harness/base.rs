//! The directory of one fleet. Nothing in it, and no process of the fleet, outlives the test.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result};

use super::network::{Network, remove_namespaces};
use super::os_user::OsUser;
use super::paths::Binaries;
use super::ports::{Port, PortSequence};
use super::reap::{marker_dir, reap};

/// Directory in which the directories of fleets are created. `/tmp` is not used, because it is often small and
/// in memory.
pub fn temporary_dir() -> PathBuf {
    std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

/// Returns a directory in which all test processes of one user lock what they have reserved.
pub fn shared_dir(name: &str) -> Result<PathBuf> {
    let uid = nix::unistd::Uid::effective();
    let directory = temporary_dir().join(format!("pgleap-tests-{uid}")).join(name);
    std::fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
    Ok(directory)
}

/// A fresh directory. Dropping it terminates every process of the fleet and removes the directory. `KEEP=1` keeps
/// the files.
#[derive(Debug)]
pub struct Base {
    /// Path of the directory. It is short, because paths of unix sockets must stay below 108 bytes.
    pub path: PathBuf,
    /// The user that owns the directory.
    pub user: OsUser,
    /// Where the binaries are.
    pub binaries: Binaries,
    /// The network of the fleet's hosts.
    pub network: Network,
    /// The source of the fleet's ports.
    pub(super) ports: PortSequence,
    /// Lock on the saved fleet that uses this path. It is released only after the directory is removed.
    pub(super) saved_lock: Option<File>,
    keep: bool,
    passed: bool,
    /// The `reaper` program, which cleans up if this process is killed. It notices that when its standard
    /// input, a pipe from this process, closes.
    reaper: Option<Child>,
}

impl Base {
    /// Creates the directory and starts the reaper.
    pub fn new() -> Result<Base> {
        let directory = tempfile::Builder::new().prefix("pgl-").tempdir_in(temporary_dir())?;
        let base = Base::at(directory.path().to_owned(), PortSequence::default())?;
        let _ = directory.keep();
        Ok(base)
    }

    /// Like [`Base::new`], in an empty directory that the caller has created.
    pub(super) fn at(path: PathBuf, ports: PortSequence) -> Result<Base> {
        let binaries = Binaries::find()?;
        let user = OsUser::find(&binaries)?;
        user.make_dir(&path, 0o755)?;
        for name in ["tmp", "home", "log"] {
            user.make_dir(&path.join(name), 0o755)?;
        }
        let keep = std::env::var_os("KEEP").is_some_and(|value| value != "0" && !value.is_empty());
        let reaper = binaries.beside("reaper").ok().map(|reaper| {
            use std::os::unix::process::CommandExt;
            // The reaper gets a process group of its own, so that Ctrl-C does not reach it.
            let mut command = std::process::Command::new(reaper);
            command.arg(&path).args(keep.then_some("keep"));
            command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
        });
        let reaper = reaper.transpose().context("starting the reaper")?;
        let network = Network::Loopback;
        Ok(Base { path, user, binaries, network, ports, saved_lock: None, keep, passed: false, reaper })
    }

    /// Reserves a port for a process of the fleet.
    pub(super) fn port(&self) -> Result<Port> {
        self.ports.next()
    }

    /// Reserves ports for the nodes of a cluster. Nodes with addresses of their own all have the same one.
    pub(super) fn node_ports(&self, nodes: usize) -> Result<Vec<Port>> {
        let needed = if matches!(self.network, Network::Loopback) { nodes } else { 1 };
        (0..needed).map(|_| self.port()).collect()
    }

    /// Returns a path below the directory.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// Creates a directory, with its parents, that belongs to the fleet's user.
    pub fn make_dir(&self, name: impl AsRef<Path>) -> Result<PathBuf> {
        let path = self.join(name);
        self.user.make_dir(&path, 0o755)?;
        Ok(path)
    }

    /// Copies pgleap's binaries into `bin`, because the fleet's user can run nothing below /root.
    pub fn install(&self, programs: &[&str]) -> Result<()> {
        programs.iter().try_for_each(|name| self.install_one(name, &self.binaries.own(name)?))
    }

    /// Like [`Base::install`], but copies the binaries of a release. `release` is its name in
    /// `tests/releases`.
    pub fn install_release(&self, release: &str) -> Result<()> {
        let directory = self.binaries.target_dir().join("released").join(release);
        let install = |name| self.install_one(name, &directory.join(name));
        ["pgleap", "pgleap-agent"]
            .into_iter()
            .try_for_each(install)
            .context("run `make setup-releases` first")
    }

    /// Replaces a program by renaming a new file over it. Processes that run already keep the old program.
    fn install_one(&self, name: &str, program: &Path) -> Result<()> {
        let directory = self.make_dir("bin")?;
        let copy = directory.join(format!("{name}.new"));
        std::fs::copy(program, &copy).with_context(|| format!("copying {}", program.display()))?;
        self.user.own(&copy)?;
        Ok(std::fs::rename(&copy, directory.join(name))?)
    }

    /// Returns a command that runs as the fleet's user, in the fleet's environment.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> std::process::Command {
        let mut command = self.user.command(program);
        command
            .env("TMPDIR", marker_dir(&self.path))
            .env("HOME", self.join("home"))
            .env_remove("PGDATA")
            .env_remove("PGHOST")
            .env_remove("PGPORT")
            .env_remove("PGLEAP_COORDINATOR")
            .env_remove("PGLEAP_TLS_DIR")
            .current_dir(&self.path);
        command
    }

    /// Like [`Base::command`], but runs on one of the fleet's hosts.
    pub fn command_on(&self, host: &str, program: impl AsRef<std::ffi::OsStr>) -> std::process::Command {
        let is_measured = cfg!(feature = "benchmarks") || std::env::var_os("PGLEAP_PROGRAMS").is_some();
        if !is_measured {
            return self.network.on(host, self.command(program));
        }
        // Linux can divide the processors among sessions, and each server process has its own. In the harness's
        // session, all poolers, agents and clients together would get the share of one backend.
        let mut command = self.command("setsid");
        command.arg(program);
        self.network.on(host, command)
    }

    /// Gives each of these hosts a network namespace and an address of its own. Call this before any process
    /// of the fleet runs.
    pub fn separate(&mut self, hosts: impl IntoIterator<Item = String>) -> Result<()> {
        self.network = Network::hosts(&self.path, hosts)?;
        Ok(())
    }

    /// Runs a program to completion and returns what it printed.
    pub async fn run(&self, program: impl AsRef<Path>, arguments: &[&str]) -> Result<String> {
        let program = program.as_ref();
        let mut command = self.command(program);
        command.args(arguments).stdin(Stdio::null());
        let output = tokio::process::Command::from(command).kill_on_drop(true).output().await;
        let output = output.with_context(|| format!("starting {}", program.display()))?;
        anyhow::ensure!(
            output.status.success(),
            "{} {} failed ({}):\n{}{}",
            program.display(),
            arguments.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stderr),
            String::from_utf8_lossy(&output.stdout),
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Marks the test as passed, so that its logs are not kept. Call this when every check has succeeded.
    pub fn passed(&mut self) {
        self.passed = true;
    }

    /// Copies the logs to the target directory, which outlives the fleet, and prints where they are.
    fn save_logs(&self) {
        let name = self.path.file_name().unwrap_or_default();
        let kept = self.binaries.target_dir().join("failures").join(name);
        if std::fs::create_dir_all(&kept).is_err() {
            return;
        }
        copy_logs(&self.path, &kept, 4);
        use std::io::Write;
        let _ = writeln!(std::io::stderr(), "test failed: the fleet's logs are in {}", kept.display());
    }
}

/// Copies `*.log`, `*.toml` and `*.out` files into one directory.
fn copy_logs(from: &Path, to: &Path, depth: usize) {
    let Ok(entries) = std::fs::read_dir(from) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            if depth > 0 && !path.join("PG_VERSION").exists() {
                copy_logs(&path, to, depth - 1);
            }
        } else if path.extension().is_some_and(|e| e == "log" || e == "toml" || e == "out") {
            let host = from.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let _ = std::fs::copy(&path, to.join(format!("{host}-{name}")));
        }
    }
}

impl Drop for Base {
    fn drop(&mut self) {
        let left = reap(&self.path);
        remove_namespaces(&self.path);
        if !self.passed || std::thread::panicking() {
            self.save_logs();
        }
        use std::io::Write;
        if !left.is_empty() {
            let _ = writeln!(std::io::stderr(), "could not terminate processes: {left:?}");
        }
        if self.keep {
            let _ = writeln!(std::io::stderr(), "kept {}", self.path.display());
        } else if let Err(error) = std::fs::remove_dir_all(&self.path) {
            let _ = writeln!(std::io::stderr(), "could not remove {}: {error}", self.path.display());
        }
        if let Some(mut reaper) = self.reaper.take() {
            drop(reaper.stdin.take());
            let _ = reaper.wait();
        }
    }
}
