//! Checks whether a PgBouncer can take part in a switchover, and prepares it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use pgleap_system::error::{Code, Result, StepError};
use tokio::time::timeout;

use super::console::{is_not_admin, open, quoted};
use super::files::Files;
use super::ini::pairs;
use super::repoint::reached;
use super::status::{self, Database};
use super::{Armed, Ends, PgBouncerDriver};
use crate::pooler::driver::SessionPools;
use crate::pooler::endpoint::Endpoint;

/// Timeout for resolving a name. PgBouncer connects to the source all the time, so a name that does not
/// resolve within it is not the source's.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// No entry has this name.
const NONEXISTENT_ENTRY: &str = "pgleap-nobody";

impl PgBouncerDriver {
    /// Checks the running process and its configuration, stages the new configuration, and opens the
    /// connections that the pause needs.
    pub(super) async fn inspect_and_stage(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Armed> {
        self.restore_settings().await?;
        let (files, armed) = self.inspect(ends, sessions).await?;
        let (from, to) = self.places(ends);
        files.stage(&self.config, self.beside(), self.rule(&from, &to))?;
        self.waiting.clear();
        for _ in &armed.aliases {
            self.waiting.push(open(&self.definition).await?);
        }
        Ok(armed)
    }

    /// Checks the running process and its configuration, and changes nothing.
    pub(super) async fn inspect(&mut self, ends: &Ends, sessions: SessionPools) -> Result<(Files, Armed)> {
        let (from, to) = self.places(ends);
        let files = self.files()?;
        let shown = self.databases(&files).await?;
        let console = self.control().await?;
        let settings = status::settings(console).await?;
        let version = status::version(console).await?;
        let session_users = status::session_users(console).await?;
        let explicit: BTreeSet<String> = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let moved = self.at(&shown, &from, &explicit);
        let aliases: Vec<String> = moved.iter().map(|database| database.name.clone()).collect();

        self.check_config_path(&settings)?;
        self.check_has_entries(&files, &from, &aliases)?;
        self.check_no_direct_entries(&files, &from, &self.place(&ends.leader))?;
        self.check_unambiguous(&files, &from).await?;
        self.check_matches_file(&files, &moved, &from, &explicit)?;
        if let Some(database) = moved.iter().find(|database| database.paused) {
            return Err(self
                .refuse(&format!("\"{}\" is already paused, but not by this attempt", database.name))
                .with_hint(
                    "Run RESUME for it on the admin console, or wait until the switchover that paused it ends.",
                ));
        }
        self.check_admin().await?;
        let session_note = status::session_pools(&moved, &settings, &session_users, sessions)
            .map_err(|error| error.context(self.refusal_context()))?;
        let closing = if sessions == SessionPools::Close {
            (status::session_databases(&moved, &settings), session_users)
        } else {
            Default::default()
        };

        let mut notes: Vec<String> =
            session_note.into_iter().chain(status::short_timeout_note(&settings)).collect();
        notes.extend(status::loses_clients(version, ends.from.major, ends.to.major));
        notes.extend(self.unchanged_notes(&files, &from, &to));
        notes.extend(own_minimum(&files, &aliases));
        notes.extend(other_changes(&files, &shown, &settings));
        if moved.iter().any(|database| !explicit.contains(&database.name)) {
            notes.push(
                "databases matched by * are paused only if they are open; a name that is first used during the \
                 pause is not held back, so list the databases by name"
                    .to_owned(),
            );
        }
        (self.closing, self.closing_users) = closing;
        Ok((files, Armed { aliases, notes }))
    }

    fn refusal_context(&self) -> String {
        format!("cannot move pooler {} on host {}", self.name, self.config.host)
    }

    fn refuse(&self, what: &str) -> StepError {
        StepError::new(Code::PoolerNotStaged, what).context(self.refusal_context())
    }

    /// Refuses if the fleet file names the configuration of another process.
    fn check_config_path(&self, settings: &BTreeMap<String, String>) -> Result<()> {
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
        Err(self
            .refuse(&format!(
                "the process at {} port {} reads \"{}\", but the fleet file names \"{}\"",
                self.definition.socket_dir,
                self.definition.port,
                running.display(),
                named.display()
            ))
            .with_hint("Cancel the operation, correct the fleet file and apply it, and start again."))
    }

    fn check_has_entries(&self, files: &Files, from: &Endpoint, aliases: &[String]) -> Result<()> {
        if self.has_entry_at(files, from) || !aliases.is_empty() {
            return Ok(());
        }
        Err(self
            .refuse(&format!(
                "no entry of [databases] in \"{}\" points to {}:{}",
                self.definition.config, from.host, from.port
            ))
            .with_detail("Host names are compared as written.")
            .with_hint("Use the address from the fleet file there, run RELOAD, and retry. A pooler that always leads to its own host needs \"member\" in the fleet file instead."))
    }

    /// Refuses entries that bypass the endpoint and point directly to the source. They would not be moved.
    fn check_no_direct_entries(&self, files: &Files, from: &Endpoint, leader: &Endpoint) -> Result<()> {
        let own = &self.definition.socket_dir;
        let beside = files.entries().find(|(entry, value)| {
            let (host, port) = reached(value);
            let is_at = |place: &Endpoint| place.is_at(host.as_deref(), port, own);
            is_at(leader) && !is_at(from) && !self.excluded.contains(&entry.name)
        });
        let Some((entry, _)) = beside else { return Ok(()) };
        Err(self
            .refuse(&format!(
                "\"{}\" points directly to {}:{}, but the endpoint in the fleet file is {}:{}",
                entry.name, leader.host, leader.port, from.host, from.port
            ))
            .with_hint("Use the endpoint in this entry too, run RELOAD, and retry."))
    }

    /// Refuses entries that may reach the source under another name, or as one of several hosts. pgleap can
    /// neither move such an entry nor leave it as it is.
    async fn check_unambiguous(&self, files: &Files, from: &Endpoint) -> Result<()> {
        let own = &self.definition.socket_dir;
        for (entry, value) in files.entries() {
            let (Some(host), port) = reached(value) else { continue };
            if from.is_at(Some(&host), port, own) || self.excluded.contains(&entry.name) {
                continue;
            }
            if host.contains(',') && host.split(',').any(|one| from.is_at(Some(one.trim()), port, own)) {
                return Err(self
                    .refuse(&format!("\"{}\" lists {} among several hosts ({host})", entry.name, from.host))
                    .with_hint("Give the entry a single host, or exclude the pooler."));
            }
            if port == from.port && is_name_of(&host, &from.host).await {
                return Err(self
                    .refuse(&format!("\"{}\" points to {} under the name {host}", entry.name, from.host))
                    .with_hint(
                        "Use the same name in both files, or declare it as this cluster's endpoint in the \
                         fleet file, so that the entry is moved.",
                    ));
            }
        }
        Ok(())
    }

    /// Checks that the running process and the configuration agree on the entries to be moved.
    fn check_matches_file(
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
                return Err(self
                    .refuse(&format!(
                        "\"{}\" points to {} in the running process, but not in file \"{}\"",
                        database.name,
                        database.target(),
                        self.definition.config
                    ))
                    .with_hint("Run RELOAD first, or correct the file."));
            }
        }
        Ok(())
    }

    /// Checks that the user is an administrator, by a harmless command that only an administrator may give:
    /// RESUME of an entry that does not exist. An existing one might be paused by a switchover right now.
    async fn check_admin(&mut self) -> Result<()> {
        let response = self.control().await?.run(&format!("RESUME {}", quoted(NONEXISTENT_ENTRY))).await;
        match response {
            Err(error) if is_not_admin(&error) => Err(self
                .refuse(&format!(
                    "user \"{}\" has read-only access to the admin console",
                    self.definition.user
                ))
                .with_hint(format!("Add the user to admin_users in \"{}\".", self.definition.config))),
            _ => Ok(()),
        }
    }

    fn unchanged_notes(&self, files: &Files, from: &Endpoint, to: &Endpoint) -> Vec<String> {
        let own = &self.definition.socket_dir;
        let mut notes = Vec::new();
        for (entry, value) in files.entries() {
            let (host, port) = reached(value);
            if from.is_at(host.as_deref(), port, own) && !self.excluded.contains(&entry.name) {
                continue;
            }
            let why = if to.is_at(host.as_deref(), port, own) {
                "it already points to the other cluster"
            } else {
                "it points to neither cluster"
            };
            notes.push(format!("\"{}\" is not changed: {why}", entry.name));
        }
        notes
    }
}

/// Whether two hosts that are written differently have a common address.
async fn is_name_of(host: &str, other: &str) -> bool {
    let addresses = async |host: &str| -> BTreeSet<std::net::IpAddr> {
        match timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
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
            "min_pool_size is set in the entry of {}: a client that connects right after the pause may be \
             rejected once (\"server login has been failing\"); set it in [pgbouncer] instead",
            names.join(", ")
        )
    })
}

/// Notes what RELOAD would change besides the hosts, because the switchover's RELOAD changes that, too.
fn other_changes(files: &Files, shown: &[Database], settings: &BTreeMap<String, String>) -> Vec<String> {
    let mut what = status::stale_settings(&files.settings, settings);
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
        "the configuration on disk differs from the running one, and the switchover's RELOAD will apply it: {}",
        what.join(", ")
    )]
}
