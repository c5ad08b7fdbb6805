//! The SQL that agents run stays within a readable width. No formatter checks it.

use anyhow::{Result, ensure};

use crate::sources;

const MAX_COLUMNS: usize = 120;

#[test]
fn no_sql_line_is_too_long() -> Result<()> {
    let mut too_long = Vec::new();
    for member in ["agent", "common", "host", "postgres"] {
        for (name, text) in sources::under(member)? {
            let is_sql = |line: &str| {
                name.ends_with(".sql")
                    || !line.contains("//")
                        && ["SELECT ", "FROM ", "WHERE ", "JOIN ", " AND "]
                            .iter()
                            .any(|word| line.contains(word))
            };
            let lines = text.lines().filter(|line| line.chars().count() > MAX_COLUMNS && is_sql(line));
            too_long.extend(lines.map(|line| format!("{name}: {line}")));
        }
    }
    ensure!(too_long.is_empty(), "these lines exceed {MAX_COLUMNS} columns: {too_long:#?}");
    Ok(())
}
