//! The SQL that agents run stays within a readable width, which no formatter checks, and within the oldest version's syntax.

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

/// Most tests run on version 15, which would accept these.
#[test]
fn no_sql_has_syntax_that_version_10_lacks() -> Result<()> {
    let mut found = Vec::new();
    for member in ["agent", "common", "host", "postgres"] {
        for (name, text) in sources::under(member)? {
            let is_newer =
                |line: &&str| [" starts_with(", "(starts_with(", " ^@ "].iter().any(|new| line.contains(new));
            found.extend(sources::code(&text).filter(is_newer).map(|line| format!("{name}: {line}")));
        }
    }
    ensure!(found.is_empty(), "use LIKE or strpos: {found:#?}");
    Ok(())
}
