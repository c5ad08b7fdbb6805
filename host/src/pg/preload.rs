//! Checks whether the new binaries can load the libraries of `shared_preload_libraries`, by running them.

use std::path::Path;

use pgleap_common::patroni::PATCH;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde_json::{Value, json};

use crate::fence::schedulers::stem;
use crate::patroni::rest;
use crate::pg::{auto_conf, program};

const SETTING: &str = "shared_preload_libraries";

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

/// Makes a running node start without pglogical the next time. It changes the setting where the node has it from.
pub async fn remove_pglogical(cx: &Context, node: &Node) -> Result<()> {
    let context = || format!("could not remove pglogical from {SETTING} of node {}", node.name);
    if let Some(patroni) = &node.patroni {
        let rest = rest(&cx.config, patroni)?;
        let dynamic: Value = rest.get("/config").await.with_context(context)?;
        if let Some(list) = dynamic["postgresql"]["parameters"][SETTING].as_str().and_then(without_pglogical)
        {
            let patch = json!({"postgresql": {"parameters": {"shared_preload_libraries": list}}});
            rest.change(PATCH, "/config", &patch).await.map(drop).with_context(context)?;
        }
    }
    let last = "SELECT sourcefile, setting FROM pg_file_settings WHERE lower(name) = 'shared_preload_libraries' \
                ORDER BY seqno DESC LIMIT 1";
    let row = sql::connect_any(node).await?.query_opt(last, &[]).await.with_context(context)?;
    let Some(row) = row else { return Ok(()) };
    let Some(list) = without_pglogical(row.get(1)) else { return Ok(()) };
    auto_conf::edit_file(cx.confine(row.get(0))?, &[(SETTING, Some(list.as_str()))])?;
    cx.report.log("pgleap", format!("node {} will not load pglogical after its next restart", node.name));
    Ok(())
}

/// `None` if the list does not name it.
fn without_pglogical(list: &str) -> Option<String> {
    let all = Vec::from_iter(list.split(',').map(str::trim));
    let kept = Vec::from_iter(all.iter().copied().filter(|name| stem(name.trim_matches('"')) != "pglogical"));
    (kept.len() < all.len()).then(|| kept.join(", "))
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
    fn only_pglogical_is_removed() {
        assert_eq!(without_pglogical("a,\"$libdir/pglogical\", b").as_deref(), Some("a, b"));
        assert_eq!(without_pglogical("pglogical").as_deref(), Some(""));
        assert_eq!(without_pglogical("pglogical_ticker"), None);
    }

    #[test]
    fn splits_as_the_server_does() {
        assert_eq!(split("pg_stat_statements, auto_explain"), ["pg_stat_statements", "auto_explain"]);
        assert_eq!(split(r#""a, b",c,"#), ["a, b", "c"]);
        assert_eq!(split("  "), Vec::<String>::new());
    }
}
