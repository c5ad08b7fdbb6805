//! Jobs with real processes: they outlive their starter, run once, and terminate completely when stopped.

#![allow(clippy::unwrap_used, reason = "helpers of tests may fail them")]

mod support;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_system::error::Code;
use pgleap_system::jobs::{JobStatus, Jobs};
use pgleap_system::program::Program;
use pgleap_system::report::Reporter;

use support::until;

const AGENT: &str = env!("CARGO_BIN_EXE_pgleap-agent");
/// Names the directory in which the helper process (this test binary, started again) starts a job.
const HELPER: &str = "PGLEAP_TEST_JOB_HELPER";

fn jobs(directory: &Path) -> Jobs {
    Jobs::new(directory.join("jobs"), Reporter::default()).with_supervisor(AGENT)
}

/// A shell script as a program: tests only; the product never runs one.
fn script(text: &str) -> Program {
    Program::new("/bin/sh").args(["-c", text])
}

/// A job that counts its runs, then waits until it is released by a file.
fn held_job(directory: &Path) -> Program {
    let directory = directory.display();
    script(&format!(
        "echo run >> {directory}/runs; echo $$ > {directory}/pid; echo begun; \
         until [ -e {directory}/release ]; do sleep 0.02; done; printf 'ended'"
    ))
}

fn runs(directory: &Path) -> usize {
    fs::read_to_string(directory.join("runs")).unwrap_or_default().lines().count()
}

fn pid_in(path: PathBuf) -> Option<Pid> {
    fs::read_to_string(path).ok()?.trim().parse().ok().map(Pid::from_raw)
}

fn alive(pid: Pid) -> bool {
    // A zombie is dead; its parent has just not reaped it yet.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.trim().is_empty() && !rest.trim().starts_with('Z'))
}

#[tokio::test]
async fn job_reports_output_and_exit_status() {
    let directory = tempfile::tempdir().unwrap();
    let report = Reporter::default();
    let jobs = Jobs::new(directory.path().join("jobs"), report.clone()).with_supervisor(AGENT);
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::None);

    let mut observed = Vec::new();
    let program = script(r#"printf '1%%\r2%%\rdone\n'; echo "lang $LC_ALL" >&2"#);
    jobs.run_observed("tool", &program, &mut |line| observed.push(line.to_owned())).await.unwrap();
    assert_eq!(observed, ["1%", "2%", "done", "lang C"]);
    assert!(report.last_lines(10).contains(&"sh: lang C".to_owned()), "{:?}", report.last_lines(10));
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Exited(0));

    let error = jobs.run("tool", &script("echo first; echo broken; exit 7")).await.unwrap_err();
    assert!(error.is(Code::ProgramFailed), "{error}");
    assert!(error.message.starts_with("/bin/sh ") && error.message.ends_with("7): broken"), "{error}");
    assert_eq!(error.evidence, ["first", "broken"]);
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Exited(7));

    let error = jobs.run("tool", &script("echo 'tool: error: no room'; seq 100; exit 1")).await.unwrap_err();
    assert!(error.message.ends_with("1): tool: error: no room"), "{error}");

    // An exit code that shells use for a signal is still an exit code.
    for code in [137, 255] {
        let error = jobs.run("tool", &script(&format!("exit {code}"))).await.unwrap_err();
        assert!(error.is(Code::ProgramFailed) && error.message.contains(&code.to_string()), "{error}");
        assert_eq!(jobs.status("tool").unwrap(), JobStatus::Exited(code));
    }

    let error = jobs.run("tool", &script("kill -TERM $$")).await.unwrap_err();
    assert!(error.is(Code::ProgramKilled) && error.message.contains("15"), "{error}");
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Killed(15));

    jobs.remove_all().unwrap();
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::None);
    assert!(!directory.path().join("jobs").exists());
}

#[tokio::test]
async fn job_error_names_program_that_cannot_run() {
    let directory = tempfile::tempdir().unwrap();
    let jobs = jobs(directory.path());
    let error = jobs.run("tool", &Program::new("/nonexistent/pg_upgrade")).await.unwrap_err();
    assert!(error.is(Code::ProgramMissing) && error.message.contains("/nonexistent/pg_upgrade"), "{error}");
    let error = jobs.run("tool", &Program::new("/etc/passwd")).await.unwrap_err();
    assert!(error.is(Code::ProgramMissing) && error.message.contains("/etc/passwd"), "{error}");
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::None);

    // Executable by its mode, but its interpreter is missing: known only after the start.
    let nonsense = directory.path().join("nonsense");
    fs::write(&nonsense, "#!/nonexistent/interpreter\n").unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&nonsense, mode).unwrap();
    let error = jobs.run("tool", &Program::new(&nonsense)).await.unwrap_err();
    assert!(error.is(Code::ProgramFailed), "{error}");
    assert!(error.message.contains("127") && error.message.contains("could not start"), "{error}");
}

#[tokio::test]
async fn job_with_broken_supervisor_fails_without_hanging() {
    let directory = tempfile::tempdir().unwrap();
    let jobs = Jobs::new(directory.path().join("jobs"), Reporter::default()).with_supervisor("/bin/false");
    let error = jobs.run("tool", &script("true")).await.unwrap_err();
    assert!(error.is(Code::StepInterrupted) && error.message.contains("could not be started"), "{error}");
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::None);
}

#[tokio::test]
async fn concurrent_callers_share_one_job_run() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let report = Reporter::default();
    let jobs = Jobs::new(path.join("jobs"), report.clone()).with_supervisor(AGENT);
    let program = held_job(path);
    let started: Vec<_> = (0..8)
        .map(|_| {
            let (jobs, program) = (jobs.clone(), program.clone());
            tokio::spawn(async move { jobs.run("tool", &program).await })
        })
        .collect();
    let joined = || report.last_lines(99).iter().filter(|line| line.contains("joined")).count();
    until("one runs and the others have joined", || path.join("pid").exists() && joined() == 7).await;
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Running);
    assert!(jobs.remove_all().is_err(), "a running job's record must stay");
    fs::write(path.join("release"), "").unwrap();
    for run in started {
        run.await.unwrap().unwrap();
    }
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Exited(0));
    assert_eq!(runs(path), 1);
}

/// Not a test: the process that starts a job and is then killed.
#[tokio::test]
async fn helper_process() {
    if let Some(directory) = std::env::var_os(HELPER) {
        let directory = PathBuf::from(directory);
        let short = directory.join("short").exists();
        let program = if short { exclusive_job(&directory) } else { held_job(&directory) };
        jobs(&directory).run("tool", &program).await.unwrap();
    }
}

fn helper(directory: &Path) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "helper_process", "--nocapture"])
        .env(HELPER, directory)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// A job that finds out whether another of its kind runs.
fn exclusive_job(directory: &Path) -> Program {
    let directory = directory.display();
    script(&format!(
        "echo run >> {directory}/runs; mkdir {directory}/busy || echo overlap >> {directory}/overlaps; \
         sleep 0.03; rmdir {directory}/busy"
    ))
}

#[tokio::test]
async fn killed_starters_never_cause_two_concurrent_job_runs() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fs::write(path.join("short"), "").unwrap();
    for step in 0..40 {
        let mut first = helper(path);
        let mut second = helper(path);
        // From before the start to after the end of the job.
        tokio::time::sleep(Duration::from_millis(5 * step)).await;
        for starter in [&mut first, &mut second] {
            kill(Pid::from_raw(starter.id() as i32), Signal::SIGKILL).unwrap();
            starter.wait().unwrap();
        }
        assert_ne!(jobs(path).status("tool").unwrap(), JobStatus::Lost, "only starters were killed");
    }
    jobs(path).run("tool", &exclusive_job(path)).await.unwrap();
    assert!(!path.join("overlaps").exists());
    assert!(runs(path) > 3, "hardly any job was started: {}", runs(path));
}

#[tokio::test]
async fn job_survives_killed_starter_and_next_caller_joins() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut helper = helper(path);
    until("the job runs", || path.join("pid").exists()).await;
    kill(Pid::from_raw(helper.id() as i32), Signal::SIGKILL).unwrap();
    helper.wait().unwrap();

    let report = Reporter::default();
    let jobs = Jobs::new(path.join("jobs"), report.clone()).with_supervisor(AGENT);
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Running);
    let joined = tokio::spawn({
        let (jobs, program) = (jobs.clone(), held_job(path));
        async move { jobs.run("tool", &program).await }
    });
    until("the output of before is read", || report.last_lines(9).contains(&"sh: begun".to_owned())).await;
    fs::write(path.join("release"), "").unwrap();
    joined.await.unwrap().unwrap();
    assert_eq!(runs(path), 1);
    assert_eq!(report.last_lines(1), ["sh: ended"]);
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Exited(0));
}

#[tokio::test]
async fn killed_supervisor_ends_program_and_next_run_replaces_job() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let jobs = jobs(path);
    let run = tokio::spawn({
        let (jobs, program) = (jobs.clone(), held_job(path));
        async move { jobs.run("tool", &program).await }
    });
    until("the job runs", || pid_in(path.join("pid")).is_some()).await;
    let supervisor = pid_in(path.join("jobs/tool/lock")).unwrap();
    kill(supervisor, Signal::SIGKILL).unwrap();
    let error = run.await.unwrap().unwrap_err();
    assert!(error.is(Code::StepInterrupted) && error.message.contains("without a status"), "{error}");
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Lost);
    let program = pid_in(path.join("pid")).unwrap();
    until("the program is dead", || !alive(program)).await;

    // The next run replaces the lost one.
    fs::write(path.join("release"), "").unwrap();
    jobs.run("tool", &held_job(path)).await.unwrap();
    assert_eq!(runs(path), 2);
}

#[tokio::test]
async fn job_counts_as_running_while_any_process_of_it_lives() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let jobs = jobs(path);
    // The grandchild leaves process group and session, ignores SIGTERM, and survives its parent.
    let text = format!(
        "setsid sh -c 'trap \"\" TERM; echo $$ > {0}/orphan; while :; do sleep 0.05; done' & \
         echo $$ > {0}/pid; while :; do sleep 0.05; done",
        path.display()
    );
    let run = tokio::spawn({
        let (jobs, text) = (jobs.clone(), text);
        async move { jobs.run("tool", &script(&text)).await }
    });
    until("all of it runs", || {
        ["orphan", "pid", "jobs/tool/lock"].iter().all(|f| pid_in(path.join(f)).is_some())
    })
    .await;
    // As if the agent had died, too: no process monitors the job.
    run.abort();
    assert!(run.await.unwrap_err().is_cancelled());
    let orphan = pid_in(path.join("orphan")).unwrap();
    kill(pid_in(path.join("jobs/tool/lock")).unwrap(), Signal::SIGKILL).unwrap();
    until("the program is dead", || !alive(pid_in(path.join("pid")).unwrap())).await;
    assert!(alive(orphan));
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Running, "a process of it still acts on the files");

    jobs.stop("tool").await.unwrap();
    assert!(!alive(orphan));
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Lost);
}

#[tokio::test]
async fn caller_ends_processes_left_by_killed_supervisor() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let report = Reporter::default();
    let jobs = Jobs::new(path.join("jobs"), report.clone()).with_supervisor(AGENT);
    // As pg_upgrade's servers: a group and session of their own, and no death with their parent.
    let text = format!(
        "setsid sh -c 'echo $$ > {0}/orphan; while :; do sleep 0.05; done' & \
         echo $$ > {0}/pid; while :; do sleep 0.05; done",
        path.display()
    );
    let run = tokio::spawn({
        let (jobs, text) = (jobs.clone(), text);
        async move { jobs.run("tool", &script(&text)).await }
    });
    until("all of it runs", || {
        ["orphan", "pid", "jobs/tool/lock"].iter().all(|f| pid_in(path.join(f)).is_some())
    })
    .await;
    kill(pid_in(path.join("jobs/tool/lock")).unwrap(), Signal::SIGKILL).unwrap();
    let error = run.await.unwrap().unwrap_err();
    assert!(error.is(Code::StepInterrupted) && error.message.contains("without a status"), "{error}");
    assert!(!alive(pid_in(path.join("orphan")).unwrap()) && !alive(pid_in(path.join("pid")).unwrap()));
    let lines = report.last_lines(9);
    assert!(lines.iter().any(|line| line.contains("remaining processes")), "{lines:?}");
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Lost);
}

/// After a restart of the host there is a record and no process; its process ID may have been reused.
#[tokio::test]
async fn stale_job_record_after_host_reboot_signals_no_other_process() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let jobs = jobs(path);
    let mut bystander = Command::new("/bin/sleep").arg("60").spawn().unwrap();
    let record = path.join("jobs/tool");
    fs::create_dir_all(&record).unwrap();
    fs::write(record.join("lock"), bystander.id().to_string()).unwrap();
    fs::write(record.join("program.json"), serde_json::to_vec(&held_job(path)).unwrap()).unwrap();
    fs::write(record.join("output.log"), "begun\nhalf a li").unwrap();
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Lost);
    jobs.stop_all().await.unwrap();
    assert!(alive(Pid::from_raw(bystander.id() as i32)));
    fs::write(path.join("release"), "").unwrap();
    jobs.run("tool", &held_job(path)).await.unwrap();
    assert_eq!((runs(path), jobs.status("tool").unwrap()), (1, JobStatus::Exited(0)));
    assert!(alive(Pid::from_raw(bystander.id() as i32)));
    bystander.kill().unwrap();
    bystander.wait().unwrap();
}

#[tokio::test]
async fn stopped_job_reports_sigterm() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let jobs = jobs(path);
    jobs.stop("tool").await.unwrap();
    let run = tokio::spawn({
        let (jobs, program) = (jobs.clone(), held_job(path));
        async move { jobs.run("tool", &program).await }
    });
    until("the job runs", || pid_in(path.join("pid")).is_some()).await;
    jobs.stop_all().await.unwrap();
    assert_eq!(jobs.status("tool").unwrap(), JobStatus::Killed(Signal::SIGTERM as i32));
    assert!(run.await.unwrap().unwrap_err().is(Code::ProgramKilled));
    jobs.stop("tool").await.unwrap();
}

#[test]
fn supervisor_refuses_to_run_same_job_twice() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let count = path.join("runs");
    let program = script(&format!("echo run >> {}", count.display()));
    fs::write(path.join("program.json"), serde_json::to_vec(&program).unwrap()).unwrap();
    fs::write(path.join("lock"), "").unwrap();
    let supervise = || Command::new(AGENT).arg("exec-job").arg(path).stdin(Stdio::null()).output().unwrap();
    assert!(supervise().status.success());
    let second = supervise();
    assert!(!second.status.success());
    let stderr = String::from_utf8_lossy(&second.stderr);
    assert!(stderr.contains("already been run"), "{stderr}");
    assert_eq!(runs(path), 1);
    assert!(fs::read_to_string(path.join("status.json")).unwrap().contains("\"code\":0"));
}
