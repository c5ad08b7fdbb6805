//! The production code, for the tests that hold its rules.

use std::path::Path;

use anyhow::Result;

/// The path and the text, up to its tests, of each Rust and SQL file whose path in the project has this prefix.
pub fn under(prefix: &str) -> Result<Vec<(String, String)>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("");
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(&root)? {
        paths.push(entry?.path().join("src"));
    }
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(&root)?.display().to_string();
        if path.is_dir() {
            for entry in std::fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        } else if path.extension().is_some_and(|kind| kind == "rs" || kind == "sql")
            && name.starts_with(prefix)
            && !["tests", "testing"].iter().any(|word| name.contains(word))
        {
            let text = std::fs::read_to_string(&path)?;
            found.push((name, text.split("#[cfg(test)]\nmod tests").take(1).collect()));
        }
    }
    anyhow::ensure!(!found.is_empty(), "no sources in {prefix}");
    Ok(found)
}

/// The lines that are not comments.
pub fn code(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !["//", "--"].iter().any(|start| line.trim_start().starts_with(start)))
}
