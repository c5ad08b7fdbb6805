//! Facts about the binaries of one bin directory: which exist, their version, and their extensions and
//! libraries.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess};
use pgleap_common::pg_version::PgVersion;
use pgleap_host::pg;
use pgleap_proto::agent::{BinariesFacts, ExtensionVersions};
use pgleap_proto::node::Node;

/// Programs that the agent starts, on one node or another.
const NEEDED: [&str; 14] = [
    "initdb",
    "pg_basebackup",
    "pg_config",
    "pg_controldata",
    "pg_ctl",
    "pg_dump",
    "pg_dumpall",
    "pg_resetwal",
    "pg_restore",
    "pg_upgrade",
    "pg_waldump",
    "postgres",
    "psql",
    "vacuumdb",
];

pub(super) async fn facts(node: &Node) -> BinariesFacts {
    // Nothing uses the programs that have other names in version 9.6.
    let is_renamed = |name: &str| PgVersion(node.major).needs_pglogical() && name.contains("wal");
    let missing = NEEDED.iter().filter(|name| !is_renamed(name)).filter(|name| {
        let path = Path::new(&node.bin_dir).join(name);
        !path.is_file() || eaccess(&path, AccessFlags::X_OK).is_err()
    });
    let mut facts = BinariesFacts {
        bin_dir: node.bin_dir.clone(),
        missing: missing.map(|name| (*name).to_owned()).collect(),
        ..Default::default()
    };
    if facts.missing.iter().any(|name| name == "postgres") {
        return facts;
    }
    match pg::program(node, "postgres").arg("--version").run().await {
        Ok(printed) => {
            facts.version = printed.stdout.trim().trim_start_matches("postgres (PostgreSQL) ").to_owned();
            facts.version_num = version_num(&facts.version);
        }
        Err(error) => facts.missing.push(format!("postgres ({error})")),
    }
    facts.icu_version = tokio::fs::read(Path::new(&node.bin_dir).join("postgres"))
        .await
        .ok()
        .and_then(|program| icu_version(&program))
        .unwrap_or_default();
    if let Ok(printed) = pg::program(node, "pg_config").args(["--sharedir", "--pkglibdir"]).run().await {
        let mut lines = printed.stdout.lines();
        let share = lines.next().unwrap_or_default();
        facts.extensions_available = stems(&Path::new(share).join("extension"), "control");
        let mut scripts = Scripts::new();
        let versions =
            facts.extensions_available.iter().map(|name| versions(Path::new(share), name, &mut scripts));
        facts.extension_versions = versions.collect();
        facts.text_search_files = entries(&Path::new(share).join("tsearch_data"));
        facts.libraries_available = stems(Path::new(lines.next().unwrap_or_default()), "so");
    }
    facts
}

/// `18.6 (Debian …)` -> 180006, as `server_version_num`; 0 for text in another form.
fn version_num(version: &str) -> u32 {
    let number = version.split_whitespace().next().unwrap_or_default();
    let (major, minor) = number.split_once('.').unwrap_or((number, "0"));
    // "19beta1", "19devel"
    let major: String = major.chars().take_while(char::is_ascii_digit).collect();
    // Before version 10, there are three parts.
    let minor = minor.split('.').fold(0, |sum: u32, part| sum * 100 + part.parse::<u32>().unwrap_or(0));
    major.parse::<u32>().map_or(0, |major| major * 10_000 + minor)
}

/// The major version in the name of the ICU library that a program needs: `libicui18n.so.72`. This works
/// without a running server, and before the upgrade none of the new major can run.
fn icu_version(program: &[u8]) -> Option<String> {
    const NEEDED: &[u8] = b"libicui18n.so.";
    let at = memchr::memmem::find(program, NEEDED)?;
    let digits = program[at + NEEDED.len()..].iter().take_while(|byte| byte.is_ascii_digit());
    let version: String = digits.map(|byte| char::from(*byte)).collect();
    (!version.is_empty()).then_some(version)
}

/// The scripts in each directory that has been listed. Most extensions share one, which can hold thousands.
type Scripts = HashMap<PathBuf, Vec<String>>;

/// The versions of an extension, by its control file and the names of its scripts.
fn versions(share: &Path, name: &str, scripts: &mut Scripts) -> ExtensionVersions {
    let control = std::fs::read_to_string(share.join("extension").join(name).with_extension("control"));
    let control = control.unwrap_or_default();
    let setting = |key: &str| {
        let mut values = control
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix(key)?.trim_start().strip_prefix('='));
        values.next_back().and_then(|value| value.split('\'').nth(1)).unwrap_or_default().to_owned()
    };
    // Relative to the directory of shared files, or absolute.
    let directory = Some(setting("directory")).filter(|directory| !directory.is_empty());
    let directory = share.join(directory.as_deref().unwrap_or("extension"));
    let scripts = scripts.entry(directory).or_insert_with_key(|directory| stems(directory, "sql"));
    let own = scripts.iter().filter_map(|script| script.strip_prefix(name)?.strip_prefix("--"));
    ExtensionVersions {
        name: name.to_owned(),
        default_version: setting("default_version"),
        scripts: own.map(str::to_owned).collect(),
    }
}

/// Names of everything in a directory.
fn entries(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Names of the files with that extension, without the extension, sorted.
fn stems(directory: &Path, extension: &str) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let mut names: Vec<String> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|e| e == extension))
        .filter_map(|path| path.file_stem().map(|s| s.to_string_lossy().into_owned()))
        .collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::{Node, Scripts, facts, icu_version, version_num, versions};

    #[tokio::test]
    async fn reports_a_missing_pg_waldump() {
        let empty = tempfile::tempdir().unwrap();
        let node = Node { bin_dir: empty.path().display().to_string(), ..Node::default() };
        assert!(facts(&node).await.missing.iter().any(|name| name == "pg_waldump"));
    }

    #[test]
    fn reads_which_icu_is_needed() {
        assert_eq!(icu_version(b"\0libicuuc.so.72\0libicui18n.so.72\0libc.so.6\0").as_deref(), Some("72"));
        assert_eq!(icu_version(b"\0libc.so.6\0"), None);
        assert_eq!(icu_version(b"libicui18n.so."), None);
    }

    #[test]
    fn versions_of_an_extension_come_from_its_scripts() {
        let share = tempfile::tempdir().unwrap();
        let of = |directory: &str, names: &[&str]| {
            std::fs::create_dir_all(share.path().join(directory)).unwrap();
            names
                .iter()
                .for_each(|name| std::fs::write(share.path().join(directory).join(name), "").unwrap());
        };
        of("extension", &["a--1.0.sql", "a--1.0--1.1.sql", "ab--2.0.sql", "a.txt"]);
        of("contrib", &["b--3.sql"]);
        let control =
            |name: &str, text: &str| std::fs::write(share.path().join("extension").join(name), text).unwrap();
        control("a.control", "comment = 'x'\n  default_version='1.1' # of this release\n");
        control("b.control", "directory = 'contrib'\ndefault_version = '3'\n");
        let mut scripts = Scripts::new();
        let a = versions(share.path(), "a", &mut scripts);
        assert_eq!(
            (a.default_version.as_str(), a.scripts),
            ("1.1", vec!["1.0".to_owned(), "1.0--1.1".to_owned()])
        );
        assert_eq!(versions(share.path(), "b", &mut scripts).scripts, ["3"]);
    }

    #[test]
    fn reads_versions() {
        assert_eq!(version_num("15.18 (Debian 15.18-0+deb12u1)"), 150_018);
        assert_eq!(version_num("18.6"), 180_006);
        assert_eq!(version_num("9.6.24"), 90_624);
        assert_eq!(version_num("19beta1"), 190_000);
        assert_eq!(version_num("garbage"), 0);
    }
}
