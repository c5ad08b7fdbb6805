//! The top-level modules of the agent, the command line, the coordinator and the core have no import cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};

/// Maps each module to the modules that it imports.
type Modules = BTreeMap<String, BTreeSet<String>>;

fn first_word(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Returns the import graph of a crate, ignoring comments and tests.
fn imports(source: &Path) -> Result<Modules> {
    let mut found = Modules::new();
    let mut files = vec![source.to_owned()];
    while let Some(path) = files.pop() {
        if path.is_dir() {
            for entry in std::fs::read_dir(&path)? {
                files.push(entry?.path());
            }
            continue;
        }
        let name = path.strip_prefix(source)?.to_string_lossy().into_owned();
        let module = first_word(&name);
        if name.contains("test")
            || name.contains("properties")
            || ["lib", "main", "simulation", "golden"].contains(&module.as_str())
        {
            continue;
        }
        let text = std::fs::read_to_string(&path)?;
        let code = text.split("#[cfg(test)]\nmod tests").take(1).flat_map(str::lines);
        let uses = code
            .map(|line| line.split("//").take(1).collect::<String>())
            .flat_map(|line| line.split("crate::").skip(1).map(first_word).collect::<Vec<_>>());
        let uses: BTreeSet<String> = uses.filter(|other| *other != module).collect();
        found.entry(module).or_default().extend(uses);
    }
    Ok(found)
}

/// Repeatedly removes modules without imports. Only cycles and their dependents remain.
fn cycles(mut modules: Modules) -> Modules {
    loop {
        let known: BTreeSet<String> = modules.keys().cloned().collect();
        modules.values_mut().for_each(|uses| uses.retain(|other| known.contains(other)));
        let before = modules.len();
        modules.retain(|_, uses| !uses.is_empty());
        if modules.len() == before {
            return modules;
        }
    }
}

#[test]
fn modules_have_no_import_cycles() -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    for member in ["agent", "cli", "coordinator", "core"] {
        let modules = imports(&tests.join("..").join(member).join("src"))?;
        ensure!(modules.len() > 8, "{member}: {modules:?}");
        let left = cycles(modules);
        ensure!(left.is_empty(), "{member}: import cycles and their dependents: {left:#?}");
    }
    Ok(())
}
