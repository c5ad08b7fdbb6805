//! Removes a cluster's keys from the DCS, which the REST API cannot do.

use std::path::Path;

use pgleap_system::config::TakeoverConfig;
use pgleap_system::error::Result;
use pgleap_system::program::Program;

/// The namespace of a new cluster below the keys of the old one, where etcd grants no others.
pub const NESTED: &str = "pgleap";

/// Reads the keys of the cluster in `file`. With the argument `remove`, it removes those outside [`NESTED`].
pub fn beside_nested(python: &Path, file: &str) -> Program {
    Program::new(python).args(["-c", include_str!("remove_keys.py"), file, NESTED]).env("HOME", "/")
}

/// Without the name of its `leader`, a cluster that has one is refused.
pub(super) async fn remove(
    config: &TakeoverConfig,
    file: &Path,
    scope: &str,
    leader: Option<&str>,
) -> Result<()> {
    let (patronictl, file) = (config.patronictl.to_string_lossy(), file.to_string_lossy());
    // `patronictl` reads its confirmations from standard input.
    let script = r#"printf '%s\n' "$2" 'Yes I am aware' "$3" | "$0" -c "$1" remove -- "$2""#;
    let program = match (&config.nested_python, leader) {
        (Some(python), None) => beside_nested(python, &file).arg("remove"),
        _ => Program::new("/bin/sh").args([
            "-c",
            script,
            &patronictl,
            &file,
            scope,
            leader.unwrap_or_default(),
        ]),
    };
    program.env("LC_ALL", "C.UTF-8").run().await.map(drop).map_err(|error| {
        error
            .context(format!("could not remove the keys of cluster {scope} from the DCS"))
            .with_hint("If it still has a leader, stop that member, wait for its ttl, then retry.")
    })
}
