//! Detects unresponsive file systems, and reads the free space of the others. Any access to a hung mount blocks
//! indefinitely. So a separate thread accesses it, and the agent reports the mount if that thread does not return.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;

/// Disk space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// What ordinary users may still write.
    pub free: u64,
    /// Size of the whole file system.
    pub size: u64,
}

/// The disk space of the file system that holds this path, or why it is unknown. Follows links.
pub async fn space(path: &Path) -> Result<Space, String> {
    let target = path.to_owned();
    match tokio::time::timeout(RESPONSE_TIMEOUT, tokio::task::spawn_blocking(move || statvfs(&target))).await
    {
        Ok(Ok(Ok(stat))) => {
            let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
            Ok(Space { free: bytes(stat.blocks_available()), size: bytes(stat.blocks()) })
        }
        Ok(Ok(Err(error))) => Err(format!("{}: {error}", path.display())),
        Ok(Err(error)) => Err(format!("{}: {error}", path.display())),
        Err(_) => Err(describe(&mounts(), path)),
    }
}

/// Longest wait for a file system.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A file system, as the kernel lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Mount {
    at: PathBuf,
    kind: String,
    source: String,
}

/// Describes the file system of the first of these paths that is unresponsive. `None` if all respond.
pub async fn hanging(paths: Vec<String>) -> Option<String> {
    for path in paths.into_iter().filter(|path| path.starts_with('/')) {
        let touched = PathBuf::from(&path);
        // An error is a response, too.
        let touch = tokio::task::spawn_blocking(move || statvfs(&touched).is_ok());
        if tokio::time::timeout(RESPONSE_TIMEOUT, touch).await.is_err() {
            return Some(describe(&mounts(), Path::new(&path)));
        }
    }
    None
}

/// Why a process does not exit: the file system that it waits for, if there is one. `paths` are the paths
/// among its arguments.
pub fn waits_for<'p>(process: u32, paths: impl IntoIterator<Item = &'p str>) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The state follows the name, which may contain anything. "D" means that the process waits for a device
    // and ignores signals (proc(5)).
    let state = stat.rsplit_once(')')?.1.trim_start().chars().next()?;
    let mounts = mounts();
    let network = |path: &Path| {
        let mount = of(&mounts, path)?;
        ["nfs", "cifs", "smb", "fuse", "ceph", "gluster", "afs"]
            .iter()
            .any(|kind| mount.kind.starts_with(kind))
            .then(|| describe(&mounts, path))
    };
    if state != 'D' {
        return None;
    }
    let paths: Vec<&Path> = paths.into_iter().filter(|path| path.starts_with('/')).map(Path::new).collect();
    paths.iter().find_map(|path| network(path)).or_else(|| paths.first().map(|path| describe(&mounts, path)))
}

fn mounts() -> Vec<Mount> {
    parse(&std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default())
}

fn describe(mounts: &[Mount], path: &Path) -> String {
    match of(mounts, path) {
        Some(Mount { at, kind, source }) => {
            format!("the file system at {} ({kind}, {source}) is not responding", at.display())
        }
        None => format!("the file system of {} is not responding", path.display()),
    }
}

/// The file system that contains this path. If several are mounted at one place, the last one is visible.
fn of<'m>(mounts: &'m [Mount], path: &Path) -> Option<&'m Mount> {
    let holding = mounts.iter().filter(|mount| path.starts_with(&mount.at));
    holding.max_by_key(|mount| mount.at.components().count())
}

/// proc(5): `36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw`.
fn parse(text: &str) -> Vec<Mount> {
    let one = |line: &str| {
        let (head, tail) = line.split_once(" - ")?;
        let mut tail = tail.split(' ');
        Some(Mount {
            at: unescaped(head.split(' ').nth(4)?).into(),
            kind: tail.next()?.to_owned(),
            source: unescaped(tail.next()?),
        })
    };
    text.lines().filter_map(one).collect()
}

/// Replaces codes of three octal digits, which stand for blanks and similar characters.
fn unescaped(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, behind)) = rest.split_first() {
        let code = behind
            .get(..3)
            .filter(|_| *first == b'\\')
            .and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        let (byte, used) = code.map_or((*first, 0), |code| (code, 3));
        bytes.push(byte);
        rest = behind.get(used..).unwrap_or_default();
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "22 1 254:1 / / rw,relatime shared:1 - ext4 /dev/vda1 rw\n\
        40 22 0:40 / /srv rw - xfs /dev/vdb rw\n\
        41 40 0:41 / /srv/pg\\040data rw - nfs4 files:/pg rw,addr=10.0.0.9\n\
        garbage\n";

    #[test]
    fn path_belongs_to_nearest_mount() {
        let mounts = parse(TEXT);
        assert_eq!(mounts.len(), 3);
        let at = |path: &str| describe(&mounts, Path::new(path));
        for (path, mount) in [
            ("/srv/pg data/18", " /srv/pg data (nfs4, files:/pg)"),
            ("/srv/pg", " /srv (xfs, /dev/vdb)"),
            ("/srvx", " / (ext4, /dev/vda1)"),
        ] {
            assert!(at(path).contains(mount), "{}", at(path));
        }
    }

    #[tokio::test]
    async fn responsive_file_system_is_not_reported() {
        assert_eq!(hanging(["/", "/not/there", "relative"].map(str::to_owned).to_vec()).await, None);
        assert_eq!(waits_for(std::process::id(), ["/"]), None);
    }
}
