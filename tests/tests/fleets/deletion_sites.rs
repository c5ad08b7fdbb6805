//! No deletion bypasses `system/src/deletions.rs`, except those that `deletion_sites.txt` explains.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use crate::sources;

/// The calls and statements that remove or overwrite directories, databases, rows, large objects or a slot's changes.
const DELETIONS: &str = "remove_dir_all|\"--delete\"|DROP DATABASE |DROP TABLE |DROP SCHEMA |DROP OWNED BY|TRUNCATE |\
    DELETE FROM |empty_without_checks(|establish(|establish_marked(|object('released'|lo_unlink|pg_drop_replication_slot|\
    DROP_REPLICATION_SLOT|pg_replication_slot_advance|pg_logical_slot_get_";

/// How often each file has one of them, outside comments and tests.
fn sites() -> Result<BTreeMap<String, usize>> {
    let mut found = BTreeMap::new();
    // The core does no I/O.
    for (name, text) in sources::under("")?.into_iter().filter(|(name, _)| !name.starts_with("core/")) {
        let code = String::from_iter(sources::code(&text).map(str::trim));
        let count: usize = DELETIONS.split('|').map(|call| code.matches(call).count()).sum();
        found.extend((count > 0).then_some((name, count)));
    }
    Ok(found)
}

#[test]
fn no_deletion_bypasses_the_gate() -> Result<()> {
    let mut found = sites()?;
    let mut gone = Vec::new();
    for line in
        include_str!("deletion_sites.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (count, file) = line.split_once(' ').context(line)?;
        match found.get(file) {
            Some(actual) if actual.to_string() == count => drop(found.remove(file)),
            _ => gone.push(line),
        }
    }
    ensure!(
        found.is_empty() && gone.is_empty(),
        "found {found:#?} instead of {gone:#?}: use system/src/deletions.rs, and update docs/deletions.md"
    );
    Ok(())
}
