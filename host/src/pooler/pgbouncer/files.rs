//! Reads the configuration on disk with every file that it includes. Writes the new text beside each file,
//! and puts it in place by a rename.
//!
//! pgleap keeps the original beside each file (`.pgleap-OPERATION.orig`). Pointing back restores exactly
//! these bytes, unless the file was edited in the meantime.

use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};

use pgleap_system::config::AgentConfig;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::ini::{Entry, Item, items, pairs};
use super::repoint::Rule;
use crate::pooler::config_file::{BackupNames, read, unreadable, write_like};

/// PgBouncer follows includes to this depth.
const MAX_INCLUDE_DEPTH: usize = 10;

/// One file of the configuration.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    /// The real path. Symbolic links are followed, so that a rename does not replace a link.
    pub path: PathBuf,
    text: String,
    /// The entries of `[databases]`.
    entries: Vec<Entry>,
    /// The section that is open at the beginning of the file, and the one after each file that it includes.
    sections: Vec<String>,
    metadata: Metadata,
}

/// The whole configuration.
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// In the order in which PgBouncer reads them.
    pub files: Vec<ConfigFile>,
    /// The settings of `[pgbouncer]`, in the order in which PgBouncer reads them.
    pub settings: Vec<(String, String)>,
    /// The options of each entry in `[users]`.
    pub users: Vec<String>,
}

impl Files {
    /// Reads a configuration file and what it includes.
    pub fn load(config: &AgentConfig, path: &str) -> Result<Files> {
        let mut files = Files::default();
        files.read(config, Path::new(path), &mut String::new(), 0)?;
        Ok(files)
    }

    fn read(&mut self, config: &AgentConfig, path: &Path, section: &mut String, depth: usize) -> Result<()> {
        let invalid = |message: String| StepError::new(Code::PoolerConfigurationFile, message);
        if path.is_relative() {
            return Err(invalid(format!(
                "the pooler configuration includes the relative path \"{}\"",
                path.display()
            ))
            .with_detail("PgBouncer resolves it against the directory in which it was started.")
            .with_hint("Use an absolute path."));
        }
        if depth > MAX_INCLUDE_DEPTH {
            return Err(invalid(format!("includes are nested too deeply at file \"{}\"", path.display())));
        }
        let path = path.canonicalize().map_err(|error| unreadable(config, path, &error))?;
        if self.files.iter().any(|known| known.path == path) {
            return Err(invalid(format!("file \"{}\" is included twice", path.display()))
                .with_detail("Its entries would be ambiguous.")
                .with_hint("Include it only once."));
        }
        let metadata = fs::metadata(&path).map_err(|error| unreadable(config, &path, &error))?;
        let text = read(config, &path, &metadata)?;
        let refuse = |what| {
            invalid(format!("syntax error in file \"{}\", {what}", path.display()))
                .with_detail("PgBouncer would also reject this file.")
        };
        let at = self.files.len();
        let file = ConfigFile {
            path: path.clone(),
            text,
            entries: Vec::new(),
            sections: vec![section.clone()],
            metadata,
        };
        self.files.push(file.clone());
        let (mut entries, mut sections) = (Vec::new(), file.sections);
        for item in items(&file.text).map_err(refuse)? {
            match item {
                Item::Section(name) => *section = name,
                Item::Include(path) => {
                    self.read(config, Path::new(&path), section, depth + 1)?;
                    sections.push(section.clone());
                }
                Item::Entry(entry) => {
                    let value = file.text.get(entry.value.clone()).unwrap_or_default();
                    match section.as_str() {
                        "databases" => {
                            pairs(value).map_err(|what| refuse(format!("line {}: {what}", entry.line)))?;
                            entries.push(entry);
                        }
                        "pgbouncer" => self.settings.push((entry.name, value.to_owned())),
                        "users" => self.users.push(value.to_owned()),
                        _ => {}
                    }
                }
            }
        }
        if let Some(file) = self.files.get_mut(at) {
            (file.entries, file.sections) = (entries, sections);
        }
        Ok(())
    }

    /// Every entry with its connection string.
    pub fn entries(&self) -> impl Iterator<Item = (&Entry, &str)> {
        self.files.iter().flat_map(|file| {
            file.entries.iter().map(|entry| (entry, file.text.get(entry.value.clone()).unwrap_or_default()))
        })
    }

    /// Writes the moved text of each file beside it, so that [`Files::point`] needs only a rename.
    pub fn stage(&self, config: &AgentConfig, beside: BackupNames<'_>, rule: Rule<'_>) -> Result<()> {
        for (file, text) in self.moved(beside, rule) {
            config.confine(&file.path.to_string_lossy())?;
            file.write(&beside.staged(&file.path), &text)?;
        }
        Ok(())
    }

    /// Puts the moved text of each file in its place. Returns the changed files; [`sync`] makes the change
    /// durable.
    pub fn point(
        &self,
        config: &AgentConfig,
        beside: BackupNames<'_>,
        rule: Rule<'_>,
    ) -> Result<Vec<PathBuf>> {
        let mut changed = Vec::new();
        for (file, text) in self.moved(beside, rule) {
            config.confine(&file.path.to_string_lossy())?;
            let staged = beside.staged(&file.path);
            if !fs::read_to_string(&staged).is_ok_and(|there| there == text) {
                file.write(&staged, &text)?;
            }
            durable::replace(&staged, &file.path)
                .with_context(|| format!("could not replace file \"{}\"", file.path.display()))?;
            changed.push(file.path.clone());
        }
        Ok(changed)
    }

    /// Applies [`Rule::with_auth_user`], and returns the changed files.
    pub fn set_auth_user(
        &self,
        config: &AgentConfig,
        rule: Rule<'_>,
        is_remote: bool,
    ) -> Result<Vec<PathBuf>> {
        let mut changed = Vec::new();
        for file in &self.files {
            let Some(text) = rule.with_auth_user(&file.text, &file.entries, is_remote) else { continue };
            config.confine(&file.path.to_string_lossy())?;
            durable::rewrite(&file.path, text.as_bytes())
                .with_context(|| format!("could not replace file \"{}\"", file.path.display()))?;
            changed.push(file.path.clone());
        }
        Ok(changed)
    }

    /// The entries of the files that change, each with the connection string that it has afterwards.
    pub fn moved_entries(&self, beside: BackupNames<'_>, rule: Rule<'_>) -> Vec<(String, String)> {
        let of_file = |(file, text): (&ConfigFile, String)| {
            let entries = file.entries_of(&text).unwrap_or_default().into_iter();
            entries.map(move |entry| (entry.name, text.get(entry.value).unwrap_or_default().to_owned()))
        };
        self.moved(beside, rule).flat_map(of_file).collect()
    }

    /// The files that change, with their new text.
    fn moved<'a>(
        &'a self,
        beside: BackupNames<'a>,
        rule: Rule<'a>,
    ) -> impl Iterator<Item = (&'a ConfigFile, String)> {
        self.files.iter().filter_map(move |file| {
            let text = rule.apply(&file.text, &file.entries)?;
            Some((
                file,
                file.original(beside, rule).or_else(|| file.original_entries(beside, rule)).unwrap_or(text),
            ))
        })
    }

    /// Backs up each file that the rule changes, unless a backup exists.
    pub fn keep(&self, config: &AgentConfig, beside: BackupNames<'_>, rule: Rule<'_>) -> Result<()> {
        for file in self.files.iter().filter(|file| rule.apply(&file.text, &file.entries).is_some()) {
            config.confine(&file.path.to_string_lossy())?;
            let orig = beside.orig(&file.path);
            if orig.exists() {
                continue;
            }
            let staged = beside.staged(&file.path);
            file.write(&staged, &file.text)?;
            // A link never replaces the copy of another pooler that shares the file.
            match fs::hard_link(&staged, &orig) {
                Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                    return Err(error)
                        .with_context(|| format!("could not create file \"{}\"", orig.display()));
                }
                _ => fs::remove_file(&staged)
                    .with_context(|| format!("could not remove file \"{}\"", staged.display()))?,
            }
        }
        sync(self.files.iter().map(|file| file.path.as_path()))
    }

    /// Removes the files that [`Files::stage`] has written.
    pub fn unstage(&self, beside: BackupNames<'_>) {
        for file in &self.files {
            // A rename has usually taken the file away. A file that stays is overwritten by the next staging.
            let _ = fs::remove_file(beside.staged(&file.path));
        }
    }

    /// Removes the copies of [`Files::keep`], and everything else that the operation has left.
    pub fn forget(&self, beside: BackupNames<'_>) -> Result<()> {
        self.unstage(beside);
        for file in &self.files {
            let orig = beside.orig(&file.path);
            durable::remove(&orig)
                .with_context(|| format!("could not remove file \"{}\"", orig.display()))?;
        }
        Ok(())
    }
}

impl ConfigFile {
    /// The new text as it follows from the backup, unless the file was edited in the meantime.
    fn original(&self, beside: BackupNames<'_>, rule: Rule<'_>) -> Option<String> {
        let backup = fs::read_to_string(beside.orig(&self.path)).ok()?;
        let (home, entries) = (rule.home.unwrap_or(rule.to), self.entries_of(&backup)?);
        let toward = |to| Rule { from: home, to, ..rule }.apply(&backup, &entries);
        rule.from.each().find(|there| toward(there).as_ref() == Some(&self.text))?;
        if home == rule.to { Some(backup) } else { toward(rule.to) }
    }

    /// The same for each entry of a member's edited file. One that has led to another host no longer says whether it used the socket.
    fn original_entries(&self, beside: BackupNames<'_>, rule: Rule<'_>) -> Option<String> {
        let (home, backup) = (rule.home?, fs::read_to_string(beside.orig(&self.path)).ok()?);
        let (originals, mut text) = (self.entries_of(&backup)?, self.text.clone());
        for entry in self.entries.iter().rev().filter(|entry| rule.moves(&self.text, entry)) {
            let apply = |rule: Rule<'_>, value: &str| {
                rule.apply(value, &[Entry { value: 0..value.len(), ..entry.clone() }])
            };
            let current = self.text.get(entry.value.clone())?;
            let restored = || {
                let original =
                    backup.get(originals.iter().rfind(|one| one.name == entry.name)?.value.clone())?;
                let toward = |to| apply(Rule { from: home, to, ..rule }, original);
                rule.from.each().find(|there| toward(there).as_deref() == Some(current))?;
                toward(rule.to)
            };
            text.replace_range(entry.value.clone(), &restored().or_else(|| apply(rule, current))?);
        }
        Some(text)
    }

    /// The entries of `[databases]` in another text of this file.
    fn entries_of(&self, text: &str) -> Option<Vec<Entry>> {
        let mut sections = self.sections.iter();
        let mut section = sections.next()?.clone();
        let mut entries = Vec::new();
        for item in items(text).ok()? {
            match item {
                Item::Section(name) => section = name,
                Item::Include(_) => section = sections.next()?.clone(),
                Item::Entry(entry) if section == "databases" => entries.push(entry),
                Item::Entry(_) => {}
            }
        }
        Some(entries)
    }

    fn write(&self, path: &Path, text: &str) -> Result<()> {
        write_like(path, text, &self.path, &self.metadata)
    }
}

/// Makes renames of these files durable.
pub fn sync<'p>(paths: impl Iterator<Item = &'p Path>) -> Result<()> {
    let mut done: Vec<&Path> = Vec::new();
    for path in paths {
        let Some(parent) = path.parent() else { continue };
        if !done.contains(&parent) {
            durable::sync_parent(path)
                .with_context(|| format!("could not fsync directory \"{}\"", parent.display()))?;
            done.push(parent);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pooler::endpoint::Endpoint;

    #[test]
    fn poolers_that_share_a_file_back_it_up_concurrently() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        let shared = "[databases]\nshop = host=127.0.0.1 port=1\n";
        let config = AgentConfig {
            host: "p1".into(),
            listen: "127.0.0.1:0".parse().unwrap(),
            state_dir: at("state"),
            tls_dir: at("tls"),
            roots: vec![directory.path().to_owned()],
            health_listen: None,
            agent_check_listen: None,
            installation: Default::default(),
            max_saved_size: None,
            start_triggers: Default::default(),
            programs: Vec::new(),
            hook: Vec::new(),
            archive: Vec::new(),
            patroni: Vec::new(),
        };
        fs::write(at("databases.ini"), shared).unwrap();
        for pooler in ["a", "b", "c"] {
            let text = format!("%include {}\n", at("databases.ini").display());
            fs::write(at(pooler), text).unwrap();
        }
        let backup = at("databases.ini.pgleap-op.orig");
        for _ in 0..50 {
            let start = std::sync::Barrier::new(3);
            std::thread::scope(|scope| {
                for pooler in ["a", "b", "c"] {
                    let (start, config, path) = (&start, &config, at(pooler));
                    scope.spawn(move || {
                        let files = Files::load(config, &path.to_string_lossy()).unwrap();
                        let (from, to, excluded) = (place(1), place(2), Default::default());
                        let rule = Rule {
                            from: &from,
                            to: &to,
                            excluded: &excluded,
                            own_socket_dir: "",
                            home: None,
                            remote_auth_user: "",
                        };
                        start.wait();
                        let beside = BackupNames { operation: "op", pooler };
                        files.keep(config, beside, rule).unwrap();
                    });
                }
            });
            assert_eq!(fs::read_to_string(&backup).unwrap(), shared);
            let left = fs::read_dir(directory.path()).unwrap().count();
            assert_eq!(left, 5, "three poolers, the shared file, and its backup");
            fs::remove_file(&backup).unwrap();
        }
    }

    fn place(port: u32) -> Endpoint {
        Endpoint { host: "127.0.0.1".into(), port, ..Endpoint::default() }
    }

    #[test]
    fn entry_returns_from_another_host_as_it_was_although_the_file_was_edited() {
        let root = tempfile::tempdir().unwrap();
        let (path, beside) = (root.path().join("p.ini"), BackupNames { operation: "op", pooler: "p" });
        let config =
            AgentConfig { roots: vec![root.path().canonicalize().unwrap()], ..AgentConfig::of_host("h") };
        let remote =
            crate::pooler::endpoint::Endpoint { host: "other".into(), port: 5433, ..Default::default() };
        let home = crate::pooler::endpoint::Endpoint {
            host: "own".into(),
            port: 5432,
            socket_dir: Some("/run".into()),
            ..Default::default()
        };
        let rule = Rule {
            from: &home,
            to: &remote,
            excluded: &Default::default(),
            own_socket_dir: "",
            home: Some(&home),
            remote_auth_user: "r",
        };
        let load = || Files::load(&config, path.to_str().unwrap()).unwrap();
        fs::write(&path, "[databases]\na = host=127.0.0.1\n").unwrap();
        load().keep(&config, beside, rule).unwrap();
        load().point(&config, beside, rule).unwrap();
        assert_eq!(load().files[0].text, "[databases]\na = host=other port=5433 auth_user='r'\n");
        fs::write(&path, format!("{}; edited", load().files[0].text)).unwrap();
        load().point(&config, beside, Rule { from: &remote, to: &home, ..rule }).unwrap();
        assert_eq!(load().files[0].text, "[databases]\na = host=127.0.0.1\n; edited");
    }
}
