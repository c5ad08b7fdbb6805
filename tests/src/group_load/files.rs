//! Limits of open files. This process has two open files for every agent. The coordinators get the limit that
//! a systemd service has.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::harness::Base;

/// The soft limit for `prlimit`: systemd's default `LimitNOFILESOFT`.
const SOFT: &str = "--nofile=1024:";

/// Raises this process's limit of open files to the highest allowed value.
pub fn allow_many() -> Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("raising the limit of open files")
}

/// Returns a command with the limit of open files that systemd gives a service, whatever limit this process
/// has. The command also has the allocator setting of pgleap's systemd unit.
pub fn as_a_service(base: &Base, program: &Path) -> Command {
    let mut command = base.command("prlimit");
    command.args([SOFT, "--"]).arg(program).env("MALLOC_MMAP_THRESHOLD_", "1048576");
    command
}
