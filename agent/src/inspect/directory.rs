//! Facts about a directory that is or will be used: whether it exists, is empty and writable, its device, and
//! the free space.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, eaccess};
use pgleap_host::pg::data_dir::is_wal;
use pgleap_host::pg::marker::first_entry;
use pgleap_proto::agent::DirectoryFacts;
use pgleap_system::config::AgentConfig;

pub(super) fn facts(config: &AgentConfig, path: &str) -> DirectoryFacts {
    let directory = Path::new(path);
    let exists = directory.is_dir();
    let existing = nearest_existing(directory);
    let space = statvfs(&existing).ok();
    DirectoryFacts {
        path: path.to_owned(),
        exists,
        empty: exists && first_entry(directory).is_ok_and(|first| first.is_none()),
        writable: existing.is_dir() && eaccess(&existing, AccessFlags::W_OK | AccessFlags::X_OK).is_ok(),
        device: std::fs::metadata(&existing).map(|m| m.dev()).unwrap_or(0),
        free_bytes: space.as_ref().map_or(0, |r| r.blocks_available().saturating_mul(r.fragment_size())),
        total_bytes: space.as_ref().map_or(0, |r| r.blocks().saturating_mul(r.fragment_size())),
        free_inodes: space.as_ref().map_or(0, |r| r.files_available()),
        allowed: config.allows(directory),
        hanging: String::new(),
    }
}

/// The facts of a new node's WAL directory, or of a server's directory that contains it once links are resolved.
pub(super) fn wal_facts(config: &AgentConfig, path: &str) -> DirectoryFacts {
    let Some(owner) = enclosing_server(Path::new(path)) else { return facts(config, path) };
    facts(config, &owner.to_string_lossy())
}

fn enclosing_server(path: &Path) -> Option<PathBuf> {
    path.ancestors().filter_map(|named| named.canonicalize().ok()).find_map(|resolved| {
        let owner = resolved.ancestors().find_map(|one| match one.parent() {
            Some(parent) if is_wal(one) && parent.join("archive_status").exists() => Some(parent),
            _ => one.join("PG_VERSION").exists().then_some(one),
        });
        owner.map(Path::to_owned)
    })
}

/// The directory itself, or its nearest existing parent.
fn nearest_existing(path: &Path) -> PathBuf {
    path.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/")).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_directory_is_described_by_its_parent() {
        let root = tempfile::tempdir().unwrap();
        let config = AgentConfig {
            host: "h".into(),
            listen: ([127, 0, 0, 1], 0).into(),
            state_dir: "/s".into(),
            tls_dir: "/t".into(),
            roots: vec![root.path().to_owned()],
            hook: Vec::new(),
            archive: Vec::new(),
            patroni: Vec::new(),
            health_listen: None,
            agent_check_listen: None,
            installation: Default::default(),
            max_saved_size: None,
            start_triggers: Default::default(),
            programs: Vec::new(),
        };
        let deep = root.path().join("a/b/c");
        let absent = facts(&config, &deep.to_string_lossy());
        assert!(!absent.exists && !absent.empty && absent.writable && absent.allowed);
        assert_eq!(absent.device, std::fs::metadata(root.path()).unwrap().dev());
        assert!(absent.free_bytes > 0);

        std::fs::create_dir_all(&deep).unwrap();
        assert!(facts(&config, &deep.to_string_lossy()).empty);
        std::fs::write(deep.join("x"), "").unwrap();
        assert!(!facts(&config, &deep.to_string_lossy()).empty);
        assert!(!facts(&config, "/etc").allowed);
    }

    #[test]
    fn wal_directory_inside_another_server_is_found() {
        let temporary = tempfile::tempdir().unwrap();
        let at = |path: &str| temporary.path().canonicalize().unwrap().join(path);
        for directory in ["data/PG_VERSION", "wal/archive_status"] {
            std::fs::create_dir_all(at(directory)).unwrap();
        }
        std::os::unix::fs::symlink(at("data"), at("current")).unwrap();
        std::os::unix::fs::symlink(at("wal"), at("data/pg_wal")).unwrap();
        for (path, owner) in [
            ("current/18", Some("data")),
            ("current/pg_wal/18", Some("data")),
            ("wal/archive_status", Some("wal")),
            ("wal/18", None),
        ] {
            assert_eq!(enclosing_server(&at(path)), owner.map(at), "{path}");
        }
    }
}
