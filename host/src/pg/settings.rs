//! Reads settings of a server from its configuration files, whether the server runs or not.

use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};

use super::program;

/// The value of a setting in the node's configuration files, read by `postgres -C`. Ignores settings on the
/// command line of a running server.
pub async fn configured(node: &Node, name: &str) -> Result<String> {
    let mut postgres = program(node, "postgres").args(["-C", name, "-D", &node.data_dir]);
    // An lc_messages in the files overrides LC_ALL, and would translate the errors that callers inspect.
    if name != "lc_messages" {
        postgres = postgres.args(["-c", "lc_messages=C"]);
    }
    if !node.config_file.is_empty() {
        postgres = postgres.args(["-c".to_owned(), format!("config_file={}", node.config_file)]);
    }
    Ok(postgres.run().await?.stdout.trim_end_matches('\n').to_owned())
}

/// Whether the text of a boolean setting means true. PostgreSQL accepts any unique prefix.
pub fn is_on(value: &str) -> bool {
    let value = value.trim().to_lowercase();
    ["on", "1"].contains(&value.as_str())
        || !value.is_empty() && ["true", "yes"].iter().any(|word| word.starts_with(&value))
}

/// Refuses a configuration whose `data_directory` leads to another server's files. PostgreSQL follows this
/// setting whatever `-D` says, so a copied configuration would start (or stop) the wrong server.
pub async fn check_data_directory(node: &Node) -> Result<()> {
    let configured = configured(node, "data_directory").await?;
    let same = match (std::fs::canonicalize(&configured), std::fs::canonicalize(&node.data_dir)) {
        (Ok(configured), Ok(data_dir)) => configured == data_dir,
        _ => Path::new(&configured) == Path::new(&node.data_dir),
    };
    if same {
        return Ok(());
    }
    let file = if node.config_file.is_empty() { "postgresql.conf" } else { &node.config_file };
    let message = format!(
        "{file} of node {} sets data_directory to \"{configured}\", but the node's data directory is \"{}\"",
        node.name, node.data_dir
    );
    Err(StepError::new(Code::WrongServerConfiguration, message).with_hint(
        "Correct that line, then retry. If another server uses the file, cancel the operation, give the node its \
         own config_file in the fleet file, apply it, and start again.",
    ))
}
