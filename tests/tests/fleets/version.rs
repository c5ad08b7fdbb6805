//! Both binaries print the version and the commit that they were built from.

use std::process::Command;

use anyhow::{Result, ensure};
use pgleap_tests::harness::{Binaries, skip};

#[test]
fn binaries_print_version_and_commit() -> Result<()> {
    let head = Command::new("git").args(["rev-parse", "--short=7", "HEAD"]).output();
    let Some(head) = head.ok().filter(|head| head.status.success()) else {
        skip("the commit in --version cannot be checked outside a git checkout");
        return Ok(());
    };
    let commit = String::from_utf8(head.stdout)?;
    for name in ["pgleap", "pgleap-agent"] {
        let output = Command::new(Binaries::find()?.own(name)?).arg("--version").output()?;
        let printed = String::from_utf8(output.stdout)?.replace("-dirty", "");
        let expected = format!("{name} {} ({})\n", env!("CARGO_PKG_VERSION"), commit.trim());
        ensure!(output.status.success() && printed == expected, "expected {expected:?}, got {printed:?}");
    }
    Ok(())
}
