//! Cleans up after a fleet whose test was killed.
//!
//! It waits until its standard input is closed, which the kernel does however the test exits. Then it terminates
//! the fleet's processes and removes the fleet's directory. Only the harness starts this program.

use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;

use pgleap_tests::harness::network::remove_namespaces;
use pgleap_tests::harness::reap::reap;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let Some(base) = arguments.next().map(PathBuf::from) else { return ExitCode::FAILURE };
    let keep = arguments.next().is_some_and(|a| a == "keep");
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    let left = reap(&base);
    remove_namespaces(&base);
    if !keep && left.is_empty() && std::fs::remove_dir_all(&base).is_err() && base.exists() {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
