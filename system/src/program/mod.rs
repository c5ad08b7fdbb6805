//! Starts external programs, never through a shell.

pub mod in_flight;
pub mod launch;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Component, Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::error::{Code, Result, StepError, WithContext};
use crate::mounts;

/// Time limit of a short program that sets no other one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// The most bytes to read of each output. The schema of a hundred thousand tables fits.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// The most lines of output to keep as evidence.
const EVIDENCE_LINES: usize = 200;

/// Directories from agent.toml that contain PostgreSQL's binaries. Empty if agent.toml names none.
static PROGRAMS: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// Allows only PostgreSQL binaries below these directories to start. An empty list allows all.
pub fn only_below(directories: &[PathBuf]) {
    // If this is called twice, as in tests, the first call counts.
    let _ = PROGRAMS.set(directories.to_vec());
}

/// A program with its arguments. Serialisable, because jobs record it before they start it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Absolute path.
    pub path: PathBuf,
    /// Arguments, one each. No shell interprets them.
    pub args: Vec<String>,
    /// Variables to add to a minimal environment (`PATH`, `LC_ALL=C`, `PGAPPNAME=pgleap`).
    pub env: BTreeMap<String, String>,
    /// Working directory. Without it, the agent's own.
    pub dir: Option<PathBuf>,
    /// Whether a request named the program's directory. This host then checks the directory.
    #[serde(default)]
    pub ordered: bool,
    /// Time limit, if it differs from the usual one.
    #[serde(default)]
    pub limit: Option<Duration>,
}

/// What a successful short program printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Printed {
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Program {
    /// A program by absolute path.
    pub fn new(path: impl Into<PathBuf>) -> Program {
        let (args, env) = (Vec::new(), BTreeMap::new());
        Program { path: path.into(), args, env, dir: None, ordered: false, limit: None }
    }

    /// Adds one argument.
    #[must_use]
    pub fn arg(mut self, arg: impl Into<String>) -> Program {
        self.args.push(arg.into());
        self
    }

    /// Adds several arguments.
    #[must_use]
    pub fn args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Program {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, key: impl Into<String>, value: impl Into<String>) -> Program {
        self.env.insert(key.into(), value.into());
        self
    }

    /// Sets another time limit than the usual one.
    #[must_use]
    pub fn within(self, limit: Duration) -> Program {
        Program { limit: Some(limit), ..self }
    }

    /// Refuses a program that any user could have put there, or that is outside the directories of
    /// agent.toml.
    pub fn check(&self) -> Result<()> {
        if !self.ordered {
            return Ok(());
        }
        let known = PROGRAMS.get().map(Vec::as_slice).unwrap_or_default();
        let climbs = self.path.components().any(|part| part == Component::ParentDir);
        if !known.is_empty() && (climbs || !known.iter().any(|directory| self.path.starts_with(directory))) {
            let allowed: Vec<_> = known.iter().map(|directory| directory.display().to_string()).collect();
            return Err(StepError::unspecified(format!(
                "cannot run \"{}\": it is outside the directories from which this agent starts binaries",
                self.path.display()
            ))
            .with_detail(format!("The allowed directories are {}.", allowed.join(", ")))
            .with_hint(
                "Add its directory to \"programs\" in agent.toml, restart the agent, then retry. If the path is \
                 wrong, correct the fleet file.",
            ));
        }
        match self.path.ancestors().find(|path| is_world_writable(path)) {
            None => Ok(()),
            Some(path) => Err(StepError::unspecified(format!(
                "cannot run \"{}\": \"{}\" is writable by all users",
                self.path.display(),
                path.display()
            ))
            .with_hint("Remove that permission with \"chmod o-w\", then retry.")),
        }
    }

    /// The file name, for log lines.
    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or(self.path.as_os_str()).to_string_lossy().into_owned()
    }

    /// The program as a command with the minimal environment. `LC_ALL=C` keeps its messages parseable.
    pub fn command(&self) -> std::process::Command {
        let mut command = std::process::Command::new(&self.path);
        command.args(&self.args).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into()));
        // Some builds of PostgreSQL need the last variable. It comes from the host and never from a request.
        for key in ["HOME", "USER", "LOGNAME", "TMPDIR", "LD_LIBRARY_PATH"] {
            if let Some(value) = std::env::var_os(key) {
                command.env(key, value);
            }
        }
        command.env("LC_ALL", "C").env("PGAPPNAME", "pgleap").envs(&self.env);
        if let Some(dir) = &self.dir {
            command.current_dir(dir);
        }
        command
    }

    /// Runs a short program to completion. Long ones are jobs (see [`crate::jobs`]). If the step is
    /// cancelled meanwhile, the program gets time to finish (see [`in_flight`]). If the program fails, its output
    /// is the error's evidence.
    pub async fn run(&self) -> Result<Printed> {
        self.run_reading(Stdio::null()).await
    }

    /// As [`Program::run`], with an input that is short enough for the buffer of a pipe.
    pub async fn run_with(&self, input: &str) -> Result<Printed> {
        let pipe = std::io::pipe().and_then(|(reader, mut writer)| {
            std::io::Write::write_all(&mut writer, input.as_bytes()).map(|()| reader)
        });
        self.run_reading(pipe.with_context(|| "could not create a pipe")?.into()).await
    }

    fn run_reading<'a>(&'a self, input: Stdio) -> BoxFuture<'a, Result<Printed>> {
        Box::pin(async move {
            self.check()?;
            let starting = || format!("could not start \"{}\"", self.path.display());
            let (status, stdout, stderr) =
                in_flight::uncancellable(self.clone().perform(input)).await.with_context(starting)??;
            let [stdout, stderr] =
                [stdout, stderr].map(|output| String::from_utf8_lossy(&output).into_owned());
            if status.success() {
                return Ok(Printed { stdout, stderr });
            }
            let cause =
                stderr.lines().chain(stdout.lines()).find(|line| !line.trim().is_empty()).unwrap_or("");
            let lines: Vec<&str> = stderr.lines().chain(stdout.lines()).collect();
            let last = lines.get(lines.len().saturating_sub(EVIDENCE_LINES)..).unwrap_or_default();
            let code = if status.signal().is_some() { Code::ProgramKilled } else { Code::ProgramFailed };
            Err(StepError::new(code, format!("{} failed ({status}): {}", self.path.display(), cause.trim()))
                .with_evidence(last.iter().copied()))
        })
    }

    /// Reads the start of the output of a program that changes nothing, and terminates it if it prints more.
    pub async fn first_bytes(&self, bytes: u64) -> Result<Vec<u8>> {
        let context = || format!("could not run \"{}\"", self.path.display());
        let mut child = self.spawn()?;
        let output = async {
            let stdout = read(child.stdout.as_mut(), bytes).await.with_context(context)?;
            if stdout.len() as u64 > bytes {
                return Ok(stdout);
            }
            self.succeeded(child).await.map(|()| stdout)
        };
        tokio::time::timeout(self.limit.unwrap_or(DEFAULT_TIMEOUT), output).await.with_context(context)?
    }

    /// Passes on each line of a program that changes nothing, however much it prints. The limit applies to each line.
    pub async fn each_line(&self, mut each: impl FnMut(&str)) -> Result<()> {
        let context = || format!("could not run \"{}\"", self.path.display());
        let (mut child, limit) = (self.spawn()?, self.limit.unwrap_or(DEFAULT_TIMEOUT));
        if let Some(output) = child.stdout.take() {
            let mut lines = tokio::io::AsyncBufReadExt::split(tokio::io::BufReader::new(output), b'\n');
            while let Some(line) = tokio::time::timeout(limit, lines.next_segment())
                .await
                .with_context(context)?
                .with_context(context)?
            {
                each(&String::from_utf8_lossy(&line));
            }
        }
        self.succeeded(child).await
    }

    fn spawn(&self) -> Result<tokio::process::Child> {
        self.check()?;
        let mut command = tokio::process::Command::from(self.command());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command.spawn().with_context(|| format!("could not run \"{}\"", self.path.display()))
    }

    async fn succeeded(&self, child: tokio::process::Child) -> Result<()> {
        let path = self.path.display();
        let ended = child.wait_with_output().await.with_context(|| format!("could not run \"{path}\""))?;
        let message = format!("{path} failed: {}", String::from_utf8_lossy(&ended.stderr).trim());
        ended.status.success().then_some(()).ok_or_else(|| StepError::new(Code::ProgramFailed, message))
    }

    async fn perform(self, input: Stdio) -> Result<(ExitStatus, Vec<u8>, Vec<u8>)> {
        let path = self.path.display();
        let context = || format!("could not start \"{path}\"");
        let mut command = tokio::process::Command::from(self.command());
        command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(context)?;
        let (process, stdout, stderr) = (child.id(), child.stdout.take(), child.stderr.take());
        let limit = self.limit.unwrap_or(DEFAULT_TIMEOUT);
        let ended = async {
            let (stdout, stderr) =
                tokio::try_join!(read(stdout, MAX_OUTPUT_BYTES), read(stderr, MAX_OUTPUT_BYTES))?;
            if stdout.len().max(stderr.len()) as u64 > MAX_OUTPUT_BYTES {
                return Ok(None);
            }
            child.wait().await.map(|status| Some((status, stdout, stderr)))
        };
        // Dropping the future kills the program. A program that hangs in a file system receives the signal
        // later, and the agent does not wait for it.
        match tokio::time::timeout(limit, ended).await {
            Ok(ended) => ended.with_context(context)?.ok_or_else(|| {
                StepError::unspecified(format!(
                    "{path} was terminated because it printed more than {} MB",
                    MAX_OUTPUT_BYTES >> 20
                ))
            }),
            Err(_) => {
                let paths = self.args.iter().map(String::as_str).chain(self.path.to_str());
                let why = process.and_then(|process| mounts::waits_for(process, paths));
                let why = why.map(|why| format!(": {why}")).unwrap_or_default();
                Err(StepError::unspecified(format!(
                    "{path} was terminated because it did not finish within {} s{why}",
                    limit.as_secs()
                )))
            }
        }
    }
}

/// Reads an output to its end, or one byte more than is allowed.
pub async fn read(output: Option<impl AsyncRead + Unpin>, most: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(output) = output {
        output.take(most + 1).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

/// Whether any user may replace the files in this directory.
fn is_world_writable(path: &Path) -> bool {
    const STICKY: u32 = 0o1000;
    // Follows links, since a link's own permissions mean nothing. The caller checks the target's parents,
    // too.
    std::fs::metadata(path)
        .is_ok_and(|metadata| metadata.mode() & 0o002 != 0 && metadata.mode() & STICKY == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Program {
        Program::new("/bin/sh").args(["-c", script])
    }

    #[tokio::test]
    async fn program_is_terminated_after_its_time_limit() {
        let error = shell("sleep 60").within(Duration::from_millis(50)).run().await.unwrap_err();
        assert!(error.message.starts_with("/bin/sh ") && error.message.contains("within 0 s"), "{error}");
        let printed = shell("echo out; echo err >&2").run().await.unwrap();
        assert_eq!((printed.stdout.as_str(), printed.stderr.as_str()), ("out\n", "err\n"));
        let error = shell("seq 1 1000; exit 3").run().await.unwrap_err();
        assert!(error.is(Code::ProgramFailed), "{error}");
        assert_eq!((error.evidence.len(), error.evidence[199].as_str()), (EVIDENCE_LINES, "1000"));
        assert!(shell("kill -KILL $$").run().await.unwrap_err().is(Code::ProgramKilled));
    }

    #[tokio::test]
    async fn program_in_world_writable_directory_is_not_started() {
        use std::os::unix::fs::PermissionsExt as _;
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("bin");
        std::fs::create_dir(&directory).unwrap();
        let program = |ordered| Program { ordered, ..Program::new(directory.join("true")) };
        std::fs::copy("/bin/true", directory.join("true")).unwrap();
        program(true).run().await.unwrap();
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o777)).unwrap();
        let error = program(true).run().await.unwrap_err();
        assert!(error.message.contains(&format!("\"{}\" is writable", directory.display())), "{error}");
        program(false).run().await.unwrap();
    }
}
