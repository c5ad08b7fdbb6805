//! Runs a hook that is an executable: one process for each event, with the message on its standard input. If
//! the hook takes too long, the agent kills its whole process group.

use std::io::ErrorKind;
use std::process::{Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::program::{Program, read};
use tokio::io::AsyncWriteExt;

use super::Outcome;

/// Exit code of a hook that could not pause in time.
const EXIT_BUSY: i32 = 3;
/// The most bytes that the hook may print on each of its outputs.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// Number of lines of its standard error that the error contains.
const STDERR_TAIL_LINES: usize = 10;

/// Runs the hook once.
pub(super) async fn send(command: &[String], message: Vec<u8>, limit: Duration) -> Result<Outcome> {
    let Some((path, arguments)) = command.split_first() else {
        return Err(StepError::unspecified("\"exec\" is empty"));
    };
    let program = Program::new(path).args(arguments.iter().cloned());
    let mut process = tokio::process::Command::from(program.command());
    process
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true);
    let mut child = process.spawn().with_context(|| format!("could not start \"{path}\""))?;
    // The child leads its own process group, which was created with it.
    let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
    let input = child.stdin.take();
    let running = async move {
        if let Some(mut input) = input {
            match input.write_all(&message).await {
                // The hook need not read its input.
                Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error),
                _ => {}
            }
        }
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (stdout, stderr) =
            tokio::try_join!(read(stdout, MAX_OUTPUT_BYTES), read(stderr, MAX_OUTPUT_BYTES))?;
        if stdout.len().max(stderr.len()) as u64 > MAX_OUTPUT_BYTES {
            return Err(std::io::Error::other(format!("its output exceeds {MAX_OUTPUT_BYTES} bytes")));
        }
        Ok(Output { status: child.wait().await?, stdout, stderr })
    };
    tokio::pin!(running);
    let Ok(ended) = tokio::time::timeout(limit, &mut running).await else {
        if let Some(group) = group {
            // The group may be gone already.
            let _ = killpg(group, Signal::SIGKILL);
        }
        return Err(StepError::unspecified(format!("\"{path}\" timed out after {} ms", limit.as_millis()))
            .with_detail("It was killed together with its child processes."));
    };
    let output = ended.with_context(|| format!("could not run \"{path}\""))?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    match output.status.code() {
        Some(0) => Ok(Outcome::Done(printed)),
        Some(EXIT_BUSY) => Ok(Outcome::Busy(printed)),
        _ => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let lines: Vec<&str> = stderr.lines().filter(|line| !line.trim().is_empty()).collect();
            let tail = lines.get(lines.len().saturating_sub(STDERR_TAIL_LINES)..).unwrap_or_default();
            let last = tail.last().map_or("no output on standard error", |line| line.trim());
            let error = StepError::unspecified(format!("\"{path}\" failed ({}): {last}", output.status));
            Err(error.with_evidence(tail.iter().copied()))
        }
    }
}
