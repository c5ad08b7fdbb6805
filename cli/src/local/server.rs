//! Finds the running PostgreSQL servers on this host.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use nix::unistd::geteuid;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::{Result, failed};

/// A primary, as its `postmaster.pid` describes it.
#[derive(Debug)]
pub(super) struct Server {
    pub pid: i32,
    pub data_dir: PathBuf,
    pub bin_dir: PathBuf,
    pub port: u16,
    socket_dir: String,
    pub uid: u32,
    pub gid: u32,
}

/// The primaries of this user or, for root, of the user `postgres`. Any other user could imitate a server.
pub(super) fn running() -> Vec<Server> {
    let owner =
        if geteuid().is_root() { super::user("postgres").ok().map(|user| user.uid) } else { Some(geteuid()) };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| Server::of(&process.path(), owner?.as_raw())).collect()
}

impl Server {
    fn of(process: &Path, uid: u32) -> Option<Server> {
        let gid = process.metadata().ok().filter(|owner| owner.uid() == uid)?.gid();
        let data_dir = process
            .join("cwd")
            .read_link()
            .ok()
            .filter(|directory| !pgleap_host::pg::standby::is_configured(directory))?;
        let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
        let [pid, _, _, port, socket_dir, ..] = Vec::from_iter(text.lines())[..] else { return None };
        let bin_dir = process.join("exe").read_link().ok()?.parent()?.to_owned();
        process.ends_with(pid).then_some(Server {
            pid: pid.parse().ok()?,
            data_dir,
            bin_dir,
            port: port.parse().ok()?,
            socket_dir: socket_dir.to_owned(),
            uid,
            gid,
        })
    }

    /// `psql` as the server's owner, on its socket.
    pub fn psql(&self, superuser: &str) -> Command {
        let mut psql = Command::new(self.bin_dir.join("psql"));
        psql.env_clear().env("PGOPTIONS", "-c search_path=").current_dir("/").args([
            "-h",
            &self.socket_dir,
            "-p",
            &self.port.to_string(),
            "-U",
            superuser,
            "-d",
            "postgres",
        ]);
        if geteuid().is_root() {
            psql.uid(self.uid).gid(self.gid);
        }
        psql
    }

    /// Runs statements, which do not appear in the process list, and returns their output.
    pub async fn run(&self, superuser: &str, sql: &str) -> Result<String> {
        let action = format!("run SQL on port {}", self.port);
        let mut psql = self
            .psql(superuser)
            .args(["-XAtqw1", "-v", "ON_ERROR_STOP=1", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed(&action))?;
        if let Some(mut input) = psql.stdin.take() {
            input.write_all(sql.as_bytes()).await.map_err(failed(&action))?;
        }
        super::output_of(psql.wait_with_output().await, &action)
    }
}
