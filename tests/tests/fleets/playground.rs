//! The smallest playground starts, a shell that sources its environment file can query and write, and killed processes
//! are restarted. Nothing remains after a clean shutdown or SIGKILL.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_tests::harness::{Binaries, eventually};

const LIMIT: Duration = Duration::from_secs(180);

/// The playground process. It is shut down cleanly if an assertion fails.
struct Playground(Child);

impl Drop for Playground {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = self.signal(Signal::SIGTERM);
            let _ = self.0.wait();
        }
    }
}

impl Playground {
    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(i32::try_from(self.0.id())?), signal)?)
    }
}

/// Starts it, and waits until a shell can source its file.
async fn up(binaries: &Binaries, directory: &Path) -> Result<Playground> {
    let mut command = Command::new(binaries.beside("playground")?);
    command.args(["--no-traffic", "--rate", "5", "--directory"]).arg(directory);
    let mut playground = Playground(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?);
    let env = directory.join("env.sh");
    eventually("the playground", LIMIT, || {
        let ended = playground.0.try_wait();
        let there = env.exists();
        async move {
            ensure!(!there || ended?.is_none(), "it ended");
            Ok(there.then_some(()))
        }
    })
    .await?;
    Ok(playground)
}

/// Runs a command in a shell that has sourced the environment file.
fn shell(directory: &Path, line: &str) -> Result<String> {
    let env = directory.join("env.sh");
    let output = Command::new("sh").arg("-c").arg(format!(". {} && {line}", env.display())).output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[tokio::test]
async fn playground_starts_recovers_and_cleans_up() -> Result<()> {
    let binaries = Binaries::find()?;
    let directory = tempfile::tempdir()?;
    let mut playground = up(&binaries, directory.path()).await?;
    let lab = shell(directory.path(), "echo \"$LAB\"")?;
    ensure!(
        shell(directory.path(), "pgleap status --json")?.contains("\"operations\":[]"),
        "an operation already exists"
    );
    shell(directory.path(), "psql -X -c 'CREATE TABLE mine (id int PRIMARY KEY)' \"$APP\"")?;
    let version = shell(directory.path(), "psql -XAt -c 'SHOW server_version_num' \"$O2\" postgres")?;
    ensure!(version.starts_with("15"), "o2 is {version}");

    // Killed servers, agents and coordinators are restarted.
    shell(directory.path(), "kill -9 $(head -n 1 \"$O1_DATA/postmaster.pid\")")?;
    shell(directory.path(), "kill -9 $(pgrep -f \"^$LAB/bin/pgleap\")")?;
    eventually("everything to be back", LIMIT, || async {
        shell(directory.path(), "psql -X -c 'INSERT INTO mine VALUES (1) ON CONFLICT DO NOTHING' \"$APP\"")?;
        let shown = shell(directory.path(), "pgleap fleet show --json")?;
        let reply: pgleap_proto::fleet::ShowFleetReply = serde_json::from_str(&shown)?;
        Ok((reply.agents.len() == 4 && reply.agents.iter().all(|agent| agent.reachable)).then_some(()))
    })
    .await?;

    // A second playground is refused, and `--stop` stops the first.
    let again =
        Command::new(binaries.beside("playground")?).arg("--directory").arg(directory.path()).output()?;
    let stderr = String::from_utf8_lossy(&again.stderr).into_owned();
    ensure!(!again.status.success() && stderr.contains("make playground-stop"), "{stderr}");
    let stop = Command::new(binaries.beside("playground")?)
        .args(["--stop", "--directory"])
        .arg(directory.path())
        .output()?;
    ensure!(stop.status.success(), "{}", String::from_utf8_lossy(&stop.stderr));
    ensure!(playground.0.wait()?.success(), "the playground did not exit cleanly");
    nothing_is_left(directory.path(), &lab)?;

    // After SIGKILL, its reaper stops the other processes. The next call waits for that.
    let mut playground = up(&binaries, directory.path()).await?;
    let lab = shell(directory.path(), "echo \"$LAB\"")?;
    playground.signal(Signal::SIGKILL)?;
    playground.0.wait()?;
    ensure!(pgleap_tests::playground::stop(directory.path()).await?, "there was nothing to stop");
    nothing_is_left(directory.path(), &lab)
}

fn nothing_is_left(directory: &Path, lab: &str) -> Result<()> {
    ensure!(!Path::new(lab).exists(), "{lab} is still there");
    ensure!(!directory.join("env.sh").exists(), "env.sh is still there");
    let mark = format!("TMPDIR={lab}/tmp");
    let left = std::fs::read_dir("/proc").context("processes")?.flatten().filter(|entry| {
        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|entry| entry == mark.as_bytes())
    });
    let left: Vec<_> = left.map(|entry| entry.file_name()).collect();
    ensure!(left.is_empty(), "processes are left: {left:?}");
    Ok(())
}
