//! Which versions of an extension an installation provides, and what to do with an outdated one.

use std::collections::BTreeSet;

/// The scripts of one extension.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scripts<'a> {
    /// Versions with a script that creates them.
    installs: Vec<&'a str>,
    /// From one version to another.
    updates: Vec<(&'a str, &'a str)>,
}

impl<'a> Scripts<'a> {
    /// Reads the names of scripts without the extension's name: `1.0` creates a version, `1.0--1.1` updates one.
    pub fn of(names: impl IntoIterator<Item = &'a str>) -> Scripts<'a> {
        let mut scripts = Scripts::default();
        for name in names {
            match name.split_once("--") {
                Some(update) => scripts.updates.push(update),
                None => scripts.installs.push(name),
            }
        }
        scripts
    }

    /// Whether there is an update path between two versions.
    pub fn lead(&self, from: &str, to: &str) -> bool {
        let mut reached = BTreeSet::from([from]);
        loop {
            let next = self.updates.iter().find(|(from, to)| reached.contains(from) && !reached.contains(to));
            match next {
                Some((_, version)) => reached.insert(version),
                None => return reached.contains(to),
            };
        }
    }

    /// Whether the version can be created, directly or by updates.
    pub fn provide(&self, version: &str) -> bool {
        self.installs.iter().any(|install| self.lead(install, version))
    }
}

/// An extension whose installed version is not the default of the new installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outdated {
    /// Whether there is an update path to the default version.
    pub has_path: bool,
    /// Whether the new installation also provides the installed version.
    pub provided: bool,
    /// Whether the new installation has a default version.
    pub has_default: bool,
    /// Whether it has tables or sequences.
    pub has_rows: bool,
    /// Whether privileges on its objects were granted or revoked.
    pub has_rights: bool,
    /// Whether it has functions in C.
    pub has_library: bool,
}

/// What to do about such an extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Update it.
    Update,
    /// Keep this version, which works with the new installation.
    Leave,
    /// Drop and recreate it, which loses nothing.
    Recreate,
    /// It needs a manual fix.
    Refuse,
}

impl Outdated {
    /// What to do.
    pub fn decide(&self) -> Decision {
        let can_be_recreated = !self.has_rows && !self.has_rights && self.has_default;
        match (self.has_path, self.provided) {
            _ if self.has_rows && !self.has_library => Decision::Leave,
            (true, _) => Decision::Update,
            (false, true) => Decision::Leave,
            (false, false) if can_be_recreated => Decision::Recreate,
            (false, false) => Decision::Refuse,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_path_spans_several_versions() {
        let scripts =
            Scripts::of(["1.0", "1.0--1.1", "1.1--1.2", "1.2--1.1", "0.9--1.0", "3.0--ANY", "ANY--3.5"]);
        assert!(scripts.lead("0.9", "1.2") && scripts.lead("3.0", "3.5") && scripts.lead("1.2", "1.2"));
        assert!(!scripts.lead("1.2", "0.9") && !scripts.lead("1.0", "3.5"));
        assert!(scripts.provide("1.2") && !scripts.provide("0.9") && !scripts.provide("3.5"));
    }

    #[test]
    fn extension_is_updated_kept_or_recreated() {
        let with = |has_path, provided| Outdated {
            has_path,
            provided,
            has_default: true,
            has_rows: false,
            has_rights: false,
            has_library: true,
        };
        assert_eq!(with(true, false).decide(), Decision::Update);
        assert_eq!(with(true, true).decide(), Decision::Update);
        assert_eq!(with(false, true).decide(), Decision::Leave);
        assert_eq!(with(false, false).decide(), Decision::Recreate);
        for lossy in [
            Outdated { has_rows: true, ..with(false, false) },
            Outdated { has_rights: true, ..with(false, false) },
            Outdated { has_default: false, ..with(false, false) },
        ] {
            assert_eq!(lossy.decide(), Decision::Refuse, "{lossy:?}");
        }
        let tables_only = Outdated { has_rows: true, has_library: false, ..with(true, false) };
        assert_eq!(tables_only.decide(), Decision::Leave);
    }
}
