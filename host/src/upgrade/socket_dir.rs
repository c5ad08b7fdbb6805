//! Private directories for the unix sockets of servers that only the agent may connect to.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pgleap_system::context::Context;
use pgleap_system::deletions::{self, Evidence};
use pgleap_system::error::{Code, Result, StepError, WithContext};

/// Longest directory that leaves room for `/.s.PGSQL.50432` in the 107 bytes of a socket address (`sun_path`,
/// unix(7); PostgreSQL refuses longer ones at start).
const MAX_PATH_LENGTH: usize = 90;

/// The directory for this step and purpose, created if it is missing. Every call returns the same one, so
/// that a later run finds what an earlier one left.
pub fn make(cx: &Context, purpose: &str) -> Result<PathBuf> {
    let directory = path(&cx.config.state_dir, &format!("{}/{}/{purpose}", cx.operation, cx.step));
    let context = || format!("could not create the socket directory \"{}\"", directory.display());
    pgleap_system::durable::private_directory(&directory).with_context(context)?;
    let found = std::fs::symlink_metadata(&directory).with_context(context)?;
    if !found.is_dir() || found.uid() != nix::unistd::geteuid().as_raw() {
        return Err(StepError::new(
            Code::DirectoryNotPermitted,
            format!("socket directory \"{}\" belongs to another user", directory.display()),
        )
        .with_hint("Remove it."));
    }
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o700)).with_context(context)?;
    Ok(directory)
}

/// Removes the directory and its content.
pub fn remove(cx: &Context, purpose: &str) {
    let directory = path(&cx.config.state_dir, &format!("{}/{}/{purpose}", cx.operation, cx.step));
    // Leftover sockets do no harm, since the next run uses the same directory.
    let _ = deletions::remove(&directory, Evidence::Scratch);
}

fn path(state_dir: &Path, name: &str) -> PathBuf {
    let hash = |text: &[u8]| blake3::hash(text).to_hex().chars().take(12).collect::<String>();
    let inside = state_dir.join("s").join(hash(name.as_bytes()));
    if inside.as_os_str().len() <= MAX_PATH_LENGTH {
        return inside;
    }
    let both = format!("{}\0{name}", state_dir.display());
    std::env::temp_dir().join(format!("pgleap-{}", hash(both.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_stable_distinct_and_short() {
        let state = Path::new("/var/lib/pgleap");
        assert_eq!(path(state, "op/a/x"), path(state, "op/a/x"));
        assert_ne!(path(state, "op/a/x"), path(state, "op/b/x"));
        assert!(path(state, "op/a/x").starts_with(state));
        let deep = PathBuf::from(format!("/{}", "d".repeat(200)));
        assert!(path(&deep, "op/a/x").as_os_str().len() <= MAX_PATH_LENGTH);
        assert_ne!(path(&deep, "op/a/x"), path(&deep.join("e"), "op/a/x"));
    }
}
