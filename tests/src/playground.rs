//! A fleet to practise on. This module defines its options, writes the environment for a shell, and cleans up
//! if the playground's program is killed.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_common::pg_version::PgVersion;

use crate::harness::network::remove_namespaces;
use crate::harness::postgres::{APP, PASSWORD, Server};
use crate::harness::reap::reap;
use crate::harness::{Fleet, eventually};
use crate::hosts::reference::Reference;
use crate::scenario::Options;
use crate::switching;

/// Timeout for stopping the playground and removing its files.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Run a complete fleet on this machine for trying out pgleap: clients, poolers, an old cluster, and hosts for
/// the new one
#[derive(Debug, Clone, Parser)]
#[command(
    name = "make playground",
    override_usage = "make playground OPTIONS=\"…\"",
    disable_version_flag = true
)]
pub struct Args {
    /// Major version of the old cluster
    #[arg(long, default_value = "15", value_name = "MAJOR", value_parser = major)]
    pub old: PgVersion,
    /// Major version of the new cluster
    #[arg(long, default_value_t = 18, value_name = "MAJOR")]
    pub new: u32,
    /// Transactions per second that clients write to each database; 0 disables the load
    #[arg(long, default_value_t = 20.0, value_name = "RATE")]
    pub rate: f64,
    /// Number of coordinators
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=5))]
    pub coordinators: u64,
    /// Run without poolers and load balancer; clients connect directly to the old primary
    #[arg(long)]
    pub no_traffic: bool,
    /// Disable data checksums in the old cluster
    #[arg(long)]
    pub no_checksums: bool,
    /// Set a parameter in the old cluster's postgresql.conf; can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = setting)]
    pub settings: Vec<(String, String)>,
    /// Run three hosts with Patroni, HAProxy, PgBouncer and pgBackRest instead, without pgleap; needs root
    #[arg(long, conflicts_with_all = ["old", "new", "coordinators", "no_traffic", "no_checksums", "settings"])]
    pub patroni: bool,
    /// With --patroni: use the layout of Pigsty instead of autobase's
    #[arg(long, requires = "patroni")]
    pub pigsty: bool,
    /// Imitate two instances of a managed service, which pgleap reaches only by SQL and without a superuser
    #[arg(long, conflicts_with_all = ["patroni", "no_traffic", "no_checksums"])]
    pub managed: bool,
    /// Stop the running playground
    #[arg(long)]
    pub stop: bool,
    /// Directory for env.sh
    #[arg(long, hide = true, default_value = "target/playground")]
    pub directory: PathBuf,
}

fn major(text: &str) -> Result<PgVersion, String> {
    let version = PgVersion::parse(text).filter(|version| version.to_string() == text);
    version.ok_or_else(|| "expected a major version, such as 15 or 9.6".to_owned())
}

fn setting(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.');
    if name.is_empty() || !name.chars().all(plain) {
        return Err(format!("invalid parameter name \"{name}\""));
    }
    Ok((name.to_owned(), value.to_owned()))
}

impl Args {
    /// Validates the options before anything is created.
    pub fn check(&self) -> Result<()> {
        ensure!(self.new >= self.old.0, "--new {} is older than --old {}", self.new, self.old);
        ensure!(
            self.rate.is_finite() && self.rate >= 0.0,
            "invalid value {} for --rate: expected a number that is not negative",
            self.rate
        );
        Ok(())
    }

    /// Returns the options of the fleet and its clients.
    pub fn options(&self) -> Options {
        let mut options = match self.no_traffic {
            true => Options::default(),
            false if self.managed => {
                crate::managed::between_instances(&self.old.to_string(), &self.new.to_string())
            }
            false => switching::options(&[]),
        };
        options.rate = self.rate;
        options.fleet.old.version = self.old.to_string();
        options.fleet.new_version = self.new.to_string();
        options.fleet.coordinators = self.coordinators as usize;
        options.fleet.old.checksums = !self.no_checksums;
        options.fleet.old.tablespaces.clear();
        options.fleet.old.settings.extend(self.settings.iter().cloned());
        options
    }
}

/// Ensures that only one playground runs in a checkout.
#[derive(Debug)]
pub struct PlaygroundLock {
    directory: PathBuf,
    _file: File,
}

impl PlaygroundLock {
    /// Acquires the lock, and removes what a killed playground has left.
    pub async fn acquire(directory: &Path) -> Result<PlaygroundLock> {
        std::fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
        let mut file = open(directory)?;
        if file.try_lock().is_err() {
            bail!(
                "a playground is already running: source {}, or stop it with \"make playground-stop\"",
                env_file(directory).display()
            );
        }
        clear(directory).await?;
        file.set_len(0)?;
        write!(file, "{}", std::process::id())?;
        Ok(PlaygroundLock { directory: directory.to_owned(), _file: file })
    }

    /// Writes the file that tells a shell how to reach the fleet. The file also names the fleet's directory,
    /// so that a later run can remove it if this program is killed.
    pub fn write_env(&self, text: &str) -> Result<PathBuf> {
        let path = env_file(&self.directory);
        let temporary = path.with_extension("new");
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, &path)?;
        Ok(std::fs::canonicalize(path)?)
    }
}

impl Drop for PlaygroundLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(env_file(&self.directory));
    }
}

fn open(directory: &Path) -> Result<File> {
    let path = directory.join("pid");
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    file.with_context(|| format!("opening {}", path.display()))
}

fn env_file(directory: &Path) -> PathBuf {
    directory.join("env.sh")
}

/// Stops the running playground, and waits until its files are removed. Returns false if there was none.
pub async fn stop(directory: &Path) -> Result<bool> {
    if !directory.exists() {
        return Ok(false);
    }
    let lock = open(directory)?;
    let mut runs = lock.try_lock().is_err();
    if runs {
        let pid = std::fs::read_to_string(directory.join("pid"))?.trim().parse::<i32>();
        kill(
            Pid::from_raw(
                pid.context("the running playground has not written its process ID yet; try again")?,
            ),
            Signal::SIGTERM,
        )?;
        eventually("the playground to stop", STOP_TIMEOUT, || async {
            Ok(lock.try_lock().is_ok().then_some(()))
        })
        .await?;
    }
    runs |= clear(directory).await?;
    Ok(runs)
}

/// Removes what a killed playground has left. First gives the fleet's reaper time to do so. Returns whether
/// anything was left.
async fn clear(directory: &Path) -> Result<bool> {
    let path = env_file(directory);
    let Ok(text) = std::fs::read_to_string(&path) else { return Ok(false) };
    let lab =
        text.lines().find_map(|line| line.strip_prefix("export LAB=")).map(|value| value.trim_matches('\''));
    if let Some(lab) = lab.map(PathBuf::from) {
        let watched =
            eventually("its end", Duration::from_secs(20), || async { Ok((!lab.exists()).then_some(())) })
                .await;
        if watched.is_err() {
            let left = reap(&lab);
            ensure!(left.is_empty(), "could not terminate processes of an earlier playground: {left:?}");
            remove_namespaces(&lab);
            std::fs::remove_dir_all(&lab).with_context(|| format!("removing {}", lab.display()))?;
        }
    }
    std::fs::remove_file(&path)?;
    Ok(true)
}

/// Returns the environment for a shell, as `export` lines.
pub fn env(fleet: &Fleet) -> Result<String> {
    let path = |path: PathBuf| path.to_string_lossy().into_owned();
    let base = &fleet.base;
    let mut lines = vec![
        ("LAB".to_owned(), path(base.path.clone())),
        ("CLUSTER".to_owned(), fleet.name.clone()),
        ("FLEET".to_owned(), path(base.join("fleet.toml"))),
        ("PGLEAP_COORDINATOR".to_owned(), fleet.coordinator_addresses()),
        ("PGLEAP_TLS_DIR".to_owned(), path(base.join("pki/operator"))),
    ];
    for node in fleet.old.nodes.iter().chain(&fleet.new) {
        let name = node.name.to_uppercase();
        lines.push((name.clone(), superuser(node)));
        lines.push((format!("{name}_DATA"), path(node.data_dir.clone())));
        lines.push((format!("{name}_BIN"), path(node.bin_dir.clone())));
    }
    lines.push((
        "APP".to_owned(),
        application(
            &fleet.pooled("shop").into_iter().next().unwrap_or_else(|| fleet.old.primary().direct("shop")),
        )?,
    ));
    let mut text = String::from("# Environment of the playground. This file is removed when it stops.\n");
    for (name, value) in lines {
        text.push_str(&format!("export {name}={}\n", shell(&value)));
    }
    // Put the old cluster's binaries last, so that a `psql` that the user already has comes first.
    text.push_str("export PATH=\"$LAB/bin:$PATH:$O1_BIN\"\n");
    Ok(text)
}

fn superuser(node: &Server) -> String {
    conninfo(&[
        ("host", &node.socket_dir.to_string_lossy()),
        ("port", &node.port.to_string()),
        ("user", node.superuser),
        ("dbname", "shop"),
    ])
}

/// The same for the reference fleet.
pub fn reference_env(fleet: &Reference) -> Result<String> {
    let lab = shell(&fleet.hosts.directory.path().to_string_lossy());
    let (writes, reads) =
        (shell(&application(&fleet.config(false))?), shell(&application(&fleet.config(true))?));
    Ok(format!(
        "export LAB={lab}\nexport APP={writes} READS={reads} PATH=\"$LAB/bin:$PATH\"\nunset PGLEAP_COORDINATOR PGLEAP_TLS_DIR\n"
    ))
}

/// Returns the application's connection string.
fn application(config: &tokio_postgres::Config) -> Result<String> {
    let host = match config.get_hosts().first() {
        Some(tokio_postgres::config::Host::Tcp(host)) => host.clone(),
        other => bail!("the application connects over TCP, not to {other:?}"),
    };
    let port = config.get_ports().first().context("no port")?.to_string();
    Ok(conninfo(&[
        ("host", &host),
        ("port", &port),
        ("user", APP),
        ("password", PASSWORD),
        ("dbname", "shop"),
    ]))
}

/// Returns a connection string for libpq. Quotes values where necessary.
fn conninfo(parts: &[(&str, &str)]) -> String {
    let quoted = |value: &str| match value.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        true => value.to_owned(),
        false => format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'")),
    };
    parts.iter().map(|(name, value)| format!("{name}={}", quoted(value))).collect::<Vec<_>>().join(" ")
}

/// Quotes a text as one word for a shell.
fn shell(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_value_survives_the_shell() {
        let value = conninfo(&[("host", "/run/x"), ("password", PASSWORD)]);
        let printed =
            std::process::Command::new("sh").arg("-c").arg(format!("printf %s {}", shell(&value))).output();
        assert_eq!(String::from_utf8(printed.unwrap().stdout).unwrap(), value);
        let read: tokio_postgres::Config = value.parse().unwrap();
        assert_eq!(read.get_password(), Some(PASSWORD.as_bytes()));
    }

    #[test]
    fn options_are_validated() {
        let parse = |line: &str| Args::try_parse_from(["x"].into_iter().chain(line.split_whitespace()));
        let args =
            parse("--old 16 --set work_mem=8MB --set a.b=c=d --no-checksums --coordinators 3").unwrap();
        args.check().unwrap();
        let options = args.options();
        assert_eq!((options.fleet.old.version.as_str(), options.fleet.old.checksums), ("16", false));
        assert!(
            options.fleet.old.settings.contains(&("a.b".into(), "c=d".into()))
                && options.fleet.traffic.is_some()
        );
        assert!(parse("--no-traffic").unwrap().options().fleet.traffic.is_none());
        assert!(parse("--old 18 --new 15").unwrap().check().is_err());
        assert_eq!(parse("--old 9.6").unwrap().options().fleet.old.version, "9.6");
        for wrong in ["--old 9.5", "--set work_mem", "--set a;b=c", "--coordinators 0", "--rate many"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
