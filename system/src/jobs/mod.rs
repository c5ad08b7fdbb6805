//! Long programs (pg_basebackup, pg_upgrade, rsync, vacuumdb) that outlive the agent, and that never run
//! twice at once.
//!
//! Each job runs under a small supervisor process (`pgleap-agent exec-job DIR`). The supervisor holds a lock,
//! writes the program's output to files, and finally the exit status. After an agent was killed, the next one
//! finds the job by its directory. It joins the job if the lock is held, and otherwise reads the status.
//! `record.rs` describes the files in that directory, and why no job can start twice.
//!
//! A service manager must kill only the agent's own process (systemd: `KillMode=process`); otherwise the jobs
//! die, too. PostgreSQL itself does not run as a job: see [`crate::program::launch`].

mod lines;
mod output;
mod record;
mod stop;
mod supervisor;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::future::BoxFuture;
use pgleap_common::failpoint;
use tokio::process::Child;
use tokio::time::{Instant, sleep};

use self::output::{Output, worth_logging};
use self::record::{Exit, Record};
use crate::deletions::{self, Evidence};
use crate::error::{Code, Result, StepError, WithContext};
use crate::program::Program;
use crate::report::Reporter;

pub use supervisor::{become_program, supervise};

/// Lines of a failed program to keep as evidence.
const EVIDENCE_LINES: usize = 40;
/// Time between two checks of output and status. An agent gets no notification about a job that an earlier
/// agent has started.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time between two checks whether a job has lost its supervisor.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long processes of an earlier run may take to exit after its status was written.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The jobs of one step.
#[derive(Debug, Clone)]
pub struct Jobs {
    /// `<state_dir>/jobs/<operation>/<step>`
    directory: PathBuf,
    report: Reporter,
    supervisor: PathBuf,
}

/// What is known of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobStatus {
    /// The job was never started, or its record was removed.
    None,
    /// The job's supervisor holds the lock.
    Running,
    /// The job exited with this code.
    Exited(i32),
    /// This signal terminated the job.
    Killed(i32),
    /// The job neither runs nor has left a status, because the host or the supervisor died. Only the actual
    /// state shows how far the job came.
    Lost,
}

/// Removes the records of a finished operation. Keeps those of a step whose job is still running, and logs that.
pub fn forget(state_dir: &Path, operation: &str) {
    let directory = state_dir.join("jobs").join(operation);
    for step in fs::read_dir(&directory).into_iter().flatten().flatten() {
        if let Err(error) = Jobs::new(step.path(), Reporter::default()).remove_all() {
            tracing::warn!(operation, %error, "could not remove the records of a job");
        }
    }
    // Fails while the directory contains something.
    let _ = fs::remove_dir(directory);
}

impl Jobs {
    /// Jobs below this directory, which need not exist. This executable is their supervisor.
    pub fn new(directory: PathBuf, report: Reporter) -> Jobs {
        // /proc leads to the running version, even if an upgrade of pgleap has replaced the file.
        Jobs { directory, report, supervisor: "/proc/self/exe".into() }
    }

    /// Sets another `pgleap-agent` as supervisor. Tests need it, because their own executable cannot
    /// supervise.
    #[must_use]
    pub fn with_supervisor(mut self, executable: impl Into<PathBuf>) -> Jobs {
        self.supervisor = executable.into();
        self
    }

    /// This program's own file, for programs that have to start it themselves (rsync and its remote shell).
    pub fn executable(&self) -> Result<PathBuf> {
        if self.supervisor != Path::new("/proc/self/exe") {
            return Ok(self.supervisor.clone());
        }
        let path = std::env::current_exe().with_context(|| "could not locate the agent's executable")?;
        // An upgrade of pgleap has replaced the file of the running program (proc(5), /proc/pid/exe).
        let replaced = path.to_str().and_then(|text| text.strip_suffix(" (deleted)"));
        Ok(replaced.map(PathBuf::from).unwrap_or(path))
    }

    fn record(&self, name: &str) -> Result<Record> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.');
        if name.is_empty() || name.starts_with('.') || !name.bytes().all(plain) {
            return Err(StepError::unspecified(format!("invalid job name \"{name}\"")));
        }
        Ok(Record::new(self.directory.join(name)))
    }

    /// What is known of the job of that name.
    pub fn status(&self, name: &str) -> Result<JobStatus> {
        let record = self.record(name)?;
        status(&record).with_context(|| stop::unreadable(&record))
    }

    /// Runs the program under this name to its end, or joins it if it runs already. Logs each line that the
    /// program prints, with the program's name as source. Replaces an earlier record of the name.
    ///
    /// Dropping the future does not terminate the job: a later call joins it, and [`Jobs::stop`] terminates it.
    /// If the program fails, its last lines are the error's evidence.
    pub async fn run(&self, name: &str, program: &Program) -> Result<()> {
        self.run_observed(name, program, &mut |_| {}).await
    }

    /// As [`Jobs::run`], and passes each line to `observe` (for progress). If a program rewrites its progress
    /// in place (lines that end with a carriage return), `observe` gets every line, but only the newest is
    /// logged.
    pub fn run_observed<'a>(
        &'a self,
        name: &'a str,
        program: &'a Program,
        observe: &'a mut (dyn for<'l> FnMut(&'l str) + Send),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let record = self.record(name)?;
            let child = self.start_or_join(name, &record, program).await?;
            let step = self.directory.file_name().unwrap_or_default().to_string_lossy();
            failpoint::reach_of(failpoint::JOB_STARTED, &step)
                .await
                .with_context(|| "could not monitor a job")?;
            // Details, hints and the output of other workers follow the line with the cause.
            let mut first_error = None;
            let mut observe = |line: &str| {
                if first_error.is_none()
                    && [": error: ", "ERROR: ", "FATAL: ", "PANIC: "].iter().any(|mark| line.contains(mark))
                {
                    first_error = Some(line.to_owned());
                }
                observe(line);
            };
            let (ended, last) = self.follow(name, &record, program, child, &mut observe).await?;
            let (code, status) = match ended {
                Exit::Code(0) => return Ok(()),
                Exit::Code(code) => (Code::ProgramFailed, format!("exit code {code}")),
                Exit::Signal(signal) => (Code::ProgramKilled, format!("signal {signal}")),
            };
            let cause =
                first_error.or_else(|| last.back().cloned()).unwrap_or_else(|| "no output".to_owned());
            Err(StepError::new(
                code,
                format!("{} failed ({status}): {}", program.path.display(), cause.trim()),
            )
            .with_evidence(last))
        })
    }

    /// Terminates the job if it is running, and waits until it has exited. Sends SIGTERM to its process group,
    /// and SIGKILL after ten seconds.
    pub async fn stop(&self, name: &str) -> Result<()> {
        stop::stop(&self.record(name)?).await
    }

    /// Names of all jobs of this step that have a record.
    pub fn names(&self) -> Result<Vec<String>> {
        let context = || format!("could not list the jobs in \"{}\"", self.directory.display());
        let entries = match fs::read_dir(&self.directory) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(e).with_context(context),
        };
        let names = entries.map(|entry| entry.map(|e| e.file_name().to_string_lossy().into_owned()));
        names.collect::<io::Result<_>>().with_context(context)
    }

    /// Terminates every job of the step, whatever its name.
    pub async fn stop_all(&self) -> Result<()> {
        for name in self.names()? {
            self.stop(&name).await?;
        }
        Ok(())
    }

    /// Removes the records of all jobs of the step. Refuses while one of them runs.
    pub fn remove_all(&self) -> Result<()> {
        for name in self.names()? {
            if self.status(&name)? == JobStatus::Running {
                return Err(StepError::unspecified(format!(
                    "job {name} in \"{}\" is still running",
                    self.directory.display()
                )));
            }
        }
        deletions::remove(&self.directory, Evidence::Scratch)
            .with_context(|| format!("could not remove directory \"{}\"", self.directory.display()))
    }

    /// Returns the supervisor if this call has started it; `None` if the job runs already.
    async fn start_or_join(&self, name: &str, record: &Record, program: &Program) -> Result<Option<Child>> {
        let context = || format!("could not prepare job \"{}\"", record.directory().display());
        let started = Instant::now();
        loop {
            record.create().with_context(context)?;
            if let Some(lock) = record.try_lock().with_context(context)? {
                return self.start(name, record, program, lock).map(Some);
            }
            // The job has finished, but its lock is held: either the supervisor is about to exit, or a process
            // that the job has started is still running.
            if record.ended().with_context(context)?.is_none() {
                self.join(name, record, program);
                return Ok(None);
            }
            if started.elapsed() > LEFTOVER_TIMEOUT {
                let (path, lock) = (program.path.display(), record.lock_path());
                let message = format!("processes of an earlier run of {path} are still running");
                return Err(StepError::new(Code::ProcessesNotTerminated, message)
                    .with_detail(format!("They hold the lock \"{}\".", lock.display()))
                    .with_hint(format!(
                        "Find them with \"fuser {}\", terminate them, then retry.",
                        lock.display()
                    )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn join(&self, name: &str, record: &Record, program: &Program) {
        let requested = (program.path.clone(), program.args.clone(), program.env.clone());
        self.report
            .log("pgleap", format!("joined {}, which is already running as job {name}", program.name()));
        if record.program().is_ok_and(|running| (running.path, running.args, running.env) != requested) {
            self.report
                .log("pgleap", format!("job {name} was started with other arguments than those requested"));
        }
    }

    /// Starts the job. This function is synchronous, so a cancelled caller has either not started the job or
    /// started it completely.
    fn start(&self, name: &str, record: &Record, program: &Program, lock: File) -> Result<Child> {
        program.check()?;
        runnable(&program.path)?;
        let context = || format!("could not start job {name} ({})", program.path.display());
        record.prepare(program).with_context(context)?;
        let log = record.supervisor_log().with_context(context)?;
        let mut command = std::process::Command::new(&self.supervisor);
        command.arg0("pgleap-agent").arg("exec-job").arg(record.directory());
        // The supervisor gets the lock as its standard input. The agent's own copy closes when `command` and
        // `lock` are dropped.
        command.stdin(Stdio::from(lock)).stdout(Stdio::null()).stderr(Stdio::from(log));
        // tokio reaps the child even if no task waits for it any more, and does not kill it on drop.
        tokio::process::Command::from(command).spawn().with_context(context)
    }

    /// Reports the program's output until the program has exited. Returns its status and its last lines.
    async fn follow(
        &self,
        name: &str,
        record: &Record,
        program: &Program,
        mut child: Option<Child>,
        observe: &mut (dyn for<'l> FnMut(&'l str) + Send),
    ) -> Result<(Exit, VecDeque<String>)> {
        let context = || format!("could not monitor job \"{}\"", record.directory().display());
        let source = program.name();
        let mut output = Output::default();
        let mut last = VecDeque::new();
        let mut next_orphan_check = Instant::now() + ORPHAN_CHECK_INTERVAL;
        loop {
            // Reads the status before the output, so that it reads everything that the program printed before
            // its end.
            let status = status(record).with_context(context)?;
            let mut lines = output.read(&record.output_path()).with_context(context)?;
            let all_read = lines.is_none();
            if all_read && status != JobStatus::Running {
                lines = output.lines.finish().map(|line| vec![line]);
            }
            for (text, logged) in worth_logging(lines.unwrap_or_default()) {
                observe(&text);
                if logged {
                    self.report.log(&source, text.as_str());
                    if last.len() == EVIDENCE_LINES {
                        last.pop_front();
                    }
                    last.push_back(text);
                }
            }
            match status {
                JobStatus::Exited(code) if all_read => return Ok((Exit::Code(code), last)),
                JobStatus::Killed(signal) if all_read => return Ok((Exit::Signal(signal), last)),
                JobStatus::Lost | JobStatus::None if all_read => {
                    let why = fs::read_to_string(record.supervisor_log_path()).unwrap_or_default();
                    return Err(lost(name, record, program, &status)
                        .with_evidence(why.lines())
                        .with_evidence(last));
                }
                _ if !all_read => tokio::task::yield_now().await,
                _ if Instant::now() >= next_orphan_check => {
                    next_orphan_check = Instant::now() + ORPHAN_CHECK_INTERVAL;
                    if stop::is_orphaned(record).await? {
                        // Without a supervisor the job's status will not be recorded, and the remaining
                        // processes would continue unnoticed.
                        let message = format!(
                            "the supervisor of job {name} was killed; terminating its remaining processes"
                        );
                        self.report.log("pgleap", message);
                        stop::stop(record).await?;
                    }
                }
                _ => match &mut child {
                    Some(supervisor) => {
                        let ended = tokio::time::timeout(POLL_INTERVAL, supervisor.wait()).await.is_ok();
                        child = child.filter(|_| !ended);
                    }
                    None => sleep(POLL_INTERVAL).await,
                },
            }
        }
    }
}

impl From<Exit> for JobStatus {
    fn from(ended: Exit) -> JobStatus {
        match ended {
            Exit::Code(code) => JobStatus::Exited(code),
            Exit::Signal(signal) => JobStatus::Killed(signal),
        }
    }
}

fn lost(name: &str, record: &Record, program: &Program, status: &JobStatus) -> StepError {
    let path = program.path.display();
    let error = if *status == JobStatus::None {
        StepError::new(
            Code::StepInterrupted,
            format!("{path} (job {name}) could not be started by its supervisor"),
        )
    } else {
        StepError::new(Code::StepInterrupted, format!("{path} (job {name}) exited without a status"))
            .with_detail("Its supervisor was killed, or the host was restarted.")
    };
    error
        .with_detail(format!("Its record is in \"{}\".", record.directory().display()))
        .with_hint("Retry the step, which first checks what the job has done.")
}

fn status(record: &Record) -> io::Result<JobStatus> {
    if let Some(ended) = record.ended()? {
        return Ok(ended.into());
    }
    if record.is_locked()? {
        return Ok(JobStatus::Running);
    }
    // The job may have ended between the two checks.
    Ok(match record.ended()? {
        Some(ended) => ended.into(),
        None if record.claimed() => JobStatus::Lost,
        None => JobStatus::None,
    })
}

/// Rejects a program that cannot be run, before anything is written.
fn runnable(path: &Path) -> Result<()> {
    let cause = match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() && metadata.permissions().mode() & 0o111 != 0 => return Ok(()),
        Ok(_) => "not an executable file".to_owned(),
        Err(error) => error.to_string(),
    };
    // An operation keeps the cluster's definition with which it started, so a wrong bin_dir needs a new one.
    Err(StepError::new(Code::ProgramMissing, format!("cannot run \"{}\": {cause}", path.display())).with_hint(
        "Install it, then retry. If bin_dir is wrong, cancel the operation, correct and apply the fleet file, and \
         start again.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_inside_the_directory() {
        let jobs = Jobs::new("/nonexistent".into(), Reporter::default());
        for name in ["", "..", ".", "a/b", ".hidden", "ü"] {
            assert!(jobs.status(name).is_err(), "{name:?}");
        }
        assert_eq!(jobs.status("pg_upgrade").unwrap(), JobStatus::None);
    }
}
