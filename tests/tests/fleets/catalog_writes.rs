//! `docs/catalogs.md` lists every statement that writes a system catalog directly.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::sources;

/// The number of statements for each file and catalog.
type Writes = BTreeMap<(String, String), usize>;

/// The catalog of each such statement, outside comments and tests.
fn catalogs(source: &str) -> Vec<&str> {
    let words: Vec<&str> = sources::code(source)
        .flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .filter(|word| !["", "ONLY", "pg_catalog"].contains(word))
        .collect();
    words
        .windows(3)
        .filter_map(|words| match words {
            ["UPDATE", table, _] | ["INSERT" | "MERGE", "INTO", table] | ["DELETE", "FROM", table] => {
                Some(*table)
            }
            _ => None,
        })
        .filter(|table| table.starts_with("pg_") && *table != "pg_temp")
        .collect()
}

fn in_sources() -> Result<Writes> {
    let mut found = Writes::new();
    for (name, text) in sources::under("")? {
        for catalog in catalogs(&text) {
            *found.entry((name.clone(), catalog.to_owned())).or_default() += 1;
        }
    }
    Ok(found)
}

fn in_documentation(root: &Path) -> Result<Writes> {
    let page = std::fs::read_to_string(root.join("docs/catalogs.md"))?.replace('`', "");
    let mut listed = Writes::new();
    for row in page.lines().filter(|line| line.starts_with("| pg_")) {
        let context = || format!("malformed row: {row}");
        let mut cells = row.split('|').skip(1).map(str::trim);
        let entries = cells.next().with_context(context)?;
        let file = cells.next().with_context(context)?;
        let directory = if file.starts_with("statements/") { "common/src/" } else { "" };
        for entry in entries.split(", ") {
            let (catalog, count) = entry.split_once(" ×").unwrap_or((entry, "1"));
            let count: usize = count.parse().with_context(context)?;
            *listed.entry((format!("{directory}{file}"), catalog.to_owned())).or_default() += count;
        }
    }
    Ok(listed)
}

#[test]
fn every_catalog_write_is_documented() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let found = in_sources()?;
    let listed = in_documentation(&root)?;
    ensure!(
        found == listed,
        "found {:?} instead of {:?}: use DDL, or update docs/catalogs.md",
        Vec::from_iter(found.iter().filter(|(key, count)| listed.get(*key) != Some(*count))),
        Vec::from_iter(listed.iter().filter(|(key, count)| found.get(*key) != Some(*count)))
    );
    Ok(())
}
