//! `pgleap-agent exec-job DIR`: the small process that outlives the agent and runs one program to its end.
//!
//! It is single-threaded and uses no runtime, because the kernel sends a "parent died" signal when the
//! *thread* that started a child ends. It never decides whether to run. The agent has decided that by writing
//! `program.json` under the lock.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitCode, ExitStatus, Stdio};

use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::record::{Exit, Record, take_lock};

/// Exit code of a program that could not be started, as with shells.
const NOT_STARTED: i32 = 127;

/// Runs the job that is prepared in this directory: takes over the lock, claims the run, runs the program,
/// and writes its status.
///
/// Reports any obstacle on standard error, which the agent keeps in `supervisor.log`.
pub fn supervise(directory: PathBuf) -> ExitCode {
    match try_supervise(&Record::new(directory.clone())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "pgleap-agent exec-job {}: {error}", directory.display());
            ExitCode::FAILURE
        }
    }
}

fn try_supervise(record: &Record) -> io::Result<()> {
    // Starts a new session, so that signals to the agent's terminal or process group do not reach the job.
    // This fails only for a process that leads its group already, which is just as good.
    let _ = nix::unistd::setsid();
    let held = lock_from_stdin(record)?;
    // A stop must not signal this process, because it has to write the status. So the lock file names it.
    (&held).write_all(std::process::id().to_string().as_bytes())?;
    let output = record.claim().map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists => io::Error::other("this job has already been run"),
        _ => e,
    })?;
    let ended = run_program(record, &output, &held)?;
    record.end(ended)
}

/// The lock, which the agent passes as standard input. Takes it here if this program was started manually.
fn lock_from_stdin(record: &Record) -> io::Result<File> {
    let taken = || io::Error::other("another supervisor holds the lock of this job");
    let stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let handed_over = record.is_lock_file(&stdin)?;
    let file = if handed_over { stdin } else { record.try_lock()?.ok_or_else(taken)? };
    if !take_lock(&file)? {
        return Err(taken());
    }
    file.set_len(0)?;
    Ok(file)
}

fn run_program(record: &Record, output: &File, held: &File) -> io::Result<Exit> {
    // dup clears "close on exec". So the program and its children keep the lock as long as any of them lives.
    let _inherited = nix::unistd::dup(held.as_fd())?;
    let status = Command::new("/proc/self/exe")
        .arg0("pgleap-agent")
        .args(["exec-job", "--parent", &std::process::id().to_string()])
        .arg(record.directory())
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?)
        // Starts a separate group, so that a stop reaches the program and its children, but not this process.
        .process_group(0)
        .spawn()
        .and_then(|mut child| child.wait());
    Ok(match status {
        Ok(status) => ended(status),
        Err(error) => {
            writeln!(&*output, "pgleap-agent: could not start the program: {error}")?;
            Exit::Code(NOT_STARTED)
        }
    })
}

/// The second half, in the child: asks the kernel to kill it with the supervisor, and then becomes the
/// program.
///
/// Returns only if the program cannot be started.
pub fn become_program(directory: PathBuf, parent: i32) -> ExitCode {
    let become_it = || -> io::Result<io::Error> {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        // The supervisor may have died before the kernel knew about this request.
        if nix::unistd::getppid() != Pid::from_raw(parent) {
            return Ok(io::Error::other("its supervisor has exited"));
        }
        let program = Record::new(directory).program()?;
        let error = program.command().exec();
        Ok(io::Error::new(error.kind(), format!("{}: {error}", program.path.display())))
    };
    let error = become_it().unwrap_or_else(|e| e);
    let _ = writeln!(io::stderr(), "pgleap-agent: could not start the program: {error}");
    ExitCode::from(NOT_STARTED as u8)
}

fn ended(status: ExitStatus) -> Exit {
    let signal = status.signal().map(Exit::Signal);
    status.code().map(Exit::Code).or(signal).unwrap_or(Exit::Code(-1))
}
