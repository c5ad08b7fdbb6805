//! Runs the coordinator and the agent: as the packages' systemd units for root, and otherwise as detached processes.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Installation, Result, failed, output_of, until};

const UNITS: [&str; 3] = ["pgleap-coordinator.service", "pgleap-agent.service", "pgleap-postgres.socket"];

fn systemctl(arguments: &[&str], units: &[&str]) -> Result<()> {
    output_of(
        Command::new("systemctl").args(arguments).args(units).output(),
        &format!("run systemctl {}", arguments.join(" ")),
    )
    .map(drop)
}

/// The program of this name beside the running one.
pub(super) fn program(name: &str) -> Result<PathBuf> {
    let path = std::env::current_exe().map_err(failed("find this program"))?.with_file_name(name);
    path.metadata().map_err(failed(&format!("find \"{}\"", path.display())))?;
    Ok(path)
}

/// The process that has this path as its last argument. Unlike a stored process ID, that cannot be stale.
fn process_with(program: &str, path: &Path) -> Option<Pid> {
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let line = std::fs::read_to_string(process.path().join("cmdline")).ok()?;
        let mut words = line.split_terminator('\0').map(Path::new);
        (words.next()?.ends_with(program) && words.next_back()? == path)
            .then(|| process.file_name().to_str()?.parse().ok().map(Pid::from_raw))?
    })
}

impl Installation {
    /// Each program, its arguments, and the path that follows them.
    fn daemons(&self) -> [(&'static str, Vec<String>, PathBuf); 2] {
        let tls = self.config_dir.join("coordinator-tls");
        let web = self.web.iter().map(|address| format!("--web={address}"));
        let options =
            ["--begin", "--listen", &self.coordinator, "--tls-dir", &tls.to_string_lossy(), "--data-dir"]
                .map(str::to_owned);
        [
            (
                "pgleap",
                ["serve".to_owned()].into_iter().chain(web).chain(options).collect(),
                self.state_dir.join("coordinator"),
            ),
            ("pgleap-agent", vec!["run".into(), "--config".into()], self.config_dir.join("agent.toml")),
        ]
    }

    /// Starts what is not running.
    pub(super) fn start(&self) -> Result<()> {
        if self.systemd {
            systemctl(&["daemon-reload"], &[])?;
            return systemctl(&["enable", "--now"], &UNITS);
        }
        for (name, arguments, path) in
            self.daemons().into_iter().filter(|(name, _, path)| process_with(name, path).is_none())
        {
            let action = format!("start {name}");
            let log = std::fs::File::options()
                .create(true)
                .append(true)
                .open(self.state_dir.join(format!("{name}.log")))
                .map_err(failed(&action))?;
            let mut command = Command::new(program(name)?);
            command
                .args(arguments)
                .arg(path)
                .env_clear()
                .envs(std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("PG")));
            command
                .current_dir("/")
                .process_group(0)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
                .map_err(failed(&action))?;
        }
        Ok(())
    }

    /// PostgreSQL keeps running.
    pub(super) async fn stop(&self) -> Result<()> {
        if self.systemd {
            return systemctl(&["disable", "--now"], &UNITS);
        }
        for (name, _, path) in self.daemons() {
            if let Some(pid) = process_with(name, &path) {
                kill(pid, Signal::SIGTERM).map_err(failed(&format!("stop {name}")))?;
            }
            until(&format!("{name} to stop"), async || process_with(name, &path).is_none()).await?;
        }
        Ok(())
    }
}
