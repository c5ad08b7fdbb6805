//! Checks whether a PgBouncer can take part in a switchover, and prepares it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;

use super::console::{open, quoted};
use super::files::Files;
use super::ini::pairs;
use super::look::{self, Database};
use super::repoint::reached;
use super::{Armed, Ends, PgBouncerDriver};
use crate::error::{Code, Result, StepError};
use crate::pooler::driver::SessionPools;
use crate::pooler::endpoint::Endpoint;

/// Longest wait for the addresses of a name. PgBouncer reaches the source all the time, so a name without an
/// address by then is not the source's.
const RESOLVE: Duration = Duration::from_secs(5);

/// No entry has this name.
const NOBODY: &str = "pgleap-nobody";

impl PgBouncerDriver {
    /// Checks the running process and its configuration, stages the new configuration, and opens the
    /// connections that the pause needs.
    pub(super) async fn look_and_stage(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Armed> {
        self.restore_settings().await?;
        let (files, armed) = self.looked(ends, sessions).await?;
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        files.stage(&self.config, self.beside(), self.rule(&from, &to))?;
        self.waiting.clear();
        for _ in &armed.aliases {
            self.waiting.push(open(&self.definition).await?);
        }
        Ok(armed)
    }

    /// Checks the running process and its configuration, and changes nothing.
    pub(super) async fn looked(&mut self, ends: &Ends, sessions: SessionPools) -> Result<(Files, Armed)> {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let files = self.files()?;
        let console = self.control().await?;
        let shown = look::databases(console).await?;
        let settings = look::settings(console).await?;
        let version = look::version(console).await?;
        let session_users = look::session_users(console).await?;
        let explicit: BTreeSet<String> = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let moved = self.at(&shown, &from, &explicit);
        let aliases: Vec<String> = moved.iter().map(|database| database.name.clone()).collect();

        self.reads_this_file(&settings)?;
        self.has_something(&files, &from, &aliases)?;
        self.has_nothing_beside(&files, &from, &self.place(&ends.leader))?;
        self.is_unambiguous(&files, &from).await?;
        self.agrees(&files, &moved, &from, &explicit)?;
        if let Some(database) = moved.iter().find(|database| database.paused) {
            return Err(self.refuse(&format!(
                "\"{}\" is paused already, and not by this try; `RESUME` it on its admin console, or let the switchover \
                 that paused it end",
                database.name
            )));
        }
        self.may_administrate().await?;
        let told = look::session_pools(&moved, &settings, &session_users, sessions)
            .map_err(|error| self.refuse(&error.message))?;
        let closing = if sessions == SessionPools::Close {
            look::session_databases(&moved, &settings, &session_users)
        } else {
            Vec::new()
        };

        let mut notes: Vec<String> = told.into_iter().chain(look::impatience(&settings)).collect();
        notes.extend(look::loses_clients(version, ends.from.major, ends.to.major));
        notes.extend(self.left_alone(&files, &from, &to));
        notes.extend(own_minimum(&files, &aliases));
        notes.extend(other_changes(&files, &shown, &settings));
        if moved.iter().any(|database| !explicit.contains(&database.name)) {
            notes.push(
                "databases reached through * are paused as far as they are open; a name that is first used during the pause \
                 is not held back: list databases by name"
                    .to_owned(),
            );
        }
        self.closing = closing;
        Ok((files, Armed { aliases, notes }))
    }

    pub(super) fn refuse(&self, what: &str) -> StepError {
        StepError::new(
            Code::PoolerNotStaged,
            format!("pooler {} on host {}: {what}", self.name, self.config.host),
        )
    }

    /// Refuses if the fleet file names the configuration of another process.
    fn reads_this_file(&self, settings: &BTreeMap<String, String>) -> Result<()> {
        let Some(running) = settings.get("conffile").map(Path::new) else { return Ok(()) };
        let named = Path::new(&self.definition.config);
        // A relative path depends on the directory in which the process was started, so only the file names
        // are compared.
        let same = if running.is_absolute() {
            running.canonicalize().ok() == named.canonicalize().ok()
        } else {
            running.file_name() == named.file_name()
        };
        if same {
            return Ok(());
        }
        Err(self.refuse(&format!(
            "the process at {} port {} reads {}, and the fleet file says {}; cancel, correct the fleet file and apply it, start again",
            self.definition.socket_dir,
            self.definition.port,
            running.display(),
            named.display()
        )))
    }

    fn has_something(&self, files: &Files, from: &Endpoint, aliases: &[String]) -> Result<()> {
        let own = &self.definition.socket_dir;
        let on_disk = files.entries().any(|(entry, value)| {
            let (host, port) = reached(value);
            from.is_at(host.as_deref(), port, own) && !self.spared.contains(&entry.name)
        });
        if on_disk || !aliases.is_empty() {
            return Ok(());
        }
        Err(self.refuse(&format!(
            "no entry of [databases] in {} reaches {}:{}; hosts are compared as they are written, so write the address of \
             the fleet file there, RELOAD, then try again",
            self.definition.config, from.host, from.port
        )))
    }

    /// Refuses entries that lead to the source itself while the others use an endpoint. They would stay behind.
    fn has_nothing_beside(&self, files: &Files, from: &Endpoint, leader: &Endpoint) -> Result<()> {
        let own = &self.definition.socket_dir;
        let beside = files.entries().find(|(entry, value)| {
            let (host, port) = reached(value);
            let is_at = |place: &Endpoint| place.is_at(host.as_deref(), port, own);
            is_at(leader) && !is_at(from) && !self.spared.contains(&entry.name)
        });
        let Some((entry, _)) = beside else { return Ok(()) };
        Err(self.refuse(&format!(
            "\"{}\" reaches {}:{} itself, and the fleet file says that entries reach {}:{}; write that there, too, RELOAD, then \
             try again",
            entry.name, leader.host, leader.port, from.host, from.port
        )))
    }

    /// Refuses entries that may reach the source under another name, or as one of several hosts. pgleap can
    /// neither move such an entry nor leave it as it is.
    async fn is_unambiguous(&self, files: &Files, from: &Endpoint) -> Result<()> {
        let own = &self.definition.socket_dir;
        for (entry, value) in files.entries() {
            let (Some(host), port) = reached(value) else { continue };
            if from.is_at(Some(&host), port, own) || self.spared.contains(&entry.name) {
                continue;
            }
            if host.contains(',') && host.split(',').any(|one| from.is_at(Some(one.trim()), port, own)) {
                return Err(self.refuse(&format!(
                    "\"{}\" reaches {} among several hosts ({host}); give it one host, or exclude the pooler",
                    entry.name, from.host
                )));
            }
            if port == from.port && is_name_of(&host, &from.host).await {
                return Err(self.refuse(&format!(
                    "\"{}\" reaches {} under the name {host}; write the same in both files, or name it as this \
                     side's endpoint in the fleet file, so that it is moved",
                    entry.name, from.host
                )));
            }
        }
        Ok(())
    }

    /// Checks that the running process and the configuration agree on the entries to be moved.
    fn agrees(
        &self,
        files: &Files,
        moved: &[&Database],
        from: &Endpoint,
        explicit: &BTreeSet<String>,
    ) -> Result<()> {
        let own = &self.definition.socket_dir;
        for database in moved {
            let name = if explicit.contains(&database.name) { database.name.as_str() } else { "*" };
            let last = files.entries().filter(|(entry, _)| entry.name == name).last();
            let same = last.is_some_and(|(_, value)| {
                let (host, port) = reached(value);
                from.is_at(host.as_deref(), port, own)
            });
            if !same {
                return Err(self.refuse(&format!(
                    "\"{}\" reaches {} in the running process, but not by {}; RELOAD it first, or correct the file",
                    database.name,
                    database.target(),
                    self.definition.config
                )));
            }
        }
        Ok(())
    }

    /// Checks that the user is an administrator, by a harmless command that only an administrator may give:
    /// RESUME of an entry that does not exist. An existing one might be paused by a switchover right now.
    async fn may_administrate(&mut self) -> Result<()> {
        let answer = self.control().await?.ask(&format!("RESUME {}", quoted(NOBODY))).await;
        match answer {
            Err(error) if error.message.contains("admin access needed") => Err(self.refuse(&format!(
                "user \"{}\" may only look; add it to admin_users in {}",
                self.definition.user, self.definition.config
            ))),
            _ => Ok(()),
        }
    }

    fn left_alone(&self, files: &Files, from: &Endpoint, to: &Endpoint) -> Vec<String> {
        let own = &self.definition.socket_dir;
        let mut notes = Vec::new();
        for (entry, value) in files.entries() {
            let (host, port) = reached(value);
            if from.is_at(host.as_deref(), port, own) && !self.spared.contains(&entry.name) {
                continue;
            }
            let why = if to.is_at(host.as_deref(), port, own) {
                "reaches the other side already"
            } else {
                "reaches neither side"
            };
            notes.push(format!("\"{}\" is left alone: {why}", entry.name));
        }
        notes
    }
}

/// Whether two hosts that are written differently have a common address.
async fn is_name_of(host: &str, other: &str) -> bool {
    let addresses = async |host: &str| -> BTreeSet<std::net::IpAddr> {
        match timeout(RESOLVE, tokio::net::lookup_host((host, 0))).await {
            Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
            _ => BTreeSet::new(),
        }
    };
    if host.starts_with('/') || host == other {
        return false;
    }
    !addresses(host).await.is_disjoint(&addresses(other).await)
}

/// Notes entries with their own minimum pool size. pgleap cannot change that setting for the time of a pause.
fn own_minimum(files: &Files, aliases: &[String]) -> Option<String> {
    let has = |value: &str| {
        let pairs = pairs(value).unwrap_or_default();
        pairs.iter().any(|pair| pair.key == "min_pool_size" && pair.value != "0")
    };
    let moved = files
        .entries()
        .filter(|(entry, value)| (aliases.contains(&entry.name) || entry.name == "*") && has(value));
    let names: Vec<&str> = moved.map(|(entry, _)| entry.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "min_pool_size stands in the entry of {}: a client that comes right after the pause may be turned away once (`server \
             login has been failing`); set it in [pgbouncer] instead",
            names.join(", ")
        )
    })
}

/// Notes what RELOAD would change besides the hosts, because the switchover's RELOAD changes that, too.
fn other_changes(files: &Files, shown: &[Database], settings: &BTreeMap<String, String>) -> Vec<String> {
    let mut what = look::stale_settings(&files.settings, settings);
    for (entry, value) in files.entries().filter(|(entry, _)| entry.name != "*") {
        let (host, port) = reached(value);
        let same = shown
            .iter()
            .any(|database| database.name == entry.name && database.host == host && database.port == port);
        if !same {
            what.push(format!("database \"{}\"", entry.name));
        }
    }
    if what.is_empty() {
        return Vec::new();
    }
    vec![format!(
        "the configuration on disk is not what runs, and RELOAD in the switchover applies it: {}",
        what.join(", ")
    )]
}
