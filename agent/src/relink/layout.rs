//! Computes how one rsync can see all directories of a relink together. PURE.
//!
//! rsync finds hard links only among the files of one transfer. So one transfer has to contain both the seed
//! and the data directory. Both are named relative to a directory above them: `BASE/./SEED BASE/./DATA`, with
//! `--relative`.

use std::path::{Component, Path, PathBuf};

use pgleap_proto::node::{Node, TablespaceMap};
use pgleap_system::error::{Code, Result, StepError};

/// Two directories, and the nearest directory above both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The directory above both.
    pub base: PathBuf,
    /// The old directory, relative to `base`.
    pub old: String,
    /// The new directory, relative to `base`.
    pub new: String,
}

impl Pair {
    /// Finds the nearest directory above two absolute directories.
    ///
    /// # Errors
    /// When one contains the other, when a path is relative or has `..`, or when it has characters that rsync
    /// would take for a pattern.
    pub fn of(old: &Path, new: &Path) -> Result<Pair> {
        for path in [old, new] {
            check_path(path)?;
        }
        if old.starts_with(new) || new.starts_with(old) {
            return Err(StepError::new(
                Code::RelinkLayout,
                format!("directories {} and {} overlap", old.display(), new.display()),
            )
            .with_hint("Cancel the operation, choose separate directories in the fleet file, apply it, and start again."));
        }
        let shared =
            old.components().zip(new.components()).take_while(|(a, b)| a == b).map(|(a, _)| a).collect();
        let below = |path: &Path| {
            path.strip_prefix(&shared).map(|rest| rest.to_string_lossy().into_owned()).unwrap_or_default()
        };
        Ok(Pair { old: below(old), new: below(new), base: shared })
    }

    /// Both directories for rsync's `--relative`, with `/./` before the part to keep.
    pub fn sources(&self) -> [String; 2] {
        [dotted(&self.base, &self.old), dotted(&self.base, &self.new)]
    }
}

/// `BASE/./BELOW`.
pub fn dotted(base: &Path, below: &str) -> String {
    format!("{}/./{below}", base.to_string_lossy().trim_end_matches('/'))
}

/// Refuses paths that rsync could misread: relative paths, `..`, patterns, and anything unprintable.
pub fn check_path(path: &Path) -> Result<()> {
    let why = match path.to_str() {
        None => "is not valid UTF-8",
        Some(text) if text.chars().any(|c| "*?[]\\".contains(c) || c.is_control()) => {
            "contains control characters, or characters that rsync treats as a pattern (* ? [ ] \\)"
        }
        Some(_) if !path.is_absolute() => "is not absolute",
        Some(_) if path.components().any(|c| matches!(c, Component::ParentDir)) => "contains \"..\"",
        Some(_) => return Ok(()),
    };
    Err(StepError::new(Code::RelinkLayout, format!("{} {why}", path.display())).with_hint(
        "Cancel the operation, choose another directory in the fleet file, apply it, and start again.",
    ))
}

/// Where a tablespace of the primary is on the standby. Translates the path first to that of the old cluster,
/// and then to that of this node. Without a mapping the path stays the same.
pub fn standby_tablespace(primary: &Node, standby: &Node, location: &str) -> String {
    let mapped = |maps: &[TablespaceMap], path: &str, from_to: fn(&TablespaceMap) -> (&str, &str)| {
        let found = maps.iter().map(from_to).find(|(from, _)| *from == path);
        found.map_or(path, |(_, to)| to).to_owned()
    };
    let original = mapped(&primary.tablespaces, location, |map| (&map.to, &map.from));
    mapped(&standby.tablespaces, &original, |map| (&map.from, &map.to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_common_ancestor() {
        let pair = Pair::of(Path::new("/n3/15/main"), Path::new("/n3/18/main")).unwrap();
        assert_eq!(pair.base, Path::new("/n3"));
        assert_eq!(pair.sources(), ["/n3/./15/main", "/n3/./18/main"]);
        let pair = Pair::of(Path::new("/old pg"), Path::new("/new")).unwrap();
        assert_eq!(pair.sources(), ["/./old pg", "/./new"]);
    }

    #[test]
    fn refuses_nested_relative_and_pattern_paths() {
        for (old, new, part) in [
            ("/n3", "/n3/18", "/n3 and /n3/18"),
            ("/n3/18", "/n3/18", "/n3/18 and /n3/18"),
            ("n3/15", "/n3/18", "not absolute"),
            ("/n3/15", "/n3/../18", "\"..\""),
            ("/n3/1*5", "/n3/18", "pattern"),
            ("/n3/15\n", "/n3/18", "control"),
        ] {
            let error = Pair::of(Path::new(old), Path::new(new)).unwrap_err();
            assert!(error.is(Code::RelinkLayout) && error.message.contains(part), "{old} {new}: {error}");
        }
    }

    #[test]
    fn tablespaces_go_through_the_old_clusters_path() {
        let node = |to: &str| Node {
            tablespaces: vec![TablespaceMap { from: "/ts/a".into(), to: to.into() }],
            ..Node::default()
        };
        let plain = Node::default();
        assert_eq!(standby_tablespace(&node("/n3/a"), &node("/n4/a"), "/n3/a"), "/n4/a");
        assert_eq!(standby_tablespace(&plain, &node("/n4/a"), "/ts/a"), "/n4/a");
        assert_eq!(standby_tablespace(&node("/n3/a"), &plain, "/n3/a"), "/ts/a");
        assert_eq!(standby_tablespace(&plain, &plain, "/ts/b"), "/ts/b");
    }
}
