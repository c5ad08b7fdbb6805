//! The SQL files stay within a readable width. No formatter checks them.

use std::path::Path;

use anyhow::{Result, ensure};

const MAX_COLUMNS: usize = 120;

#[test]
fn no_sql_line_is_too_long() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = vec![root.join("agent/src"), root.join("common/src")];
    let mut too_long = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            for entry in std::fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        } else if path.extension().is_some_and(|kind| kind == "sql") {
            for (index, line) in std::fs::read_to_string(&path)?.lines().enumerate() {
                if line.chars().count() > MAX_COLUMNS {
                    too_long.push(format!("{}:{}", path.strip_prefix(&root)?.display(), index + 1));
                }
            }
        }
    }
    ensure!(too_long.is_empty(), "these lines exceed {MAX_COLUMNS} columns: {too_long:#?}");
    Ok(())
}
