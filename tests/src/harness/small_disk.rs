//! A file system that can fill up. Only root can mount one.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// A file system in memory, which is unmounted when this is dropped.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts an empty one over a directory.
    pub fn mount(directory: &Path, megabytes: u64) -> Result<SmallDisk> {
        mount(directory, &format!("size={megabytes}m")).map(|()| SmallDisk(directory.to_owned()))
    }

    /// Changes its size, so that this much is free.
    pub fn leave_free(&self, megabytes: u64) -> Result<()> {
        let disk = nix::sys::statvfs::statvfs(&self.0)?;
        let used = (disk.blocks() - disk.blocks_free()) * disk.fragment_size();
        mount(&self.0, &format!("remount,size={}", used + (megabytes << 20)))
    }
}

fn mount(directory: &Path, options: &str) -> Result<()> {
    let status =
        Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(directory).status()?;
    ensure!(status.success(), "mount -o {options} failed");
    Ok(())
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
