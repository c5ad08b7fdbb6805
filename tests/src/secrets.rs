//! Checks that no secret appears anywhere during a whole run. It searches every log of the fleet, every
//! event, the audit log, and the arguments of processes. It also checks that only the owner can read what
//! pgleap stores on the disk.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::task::JoinHandle;

use crate::harness::Fleet;
use crate::harness::postgres::PASSWORD;

/// Interval between two checks of all processes. The checks may miss a process that ends sooner, but a run
/// starts hundreds of each kind.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// A secret: its description, and a text that occurs only in the secret.
type Secret = (String, String);

/// Checks all processes again and again until [`Watch::end`].
#[derive(Debug)]
pub struct Watch {
    secrets: Vec<Secret>,
    /// Programs whose arguments must have been checked by the end.
    expected: Vec<&'static str>,
    ended: Arc<AtomicBool>,
    scanner: JoinHandle<Scan>,
}

/// What the checks of the processes found.
#[derive(Debug, Default)]
struct Scan {
    /// All different command lines that name the fleet's directory.
    own: std::collections::BTreeSet<String>,
    leaks: Vec<String>,
}

impl Watch {
    /// Starts the checks. The roles must exist already.
    pub async fn begin(fleet: &Fleet) -> Result<Watch> {
        let secrets = secrets(fleet).await?;
        let mut expected = vec!["pgleap serve", "pgleap-agent run"];
        if fleet.status(&fleet.name).await?.is_none() {
            expected.extend(["pg_upgrade", "pg_basebackup"]);
        }
        let ended = Arc::new(AtomicBool::new(false));
        let (stop, known, base) = (ended.clone(), secrets.clone(), fleet.base.join(""));
        let scanner = tokio::spawn(async move {
            let mut scan = Scan::default();
            while !stop.load(Ordering::SeqCst) {
                scan_processes(&mut scan, &known, &base);
                tokio::time::sleep(SCAN_INTERVAL).await;
            }
            scan
        });
        Ok(Watch { secrets, expected, ended, scanner })
    }

    /// Stops the checks of the processes. Then checks all logs, the output of pgleap's commands, and the
    /// permissions of files.
    ///
    /// # Errors
    /// When a secret is found, when others can read a file, or when there was nothing to check.
    pub async fn end(self, fleet: &Fleet) -> Result<()> {
        self.ended.store(true, Ordering::SeqCst);
        let scan = self.scanner.await?;
        ensure!(scan.leaks.is_empty(), "secrets in arguments: {:#?}", scan.leaks);
        for program in self.expected {
            let known = scan.own.iter().any(|line| line.contains(program));
            ensure!(known, "no {program} process was found, so its arguments were not checked");
        }
        let mut leaks = Vec::new();
        let mut logs = Vec::new();
        files(&fleet.base.join(""), &mut logs)?;
        logs.retain(|path| path.extension().is_some_and(|kind| kind == "log" || kind == "out"));
        for name in ["coordinator.log", "agent-o1.log", "postgres-o1.log"] {
            ensure!(logs.iter().any(|log| log.ends_with(name)), "no {name} among {} logs", logs.len());
        }
        for log in &logs {
            let text = fs::read(log).with_context(|| log.display().to_string())?;
            find(&String::from_utf8_lossy(&text), &self.secrets, &log.display().to_string(), &mut leaks);
        }
        for verb in [
            &["events", &fleet.name, "--logs", "--json"] as &[&str],
            &["audit", "--json"],
            &["status", &fleet.name, "--json"],
            &["fleet", "show", "--json"],
        ] {
            let printed = fleet.pgleap_ok(verb).await?;
            ensure!(!printed.is_empty(), "{verb:?} printed nothing");
            find(&printed, &self.secrets, &format!("pgleap {}", verb.join(" ")), &mut leaks);
        }
        ensure!(leaks.is_empty(), "secrets were written: {leaks:#?}");
        private(fleet)
    }
}

/// Returns the fleet's secrets: the password of its roles, what the server stores for passwords, and private
/// keys.
async fn secrets(fleet: &Fleet) -> Result<Vec<Secret>> {
    let mut secrets = Vec::new();
    // Use only the part before the first backslash, because quoting can change the rest.
    let plain = PASSWORD.split('\\').next().unwrap_or_default().trim().to_owned();
    secrets.push(("a password".to_owned(), plain));
    let primary = fleet.old.primary();
    let sql = "SELECT string_agg(rolname || ' ' || substring(rolpassword FROM '[^$]*$'), E'\\n') FROM pg_authid \
               WHERE rolpassword IS NOT NULL";
    let stored = primary.value("postgres", sql).await?.unwrap_or_default();
    for line in stored.lines() {
        let (role, verifier) = line.split_once(' ').context("a role with a password")?;
        secrets.push((format!("the verifier of {role}"), verifier.to_owned()));
    }
    let mut keys = Vec::new();
    files(&fleet.base.join("pki"), &mut keys)?;
    for key in keys.iter().filter(|path| path.extension().is_some_and(|kind| kind == "key")) {
        let text = fs::read_to_string(key)?;
        // Skip the beginning of the key, which only says what kind of key it is and is the same for all keys.
        let body: String = text.lines().filter(|line| !line.starts_with("-----")).collect();
        let end = body.len().saturating_sub(48);
        secrets.push((format!("the key {}", key.display()), body[end..end + 32].to_owned()));
    }
    ensure!(secrets.len() > 5 && secrets.iter().all(|(_, text)| text.len() > 8), "{secrets:?}");
    Ok(secrets)
}

fn scan_processes(scan: &mut Scan, secrets: &[Secret], base: &Path) {
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        // A process that has exited meanwhile has no command line.
        let Ok(line) = fs::read(process.path().join("cmdline")) else { continue };
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.is_empty() || scan.own.contains(&line) {
            continue;
        }
        find(&line, secrets, "the arguments of a process", &mut scan.leaks);
        if line.contains(&*base.to_string_lossy()) {
            scan.own.insert(line);
        }
    }
}

fn find(text: &str, secrets: &[Secret], place: &str, leaks: &mut Vec<String>) {
    for (what, _) in secrets.iter().filter(|(_, secret)| text.contains(secret)) {
        leaks.push(format!("{what} in {place}"));
    }
}

/// Adds every file below the directory to `found`. Does not follow links.
fn files(directory: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let entry = entry?;
        // Servers create and remove files meanwhile.
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            let below = files(&entry.path(), found);
            if entry.path().exists() {
                below?;
            }
        } else if kind.is_file() {
            found.push(entry.path());
        }
    }
    Ok(())
}

/// Checks that only their own user can read the files of agents and coordinators.
fn private(fleet: &Fleet) -> Result<()> {
    let agents = fleet.host_names().into_iter().map(|host| fleet.base.join(format!("{host}/agent")));
    let mut stored = Vec::new();
    for directory in agents.chain([fleet.base.join("coordinator")]) {
        let mode = fs::metadata(&directory)?.permissions().mode();
        ensure!(mode & 0o077 == 0, "{} has mode {:o}", directory.display(), mode & 0o7777);
        files(&directory, &mut stored)?;
    }
    let journals = stored.iter().filter(|path| path.extension().is_some_and(|kind| kind == "redb")).count();
    ensure!(journals > fleet.host_names().len(), "{journals} journals and logs among {stored:?}");
    for path in &stored {
        let Ok(metadata) = fs::metadata(path) else { continue };
        let mode = metadata.permissions().mode();
        ensure!(mode & 0o777 == 0o600, "{} has mode {:o}", path.display(), mode & 0o7777);
    }
    Ok(())
}
