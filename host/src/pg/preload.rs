//! Checks whether the new binaries can load the libraries of `shared_preload_libraries`, by running them.

use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};

use crate::pg::program;

/// The names in a list, read as `SplitDirectoriesString` (varlena.c) does: commas, blanks, double quotes.
pub fn split(list: &str) -> Vec<String> {
    let mut names = Vec::new();
    let (mut name, mut in_quotes) = (String::new(), false);
    for c in list.chars() {
        match c {
            '"' => in_quotes = !in_quotes,
            ',' if !in_quotes => names.push(std::mem::take(&mut name)),
            _ => name.push(c),
        }
    }
    names.push(name);
    names.into_iter().map(|n| n.trim().to_owned()).filter(|n| !n.is_empty()).collect()
}

/// Refuses a list with a library that the node's binaries cannot load. `data_dir` has to be a stopped data
/// directory of their major.
///
/// `postgres -C shared_memory_size` computes a figure that depends on the libraries. So from 15 on it loads
/// them as a start would (`PostmasterMain`, runtime-computed GUCs) and fails as a start would, but starts no
/// server. It uses the other settings of the directory's configuration files, since some libraries need
/// theirs.
pub async fn check(node: &Node, data_dir: &Path, list: &str) -> Result<()> {
    if split(list).is_empty() {
        return Ok(());
    }
    let whole = load(node, data_dir, list).await;
    let Err(whole) = whole else { return Ok(()) };
    for library in split(list) {
        if let Err(error) = load(node, data_dir, &format!("\"{library}\"")).await {
            return Err(missing(node, &library, &error));
        }
    }
    // Each library loads alone, so they do not work together, or not in this order.
    let context = format!(
        "could not load shared_preload_libraries = {list} of node {} with PostgreSQL {} in \"{}\"",
        node.name, node.major, node.bin_dir
    );
    Err(whole.with_code(Code::SettingRejected).context(context))
}

async fn load(node: &Node, data_dir: &Path, list: &str) -> Result<()> {
    let postgres = program(node, "postgres").arg("-D").arg(data_dir.to_string_lossy());
    let list = format!("shared_preload_libraries={list}");
    postgres.args(["-C", "shared_memory_size", "-c", &list]).run().await.map(|_| ())
}

fn missing(node: &Node, library: &str, error: &StepError) -> StepError {
    let Node { major, bin_dir, host, .. } = node;
    let package = library.trim_start_matches("$libdir/").trim_end_matches(".so").replace('_', "-");
    let message = format!(
        "could not load library \"{library}\" of shared_preload_libraries with PostgreSQL {major} in \"{bin_dir}\" \
         on host {host}"
    );
    StepError::new(Code::SettingRejected, message).with_hint(format!(
        "Install its package for PostgreSQL {major} (on Debian usually postgresql-{major}-{package}) on every new \
         node, or remove it from shared_preload_libraries of the old cluster and drop its extension."
    ))
    .with_evidence(error.evidence.iter().cloned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_as_the_server_does() {
        assert_eq!(split("pg_stat_statements, auto_explain"), ["pg_stat_statements", "auto_explain"]);
        assert_eq!(split(r#""a, b",c,"#), ["a, b", "c"]);
        assert_eq!(split("  "), Vec::<String>::new());
    }
}
