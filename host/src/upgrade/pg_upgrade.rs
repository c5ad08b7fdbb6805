//! Builds the `pg_upgrade` command line, and runs it as a job. The job never runs twice, and is not waited
//! for after it was killed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::event_triggers::quiet_login;
use pgleap_postgres::PROGRAM_OPTIONS;
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::deletions::{self, Evidence};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::jobs::JobStatus;
use pgleap_system::program::Program;
use pgleap_system::wait::Wait;

use super::evidence;
use crate::pg::ctl::{self, ServerState, StopMode};

/// Keeps the old server from doing certain things while `pg_upgrade` runs it: archiving under names of a dead
/// timeline, waiting for synchronous standbys, and applying or scheduling anything. Has no quotes, since the
/// text passes through two shells (`start_postmaster` in pg_upgrade/server.c, then pg_ctl).
const OLD_SERVER_OPTIONS: &str = "-c archive_mode=off -c synchronous_standby_names= -c max_logical_replication_workers=0 \
                     -c cron.launch_active_jobs=off";
/// The copied configuration would send the restored schema to the log of the production server on this host.
const OWN_LOG: &str = "-c logging_collector=off -c log_destination=stderr";
/// The part of the old server's options that PostgreSQL 9.6 lacks.
const NO_WORKERS: &str = " -c max_logical_replication_workers=0";

/// Maximum length of the quoted text of a failed check. The evidence has the rest.
const MAX_CHECK_FAILURE_CHARS: usize = 400;

/// How `pg_upgrade` runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// `--check` against the running old server.
    CheckLive,
    /// The real upgrade.
    Link,
}

/// The program with its arguments.
pub fn command(
    seed: &Node,
    node: &Node,
    jobs: u32,
    mode: Mode,
    sockets: &Path,
    work_dir: &Path,
) -> Result<Program> {
    let mut program = crate::pg::program(node, "pg_upgrade")
        .args(["--old-bindir", &seed.bin_dir, "--new-bindir", &node.bin_dir])
        .args(["--old-datadir", &seed.data_dir, "--new-datadir", &node.data_dir])
        .args(["--username", &node.superuser, "--jobs", &jobs.max(1).to_string(), "--link"])
        .args(["--socketdir".to_owned(), sockets.to_string_lossy().into_owned()]);
    for (key, value) in &seed.environment {
        program.env.entry(key.clone()).or_insert_with(|| value.clone());
    }
    // A login trigger would write rows that the old cluster lacks.
    let options = format!(" {PROGRAM_OPTIONS} {}", quiet_login(seed.major));
    program.env.entry("PGOPTIONS".into()).or_default().push_str(&options);
    if mode == Mode::CheckLive {
        program = program.args(["--check", "--old-port", &seed.port.to_string()]);
    }
    let mut old_options = format!("{OLD_SERVER_OPTIONS} {OWN_LOG}{}", config_file(seed)?);
    if PgVersion(seed.major).needs_pglogical() {
        old_options = old_options.replace(NO_WORKERS, "");
    }
    program = program.args(["--old-options", &old_options]);
    let new_options =
        format!("{OWN_LOG} -c archive_mode=off -c synchronous_standby_names={}", config_file(node)?);
    program = program.args(["--new-options", &new_options]);
    program.dir = Some(work_dir.to_owned());
    Ok(program)
}

fn config_file(node: &Node) -> Result<String> {
    let path = &node.config_file;
    if path.is_empty() {
        return Ok(String::new());
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@,".contains(c);
    if !path.chars().all(plain) {
        return Err(StepError::new(
            Code::UpgradeCheckFailed,
            format!("cannot pass config_file \"{path}\" of node {} to pg_upgrade", node.name),
        )
        .with_detail("The path contains shell metacharacters.")
        .with_hint("Rename the file."));
    }
    Ok(format!(" -c config_file={path}"))
}

/// The step's own empty working directory, in which `pg_upgrade` leaves its scripts.
pub fn work_dir(cx: &Context) -> Result<PathBuf> {
    let directory = cx.config.state_dir.join("work").join(&cx.operation).join(&cx.step);
    pgleap_system::durable::private_directory(&directory)
        .with_context(|| format!("could not access \"{}\"", directory.display()))?;
    Ok(directory)
}

/// Removes the working directory, and the operation's directory if it is empty.
pub fn remove_work_dir(cx: &Context) {
    let operation = cx.config.state_dir.join("work").join(&cx.operation);
    let _ = deletions::remove(&operation.join(&cx.step), Evidence::Scratch);
    let _ = std::fs::remove_dir(operation);
}

/// Runs `pg_upgrade`, or joins a running one. If `pg_upgrade` was killed, a server that it left behind holds
/// the job's lock forever, and the job seems to run. So the job counts as lost as soon as no `pg_upgrade`
/// works on the directory any more.
pub async fn run(cx: &Context, name: &str, program: &Program, seed: &Node, node: &Node) -> Result<()> {
    let mut lines = 0_u64;
    let mut observe = |line: &str| {
        lines += 1;
        let text = line.trim().trim_end_matches("ok").trim_end();
        if !text.is_empty() && !text.starts_with('-') {
            cx.report.progress(lines, 0, "lines", text);
        }
    };
    let outcome = tokio::select! {
        outcome = cx.jobs.run_observed(name, program, &mut observe) => outcome,
        () = vanished(cx, name, node) => Err(StepError::new(Code::StepInterrupted, "pg_upgrade was killed and left a server running")),
    };
    outcome.map_err(|error| explain(&error, program, seed, node))
}

fn explain(error: &StepError, program: &Program, seed: &Node, node: &Node) -> StepError {
    let work_dir = program.dir.clone().unwrap_or_default();
    let details = evidence::collect(Path::new(&node.data_dir), &work_dir);
    let all = || error.evidence.iter().chain(&details);
    let first = |marks: &[&str]| {
        all().find(|line| marks.iter().any(|m| line.contains(m))).map(|l| l.trim().to_owned())
    };
    let explained = if let Some(line) = first(&["No space left on device", "Disk quota exceeded"]) {
        StepError::new(
            Code::UpgradeDiskFull,
            format!("pg_upgrade ran out of disk space on host {}: {line}", node.host),
        )
        .with_hint(format!("Free disk space on the file system of \"{}\", then retry.", node.data_dir))
    } else {
        let cause = check_failure(&error.evidence)
            .or_else(|| first(&["PANIC:", "FATAL:", "ERROR:", ": error: ", "could not load library"]))
            .unwrap_or_else(|| error.to_string());
        let is_check = program.args.iter().any(|arg| arg == "--check");
        let code = if is_check { Code::UpgradeCheckFailed } else { Code::UpgradeFailed };
        StepError::new(
            code,
            format!(
                "pg_upgrade from \"{}\" to \"{}\" on host {} failed: {cause}",
                seed.data_dir, node.data_dir, node.host
            ),
        )
        .with_hint(if cause.contains("query to get data of sequence") {
            "Cancel the operation and start it again. The conversion then repairs the sequence.".to_owned()
        } else {
            format!("See its reports below and in \"{}/pg_upgrade_output.d\".", node.data_dir)
        })
    };
    explained.with_evidence(details).with_evidence(error.evidence.iter().cloned())
}

/// The text of a failed check of `pg_upgrade`, on one line. It follows a line that ends in "fatal" or
/// contains "failed check" (data types, from 17 on; pg_upgrade/check.c).
fn check_failure(printed: &[String]) -> Option<String> {
    let is_failure = |line: &String| line.trim_end().ends_with("fatal") || line.contains("failed check:");
    let at = printed.iter().position(is_failure)?;
    let text = printed.iter().skip(at + 1).map(|line| line.trim());
    let text = text.take_while(|line| !line.starts_with("Failure, exiting")).filter(|line| !line.is_empty());
    let text = text.collect::<Vec<_>>().join(" ");
    let short = text.chars().take(MAX_CHECK_FAILURE_CHARS).collect::<String>();
    (!short.is_empty()).then_some(short)
}

/// Returns if the job seems to run, but three checks in a row find no `pg_upgrade` process.
async fn vanished(cx: &Context, name: &str, node: &Node) {
    let mut missed = 0;
    while missed < 3 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let running = cx.jobs.status(name).is_ok_and(|status| status == JobStatus::Running);
        missed = if running && working_on(&node.data_dir).is_empty() { missed + 1 } else { 0 };
    }
}

/// The `pg_upgrade` processes that have this new data directory among their arguments. With `--jobs` there
/// are several.
fn working_on(data_dir: &str) -> Vec<Pid> {
    let is_one = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        let mut words = line.split(|b| *b == 0);
        let program = words.next()?;
        let found = program.ends_with(b"pg_upgrade") && words.any(|word| word == data_dir.as_bytes());
        found.then(|| Pid::from_raw(pid))
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(is_one).collect()
}

/// Stops servers that a killed `pg_upgrade` has left in either directory. Stops the old one cleanly.
pub async fn stop_leftover_servers(cx: &Context, seed: &Node, node: &Node) -> Result<()> {
    for (node, mode) in [(seed, StopMode::Fast), (node, StopMode::Immediate)] {
        let server = ctl::manager(node);
        if let ServerState::Running { pid } = server.state().await? {
            cx.report.log(
                "pgleap",
                format!("stopping a server left running in \"{}\" (process {pid})", node.data_dir),
            );
            server.stop(mode).await?;
        }
    }
    Ok(())
}

/// Waits for a short time until a killed postmaster is not even a zombie any more. PostgreSQL takes a zombie
/// for a running server (`CreateLockFile`, miscinit.c) and refuses to start.
pub async fn wait_until_reaped(data_dir: &Path) {
    let wait = Wait::of(Duration::from_secs(10));
    let is_zombie = || {
        let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", text.lines().next()?.trim())).ok()?;
        // The state follows the name, which is in parentheses and may contain anything (proc_pid_stat(5)).
        Some(stat.rsplit_once(')')?.1.trim_start().starts_with('Z'))
    };
    while is_zombie() == Some(true) && wait.again().await {}
}

/// A name for a run's job that no earlier run had.
pub fn new_run() -> String {
    format!("pg_upgrade-{:08x}", rand::random::<u32>())
}

/// Terminates the `pg_upgrade` of a new data directory, but not the servers that it has started. These are
/// stopped cleanly afterwards; terminating the whole job would kill them.
pub async fn terminate(data_dir: &str) -> Result<()> {
    let wait = Wait::of(Duration::from_secs(30));
    let mut signal = Signal::SIGTERM;
    loop {
        let processes = working_on(data_dir);
        if processes.is_empty() {
            return Ok(());
        }
        for process in processes {
            // The process may have exited meanwhile.
            let _ = nix::sys::signal::kill(process, signal);
        }
        if wait.elapsed() > Duration::from_secs(5) {
            signal = Signal::SIGKILL;
        }
        if !wait.again().await {
            return Err(StepError::new(
                Code::ProcessesNotTerminated,
                format!("could not terminate pg_upgrade for \"{data_dir}\", even with SIGKILL"),
            )
            .with_detail("The process is probably blocked on an unresponsive disk.")
            .with_hint("Check its state with ps, then retry."));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, config_file: &str) -> Node {
        Node {
            name: name.into(),
            port: 6001,
            data_dir: format!("/d/{name}"),
            bin_dir: format!("/b/{name}"),
            superuser: "postgres".into(),
            config_file: config_file.into(),
            ..Default::default()
        }
    }

    fn args(mode: Mode) -> Vec<String> {
        let sockets = Path::new("/s");
        command(&node("15", ""), &node("18", ""), 0, mode, sockets, Path::new("/w")).unwrap().args
    }

    #[test]
    fn links_in_both_modes_and_checks_only_when_asked() {
        let pairs = |args: &[String], key: &str| {
            args.iter().position(|a| a == key).and_then(|i| args.get(i + 1).cloned()).unwrap_or_default()
        };
        let (check, link) = (args(Mode::CheckLive), args(Mode::Link));
        for args in [&check, &link] {
            assert!(args.contains(&"--link".to_owned()));
            assert_eq!(pairs(args, "--old-datadir"), "/d/15");
            assert_eq!(pairs(args, "--new-bindir"), "/b/18");
            assert_eq!(pairs(args, "--jobs"), "1");
            assert!(pairs(args, "--old-options").contains("archive_mode=off"));
        }
        assert!(check.contains(&"--check".to_owned()) && pairs(&check, "--old-port") == "6001");
        assert!(!link.contains(&"--check".to_owned()));
    }

    #[test]
    fn a_config_file_that_a_shell_would_read_is_refused() {
        assert_eq!(
            config_file(&node("a", "/etc/pg/15/main.conf")).unwrap(),
            " -c config_file=/etc/pg/15/main.conf"
        );
        for path in ["/etc/my dir/x", "/etc/$x", "/etc/`x`", "/etc/\"x", "/etc/x;y"] {
            assert!(config_file(&node("a", path)).is_err(), "{path}");
        }
    }

    #[test]
    fn failures_get_the_code_of_their_cause() {
        let error = StepError::new(Code::ProgramFailed, "pg_upgrade failed (exit code 1): *failure*")
            .with_evidence([
                "Linking user relation files",
                "error while creating link for relation \"public.t\": No space left on device",
            ]);
        let program = Program::new("/b/pg_upgrade");
        let full = explain(&error, &program, &node("15", ""), &node("18", ""));
        assert!(full.is(Code::UpgradeDiskFull) && full.hint.contains("/d/18"), "{full}");
        let killed = StepError::unspecified("signal 9");
        let other = explain(&killed, &program, &node("15", ""), &node("18", ""));
        assert!(other.is(Code::UpgradeFailed), "{other}");
        assert!(["/d/15", "/d/18", "signal 9"].iter().all(|fact| other.message.contains(fact)), "{other}");
        let check = explain(&killed, &program.arg("--check"), &node("15", ""), &node("18", ""));
        assert!(check.is(Code::UpgradeCheckFailed), "{check}");
    }

    #[test]
    fn failure_quotes_the_job_that_failed_first() {
        let dir = tempfile::tempdir().unwrap();
        let cause = "pg_dump: error: query to get data of sequence \"s\" returned 0 rows (expected 1)";
        let terminated =
            "pg_dump: error: query failed: FATAL:  terminating connection due to administrator command";
        for (run, job, second, line) in [
            (1, "dump_1", 0, "pg_dump: error: query failed: ERROR:  of an earlier run"),
            (2, "dump_16384", 1, terminated),
            (2, "dump_5", 1, cause),
            (2, "dump_16385", 2, "pg_dump: error: connection to server failed: No such file or directory"),
            (2, "server", 3, "FATAL:  connection to client lost"),
        ] {
            let log = dir.path().join(format!("pg_upgrade_output.d/{run}/log/pg_upgrade_{job}.log"));
            std::fs::create_dir_all(log.parent().unwrap()).unwrap();
            std::fs::write(&log, line).unwrap();
            let written = std::time::UNIX_EPOCH + Duration::from_secs(second);
            std::fs::File::open(&log).unwrap().set_modified(written).unwrap();
        }
        let new = Node { data_dir: dir.path().display().to_string(), ..node("18", "") };
        let failed = StepError::unspecified("exit code 1");
        let error = explain(&failed, &Program::new("/b/pg_upgrade"), &node("15", ""), &new);
        assert!(error.message.ends_with(cause) && error.hint.starts_with("Cancel"), "{error}");
    }

    #[test]
    fn check_failure_is_quoted() {
        let printed = "Checking data type usage                                      fatal\n\n\
            Your installation contains the \"aclitem\" data type in user tables.\n\
            The internal format changed.\n    /d/18/x.txt\n\nFailure, exiting";
        let printed: Vec<String> = printed.lines().map(str::to_owned).collect();
        let text = check_failure(&printed).unwrap();
        assert!(text.starts_with("Your installation") && text.ends_with("/d/18/x.txt"), "{text}");
        let data_types = "Checking data type usage     failed check: Checking for incompatible \"aclitem\" data type\n\n\
            Data type checks failed: \nYour installation contains x\nFailure, exiting";
        let data_types: Vec<String> = data_types.lines().map(str::to_owned).collect();
        assert_eq!(
            check_failure(&data_types).unwrap(),
            "Data type checks failed: Your installation contains x"
        );
        assert_eq!(check_failure(&["Failure, exiting".to_owned()]), None);
    }

    #[test]
    fn finds_no_process_for_unknown_directory() {
        assert!(working_on("/nonexistent/pgleap/test").is_empty());
    }
}
