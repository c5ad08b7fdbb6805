//! The top-level modules of each crate have no import cycles, and replication does not assume a local server.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use crate::sources;

/// Maps each module to the modules that it imports.
type Modules = BTreeMap<String, BTreeSet<String>>;

fn first_word(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Returns the import graph of a directory whose modules are imported with this prefix.
fn imports(directory: &str, prefix: &str) -> Result<Modules> {
    let mut found = Modules::new();
    for (name, text) in sources::under(directory)? {
        let module = first_word(&name[directory.len()..]);
        if name.contains("properties") || ["lib", "main", "simulation", "golden"].contains(&module.as_str()) {
            continue;
        }
        let uses = sources::code(&text).flat_map(|line| line.split(prefix).skip(1).map(first_word));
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
    let crates = ["agent/src/", "cli/src/", "coordinator/src/", "core/src/", "host/src/", "system/src/"];
    let replication = ("agent/src/replication/", "crate::replication::");
    for (member, prefix) in crates.map(|member| (member, "crate::")).into_iter().chain([replication]) {
        let modules = imports(member, prefix)?;
        ensure!(modules.values().any(|uses| !uses.is_empty()), "{member}: {modules:?}");
        let left = cycles(modules);
        ensure!(left.is_empty(), "{member}: import cycles and their dependents: {left:#?}");
    }
    Ok(())
}

#[test]
fn replication_reaches_files_and_programs_through_the_local_host() -> Result<()> {
    let shortcuts = [".data_dir", ".bin_dir", ".socket_dir", ".config_file", "LocalHost::of", "pg::program"];
    for (name, text) in [sources::under("agent/src/replication")?, sources::under("postgres")?].concat() {
        let code = String::from_iter(sources::code(&text)).replace("_dir()", "");
        let found = shortcuts.iter().find(|shortcut| code.contains(**shortcut));
        ensure!(
            found.is_none() || name == "postgres/src/server.rs",
            "{name} has {found:?}: use Server::local_host"
        );
    }
    Ok(())
}
