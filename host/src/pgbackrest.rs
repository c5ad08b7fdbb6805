//! Reads pgBackRest's repositories, to find out whether a cluster could archive to them and be restored from them.

use std::collections::BTreeSet;
use std::time::Duration;

use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::program::Program;
use serde::Deserialize;

/// A repository may be a slow object store.
const TIMEOUT: Duration = Duration::from_secs(300);

/// pgBackRest with the options that select a stanza.
#[derive(Debug, Clone, Copy)]
pub struct PgBackRest<'a>(pub &'a [String]);

/// A stanza in `info --output=json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Stanza {
    name: String,
    db: Vec<Database>,
    backup: Vec<Backup>,
    repo: Vec<Repository>,
}

#[derive(Debug, Deserialize)]
struct Repository {
    key: u32,
}

/// An entry in a repository's history of clusters.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Database {
    id: u32,
    repo_key: u32,
    system_id: u64,
    version: String,
}

/// A completed backup.
#[derive(Debug, Deserialize)]
pub struct Backup {
    /// Its name.
    pub label: String,
    /// When it was taken.
    pub timestamp: Span<i64>,
    /// Absent in an offline backup.
    archive: Span<Option<String>>,
    database: Owner,
}

/// From the start of a backup to its end.
#[derive(Debug, Deserialize)]
pub struct Span<T> {
    /// The start.
    pub start: T,
    /// The end.
    pub stop: T,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Owner {
    id: u32,
    repo_key: u32,
}

impl Stanza {
    /// A repository accepts WAL only from the last cluster of its history.
    fn current(&self, repository: u32) -> Option<&Database> {
        self.db.iter().filter(|one| one.repo_key == repository).max_by_key(|one| one.id)
    }

    /// Whether every repository accepts the WAL of this cluster.
    pub fn accepts(&self, system_identifier: u64) -> bool {
        let is_own =
            |one: &Repository| self.current(one.key).is_some_and(|db| db.system_id == system_identifier);
        !self.repo.is_empty() && self.repo.iter().all(is_own)
    }

    /// The latest backup of this cluster.
    pub fn latest(&self, system_identifier: u64) -> Option<&Backup> {
        let is_own = |Backup { database: owner, .. }: &&Backup| {
            self.current(owner.repo_key)
                .is_some_and(|db| (db.id, db.system_id) == (owner.id, system_identifier))
        };
        self.backup.iter().filter(is_own).max_by_key(|one| one.timestamp.stop)
    }
}

impl PgBackRest<'_> {
    async fn run(self, arguments: &[&str]) -> Result<String> {
        let (program, options) =
            self.0.split_first().ok_or_else(|| StepError::unspecified("no program is named"))?;
        let quiet = ["--log-level-console=off", "--log-level-stderr=error"];
        let program = Program::new(program).args(options).args(quiet).args(arguments.iter().copied());
        Ok(program.within(TIMEOUT).run().await?.stdout)
    }

    /// The command that an operator would type.
    pub fn line(self, command: &str) -> String {
        format!("{} {command}", self.0.join(" "))
    }

    /// What the repositories contain.
    pub async fn stanza(self) -> Result<Stanza> {
        let context = || "could not read pgBackRest's repository";
        let printed = self.run(&["--output=json", "info"]).await.with_context(context)?;
        Ok(serde_json::from_str::<Vec<Stanza>>(&printed).with_context(context)?.pop().unwrap_or_default())
    }

    /// Creates the stanza where it is missing. This also works on a standby.
    pub async fn create_stanza(self) -> Result<()> {
        let stanza = self.stanza().await?;
        if stanza.repo.is_empty() || stanza.repo.iter().any(|one| stanza.current(one.key).is_none()) {
            self.run(&["--no-online", "--log-level-file=off", "stanza-create"]).await?;
        }
        Ok(())
    }

    /// The first segment from the start of the backup to `last` that its repository lacks, without the timeline.
    pub async fn missing_wal(
        self,
        stanza: &Stanza,
        backup: &Backup,
        last: &str,
        segment_size: u64,
    ) -> Result<Option<String>> {
        let Owner { id, repo_key } = backup.database;
        let version = stanza.current(repo_key).map_or("", |db| &db.version);
        let directory = format!("archive/{}/{version}-{id}", stanza.name);
        let listed = self.run(&[&format!("--repo={repo_key}"), "--recurse", "repo-ls", &directory]).await;
        let listed = listed.with_context(|| "could not list the archived WAL")?;
        let Span { start: Some(start), stop: Some(stop) } = &backup.archive else { return Ok(None) };
        Ok(first_gap(&listed, [start, stop, last], segment_size))
    }
}

/// A former primary's own repository lacks the WAL of its time as a standby.
fn first_gap(listed: &str, [start, stop, last]: [&str; 3], segment_size: u64) -> Option<String> {
    let per_id = (1 << 32) / segment_size.max(1);
    let number = |name: &str| {
        let part = |from| u64::from_str_radix(name.get(from..from + 8)?, 16).ok();
        Some(part(8)? * per_id + part(16)?)
    };
    // A segment's name is followed by its checksum.
    let names = listed.lines().filter_map(|path| Some(path.rsplit_once('/')?.1.split_once('-')?.0));
    let archived = BTreeSet::from_iter(names.filter(|name| name.len() == 24).filter_map(number));
    let end = number(stop).max(number(last).filter(|_| last.len() == 24))?;
    let missing = (number(start)?..=end).find(|segment| !archived.contains(segment))?;
    Some(format!("{:08X}{:08X}", missing / per_id, missing % per_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_must_be_complete_across_timelines() {
        let name = |timeline: u32, id: u32, segment: u32| format!("{timeline:08X}{id:08X}{segment:08X}");
        let files =
            [name(1, 0, 0xFE), name(1, 0, 0xFF), name(2, 1, 0), name(2, 1, 1) + ".partial", name(3, 1, 2)];
        let listed = String::from_iter(files.iter().map(|file| format!("dir/{file}-abc.zst\n")));
        let gap = |last: &str| first_gap(&listed, [&files[0], &files[1], last], 16 << 20);
        assert_eq!([gap(&files[2]), gap("00000002.history"), gap("")], [None, None, None]);
        assert_eq!(gap(&files[4]).as_deref(), Some("0000000100000001"));
    }

    #[test]
    fn only_the_current_cluster_of_a_repository_counts() {
        let backup = |id, stop| {
            serde_json::json!({"label": "F", "timestamp": {"start": 0, "stop": stop},
                "archive": {"start": null, "stop": null}, "database": {"id": id, "repo-key": 1}})
        };
        let database =
            |id, system| serde_json::json!({"id": id, "repo-key": 1, "system-id": system, "version": "18"});
        let mut stanza: Stanza = serde_json::from_value(serde_json::json!({
            "db": [database(1, 15), database(2, 18)], "repo": [{"key": 1}], "backup": [backup(2, 5), backup(1, 9)],
        }))
        .unwrap();
        assert!(stanza.accepts(18) && !stanza.accepts(15) && stanza.latest(15).is_none());
        assert_eq!(stanza.latest(18).unwrap().timestamp.stop, 5);
        stanza.repo.push(Repository { key: 2 });
        assert!(!stanza.accepts(18) && !Stanza::default().accepts(18));
    }
}
