//! Saves a stopped fleet and restores it for another test.
//!
//! Paths and ports are stored in the fleet's files, so a saved fleet can only run at its original path and ports, for
//! one test at a time. A test that finds every saved fleet in use builds and saves another one.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::base::{Base, temporary_dir};
use super::fleet::{Fleet, FleetOptions};
use super::ports::PortSequence;
use super::reap::reap;

/// Written last, so a saved fleet without it is incomplete.
const MANIFEST: &str = "manifest.json";
const LOCK: &str = "lock";
const FILES: &str = "files";

#[derive(Serialize, Deserialize)]
struct Manifest {
    /// The fleet's options and whatever else must be equal for a test to use it.
    key: String,
    path: PathBuf,
    ports: Vec<u16>,
}

/// The saved fleets of one test run that have the same key.
pub struct SavedFleets {
    directory: PathBuf,
    key: String,
    _private: Option<tempfile::TempDir>,
}

impl SavedFleets {
    /// Opens the directory `PGLEAP_SAVED_FLEETS`, which exists for one test run. Without it, the test gets an empty
    /// directory, and so takes the same steps as the first test of a run.
    pub fn open(key: String) -> Result<SavedFleets> {
        if let Some(directory) = std::env::var_os("PGLEAP_SAVED_FLEETS") {
            return Ok(SavedFleets { directory: directory.into(), key, _private: None });
        }
        let private = tempfile::Builder::new().prefix("pgleap-saved-").tempdir_in(temporary_dir())?;
        Ok(SavedFleets { directory: private.path().to_owned(), key, _private: Some(private) })
    }

    /// Stops the fleet, saves it, and starts it again.
    pub async fn save(&self, fleet: &mut Fleet) -> Result<()> {
        let saved = tempfile::tempdir_in(&self.directory)?.keep();
        let lock = File::create(saved.join(LOCK))?;
        lock.lock()?;
        fleet.base.saved_lock = Some(lock);
        fleet.stop_all().await?;
        mirror(&fleet.base.path, &saved.join(FILES)).await?;
        let manifest = Manifest {
            key: self.key.clone(),
            path: fleet.base.path.clone(),
            ports: fleet.base.ports.issued(),
        };
        std::fs::write(saved.join(MANIFEST), serde_json::to_vec(&manifest)?)?;
        fleet.start_all().await
    }

    /// Starts a saved fleet that no other test uses, if there is one.
    pub async fn restore(&self, options: &FleetOptions) -> Result<Option<Fleet>> {
        for entry in std::fs::read_dir(&self.directory)? {
            let saved = entry?.path();
            let Some(base) = self.claim(&saved)? else { continue };
            // This yields the handles of the processes, with the same paths and ports as the saved ones.
            let mut fleet = Fleet::make_in(base, options.clone()).await?;
            fleet.stop_all().await?;
            mirror(&saved.join(FILES), &fleet.base.path).await?;
            fleet.start_all().await?;
            return Ok(Some(fleet));
        }
        Ok(None)
    }

    /// Takes the lock, the ports and the path of a saved fleet. Returns `None` if one of them is in use.
    fn claim(&self, saved: &Path) -> Result<Option<Base>> {
        if !saved.join(MANIFEST).exists() {
            return Ok(None);
        }
        let lock = File::open(saved.join(LOCK))?;
        if lock.try_lock().is_err() {
            return Ok(None);
        }
        let manifest: Manifest = serde_json::from_slice(&std::fs::read(saved.join(MANIFEST))?)?;
        if manifest.key != self.key {
            return Ok(None);
        }
        let Some(ports) = PortSequence::repeating(&manifest.ports) else { return Ok(None) };
        // The directory still exists if it was kept for inspection.
        if std::fs::create_dir(&manifest.path).is_err() {
            return Ok(None);
        }
        let mut base = Base::at(manifest.path, ports)?;
        base.saved_lock = Some(lock);
        Ok(Some(base))
    }
}

/// Makes `to` a copy of `from`, with owners and hard links, but leaves pgleap's binaries out.
async fn mirror(from: &Path, to: &Path) -> Result<()> {
    let mut rsync = tokio::process::Command::new("rsync");
    rsync.args(["--archive", "--hard-links", "--ignore-times", "--delete", "--exclude=/bin"]);
    let output = rsync.arg(from.join("")).arg(to).output().await?;
    ensure!(output.status.success(), "rsync failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

impl Fleet {
    /// Stops every process. The coordinator goes first, so that it records no failure.
    async fn stop_all(&mut self) -> Result<()> {
        let plain = self.old.patroni.is_none() && self.new_patroni.is_none() && !self.is_group;
        ensure!(plain, "only fleets with one coordinator and without Patroni can be saved");
        self.kill_coordinator();
        for host in self.host_names() {
            self.kill_agent(&host);
        }
        self.poolers.iter_mut().flat_map(|host| &mut host.poolers).for_each(|pooler| pooler.kill());
        self.balancer.iter_mut().for_each(|balancer| balancer.kill());
        for server in self.new.iter().chain(&self.old.nodes) {
            server.stop(&self.base).await?;
        }
        let left = reap(&self.base.path);
        ensure!(left.is_empty(), "processes of the fleet are still running: {left:?}");
        Ok(())
    }

    /// Starts a stopped fleet whose new cluster exists.
    async fn start_all(&mut self) -> Result<()> {
        for server in self.old.nodes.iter().chain(&self.new) {
            server.start(&self.base).await?;
        }
        if let Some(balancer) = &mut self.balancer {
            balancer.start(&self.base).await?;
        }
        for pooler in self.poolers.iter_mut().flat_map(|host| &mut host.poolers) {
            pooler.start(&self.base).await?;
        }
        for host in self.host_names() {
            self.start_agent(&host).await?;
        }
        self.start_coordinator().await
    }
}
