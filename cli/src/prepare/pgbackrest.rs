//! Gives the new cluster the same pgBackRest stanza in another directory of each repository. Until `finish`, its
//! environment overrides the options; then they are written to the configuration. So all commands stay as they are.

use std::path::{Path, PathBuf};

use pgleap_host::patroni::links::{Links, through};
use pgleap_host::patroni::takeover_files::section_of;
use pgleap_proto::node::Node;
use pgleap_system::config::IniOption;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::program::Program;

use super::findings::{Change, Kind};
use super::layout::{Counterpart, Versions};
use super::{read, refusal, word};

const FILES: [&str; 2] = ["/etc/pgbackrest/pgbackrest.conf", "/etc/pgbackrest.conf"];
const INCLUDES: &str = "/etc/pgbackrest/conf.d";
const DEFAULT_REPOSITORY: &str = "/var/lib/pgbackrest";
const HINT: &str =
    "Create a stanza for the new cluster, and name it with prepare_replace; see docs/prepare.md.";

#[derive(Debug, Default)]
pub(super) struct PgBackRest {
    /// The program with the options that select the stanza.
    pub command: String,
    /// As `NAME=VALUE`.
    pub environment: Vec<String>,
    /// What the finish changes.
    pub options: Vec<IniOption>,
    pub stanza: String,
    /// Its configuration.
    pub files: Vec<PathBuf>,
    /// The new directories that the installer's links will lead to.
    pub counterparts: Vec<Counterpart>,
    /// The existing directories in which the new cluster has a repository.
    pub local: Vec<String>,
    /// The old repositories that have a retention.
    pub old: Vec<OldRepository>,
}

#[derive(Debug)]
pub(super) struct OldRepository {
    pub key: u16,
    pub path: String,
    pub retention_type: String,
    pub retention: u32,
}

/// Where the new cluster is.
pub(super) struct Destination<'a> {
    pub new: &'a Node,
    /// The name of a subdirectory that is unique to it.
    pub directory: &'a str,
    pub links: &'a Links,
    pub versions: Versions,
}

/// `None` if the `archive_command` does not run pgBackRest.
pub(super) fn discover(archive_command: &str, destination: &Destination<'_>) -> Result<Option<PgBackRest>> {
    let words = Vec::from_iter(
        archive_command
            .split([' ', '='])
            .map(|one| one.trim_matches(['"', '\'']))
            .filter(|one| !one.is_empty()),
    );
    let Some(program) = words.iter().find(|one| Path::new(one).ends_with("pgbackrest")) else {
        return Ok(None);
    };
    let option = |name: &str| words.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1]);
    let has_paths = words.iter().any(|one| {
        ["--repo", "--spool", "--config-", "PGBACKREST_"].iter().any(|start| one.starts_with(start))
    });
    let stanza = option("--stanza").filter(|_| !has_paths);
    let stanza = stanza.ok_or_else(|| {
        refusal("archive_command names no stanza, or overrides the paths of pgBackRest's configuration", HINT)
    })?;
    let mut command = format!("{} --stanza={}", word(program)?, word(stanza)?);
    let mut files = Vec::from_iter(
        option("--config").or(FILES.into_iter().find(|file| Path::new(file).exists())).map(PathBuf::from),
    );
    match option("--config") {
        Some(file) => command += &format!(" --config={}", word(file)?),
        None => {
            let included =
                Path::new(INCLUDES).read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
            files.extend(included.filter(|file| file.extension().is_some_and(|end| end == "conf")));
        }
    }
    let mut all = Vec::new();
    for file in &files {
        all.extend(parse(&read(file)?, &file.canonicalize().unwrap_or_else(|_| file.clone())));
    }
    Ok(Some(PgBackRest { command, files, ..adapt(&all, stanza, destination)? }))
}

impl PgBackRest {
    /// Its part of the plan.
    pub fn changes(&self) -> Vec<Change> {
        let options = self.options.iter().map(|one| {
            Kind::Files.change(one.file.display(), format!("The finish sets {}={}", one.name, one.value))
        });
        let created = self
            .counterparts
            .iter()
            .map(|one| Kind::Directories.change(&one.directory, "Created for pgBackRest"));
        let old = self.old.iter().map(|one| {
            Kind::Directories.change(&one.path, "The old backups. The cleanup leaves a timer pgbackrest-expire-* that applies their retention, and then removes itself")
        });
        options.chain(created).chain(old).collect()
    }

    /// Fails if it does not know the new version, by creating a stanza for an empty cluster.
    pub async fn check_version(&self, new: &Node) -> Result<()> {
        let Some((program, _)) = self.command.split_once(' ') else { return Ok(()) };
        let scratch =
            tempfile::tempdir_in("/tmp").with_context(|| "could not create a temporary directory")?;
        let at = |option: &str, name: &str| format!("--{option}={}/{name}", scratch.path().display());
        Program::new(format!("{}/initdb", new.bin_dir))
            .args([&at("pgdata", "data"), "--no-sync"])
            .run()
            .await?;
        let paths = [at("pg1-path", "data"), at("repo1-path", "repository"), at("lock-path", "lock")];
        let create = ["--no-config", "--no-online", "--log-level-file=off", "--stanza=test", "stanza-create"];
        Program::new(program).args(paths).args(create).run().await.map(drop).map_err(|error| {
            error
                .context(format!("pgBackRest cannot back up PostgreSQL {}", new.major))
                .with_hint("Update pgBackRest.")
        })
    }
}

fn parse(text: &str, file: &Path) -> Vec<IniOption> {
    let mut section = "";
    let option = |line| {
        section = section_of(line).unwrap_or(section);
        let (name, value) = line.trim().split_once('=').filter(|(name, _)| !name.starts_with('#'))?;
        Some(IniOption {
            file: file.to_owned(),
            section: section.to_owned(),
            name: name.trim().to_owned(),
            value: value.trim().to_owned(),
        })
    };
    text.lines().filter_map(option).collect()
}

fn adapt(all: &[IniOption], stanza: &str, destination: &Destination<'_>) -> Result<PgBackRest> {
    let &Destination { new, directory, links, versions } = destination;
    let own = Vec::from_iter(
        all.iter()
            .filter(|one| ["global", stanza].contains(&one.section.split(':').next().unwrap_or_default())),
    );
    // The first two run on other hosts, and the others are former names.
    let is_unsupported = |name: &str| {
        name.starts_with("repo") && name.ends_with("-host")
            || ["pg1-host", "repo-path", "pg-path", "db-path"].contains(&name)
    };
    if let Some(one) = own.iter().find(|one| {
        is_unsupported(&one.name)
            || one.section.contains(':') && one.name.starts_with("repo") && one.name.ends_with("-path")
    }) {
        return Err(refusal(
            format!(
                "cannot derive a repository from a pgBackRest configuration with {} in [{}]",
                one.name, one.section
            ),
            HINT,
        ));
    }
    let find = |name: &str| {
        own.iter().filter(|one| one.name == name).max_by_key(|one| one.section != "global").copied()
    };
    let first = find("pg1-path")
        .ok_or_else(|| refusal(format!("pgBackRest's stanza {stanza} has no pg1-path"), HINT))?;
    let subdirectory = |name: String, default: &str| {
        let before = find(&name).map_or(default, |one| &one.value).trim_end_matches('/');
        // An earlier upgrade has left such a directory.
        let parent = before
            .rsplit_once("/postgresql-")
            .filter(|(_, end)| end.contains('-') && end.chars().all(|c| c.is_ascii_digit() || c == '-'));
        // Other stanzas keep the global value.
        let place = find(&name)
            .filter(|one| own.len() == all.len() || !one.section.starts_with("global"))
            .unwrap_or(first);
        IniOption {
            name,
            value: format!("{}/{directory}", parent.map_or(before, |(parent, _)| parent)),
            ..place.clone()
        }
    };
    let numbers = |prefix: &str| {
        std::collections::BTreeSet::from_iter(
            own.iter()
                .filter_map(|one| one.name.strip_prefix(prefix)?.split('-').next()?.parse::<u16>().ok()),
        )
    };
    let repositories = Some(numbers("repo")).filter(|all| !all.is_empty()).unwrap_or([1].into());
    let value = |name: &str| find(name).map(|one| one.value.trim_end_matches('/'));
    let mut found = PgBackRest { stanza: stanza.to_owned(), ..PgBackRest::default() };
    // Each option with its value until the finish, and whether the file has to get it then.
    let mut settings = Vec::new();
    let mut relocate = |name: String, default: &str, is_local: bool| {
        let counterpart =
            value(&name).filter(|_| is_local).and_then(|path| versions.counterpart(links, path));
        let option = subdirectory(name, default);
        settings.push(match &counterpart {
            Some(Counterpart { directory, .. }) => (IniOption { value: directory.clone(), ..option }, false),
            None => (option, true),
        });
        found.counterparts.extend(counterpart);
    };
    let mut local = Vec::new();
    for key in repositories {
        let setting = |name: &str| value(&format!("repo{key}-{name}"));
        let is_local = setting("type").is_none_or(|kind| ["posix", "cifs"].contains(&kind));
        relocate(format!("repo{key}-path"), DEFAULT_REPOSITORY, is_local);
        let path = setting("path").unwrap_or(DEFAULT_REPOSITORY);
        let real = Path::new(path).canonicalize().ok().filter(|_| is_local);
        local.extend(is_local.then(|| format!("repo{key}-path")));
        found.old.extend(setting("retention-full").and_then(|number| number.parse().ok()).map(|retention| {
            OldRepository {
                key,
                path: real.map_or_else(
                    || format!("/{}", path.trim_start_matches('/')),
                    |real| real.display().to_string(),
                ),
                retention_type: setting("retention-full-type").unwrap_or("count").to_owned(),
                retention,
            }
        }));
    }
    // The spool directory says which segments are archived, and both clusters use the same names.
    relocate("spool-path".to_owned(), "/var/spool/pgbackrest", true);
    let lock = subdirectory("lock-path".to_owned(), "/tmp/pgbackrest");
    found.environment.push(format!("PGBACKREST_LOCK_PATH={}", lock.value));
    for number in numbers("pg") {
        settings.extend(
            find(&format!("pg{number}-path"))
                .map(|one| (IniOption { value: new.data_dir.clone(), ..one.clone() }, true)),
        );
        found.environment.push(format!("PGBACKREST_PG{number}_PORT={}", new.port));
    }
    for (mut option, is_written) in settings {
        found.environment.push(format!(
            "PGBACKREST_{}={}",
            option.name.to_uppercase().replace('-', "_"),
            option.value
        ));
        found
            .local
            .extend(local.contains(&option.name).then(|| super::parent(&option.value).display().to_string()));
        option.value = through(links, &option.value);
        let is_used = option.name != "spool-path" || find("archive-async").is_some();
        found
            .options
            .extend((is_written && is_used && value(&option.name) != Some(&option.value)).then_some(option));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(text: &str) -> Result<String> {
        let new = Node { data_dir: "/18".into(), ..Node::default() };
        let destination = Destination {
            new: &new,
            directory: "new",
            links: &Links::new(),
            versions: Versions { old: 15, new: 18 },
        };
        let found = adapt(&parse(&format!("{text}\n[a]\npg1-path = /15"), "/f".as_ref()), "a", &destination)?;
        Ok(found.options.iter().map(|one| format!("[{}] {}={} ", one.section, one.name, one.value)).collect())
    }

    #[test]
    fn every_repository_gets_a_subdirectory_and_other_stanzas_keep_theirs() {
        for (text, expected) in [
            ("", "[a] repo1-path=/var/lib/pgbackrest/new"),
            (
                "[global]\nrepo1-path=/r/postgresql-15-2401\n#repo3-path=/x\nrepo2-path=/",
                "[global] repo1-path=/r/new [global] repo2-path=/new",
            ),
            (
                "[global]\nrepo1-path=/r\narchive-async=y\n[b]\npg1-path=/b",
                "[a] repo1-path=/r/new [a] spool-path=/var/spool/pgbackrest/new",
            ),
        ] {
            assert_eq!(options(text).unwrap(), format!("{expected} [a] pg1-path=/18 "));
        }
        assert!(options("[global]\nrepo1-host=backup").unwrap_err().message.contains("repo1-host"));
    }
}
