//! The playground in its smallest form: it comes up, a shell that sources its file can ask and write, what is killed comes back,
//! and nothing is left when it ends, in order or by SIGKILL.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_tests::harness::{Binaries, eventually};

const LIMIT: Duration = Duration::from_secs(180);

/// The program; ended in order when a claim fails.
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

/// What a person types after having sourced the file.
fn typed(directory: &Path, line: &str) -> Result<String> {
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
    let lab = typed(directory.path(), "echo \"$LAB\"")?;
    ensure!(
        typed(directory.path(), "pgleap status --json")?.contains("\"operations\":[]"),
        "an operation is there already"
    );
    typed(directory.path(), "psql -X -c 'CREATE TABLE mine (id int PRIMARY KEY)' \"$APP\"")?;
    let version = typed(directory.path(), "psql -XAt -c 'SHOW server_version_num' \"$O2\" postgres")?;
    ensure!(version.starts_with("15"), "o2 is {version}");

    // Whoever dies is back: a server, an agent, the coordinator.
    typed(directory.path(), "kill -9 $(head -n 1 \"$O1_DATA/postmaster.pid\")")?;
    typed(directory.path(), "kill -9 $(pgrep -f \"^$LAB/bin/pgleap\")")?;
    eventually("everything to be back", LIMIT, || async {
        typed(directory.path(), "psql -X -c 'INSERT INTO mine VALUES (1) ON CONFLICT DO NOTHING' \"$APP\"")?;
        let shown = typed(directory.path(), "pgleap fleet show --json")?;
        let reply: pgleap_proto::fleet::ShowFleetReply = serde_json::from_str(&shown)?;
        Ok((reply.agents.len() == 4 && reply.agents.iter().all(|agent| agent.reachable)).then_some(()))
    })
    .await?;

    // A second one is refused, and the first is ended by name.
    let again =
        Command::new(binaries.beside("playground")?).arg("--directory").arg(directory.path()).output()?;
    let said = String::from_utf8_lossy(&again.stderr).into_owned();
    ensure!(!again.status.success() && said.contains("make playground-stop"), "{said}");
    let stop = Command::new(binaries.beside("playground")?)
        .args(["--stop", "--directory"])
        .arg(directory.path())
        .output()?;
    ensure!(stop.status.success(), "{}", String::from_utf8_lossy(&stop.stderr));
    ensure!(playground.0.wait()?.success(), "it did not end in order");
    nothing_is_left(directory.path(), &lab)?;

    // Killed, its watcher ends the rest; the next call waits for that.
    let mut playground = up(&binaries, directory.path()).await?;
    let lab = typed(directory.path(), "echo \"$LAB\"")?;
    playground.signal(Signal::SIGKILL)?;
    playground.0.wait()?;
    ensure!(pgleap_tests::playground::stop(directory.path()).await?, "nothing was left to end");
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
