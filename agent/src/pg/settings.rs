//! Reads settings of a server from its configuration files, whether the server runs or not.

use std::path::Path;

use pgleap_proto::node::Node;

use super::program;
use crate::error::{Code, Result, StepError};

/// The value of a setting in the node's configuration files, read by `postgres -C`. Ignores settings on the
/// command line of a running server.
///
/// # Errors
/// When the files cannot be read or contain something invalid.
pub async fn configured(node: &Node, name: &str) -> Result<String> {
    let mut postgres = program(node, "postgres").args(["-C", name, "-D", &node.data_dir]);
    if !node.config_file.is_empty() {
        postgres = postgres.args(["-c".to_owned(), format!("config_file={}", node.config_file)]);
    }
    Ok(postgres.run().await?.stdout.trim_end_matches('\n').to_owned())
}

/// PURE: whether the text of a boolean setting means true. PostgreSQL takes any beginning that is unique.
pub fn is_on(value: &str) -> bool {
    let value = value.trim().to_lowercase();
    ["on", "1"].contains(&value.as_str())
        || !value.is_empty() && ["true", "yes"].iter().any(|word| word.starts_with(&value))
}

/// Refuses a configuration whose `data_directory` leads to another server's files. PostgreSQL follows this
/// setting whatever `-D` says, so a copied configuration would start (or stop) the wrong server.
///
/// # Errors
/// Names both directories, the file and the cure.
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
    Err(StepError::new(
        Code::WrongServerConfiguration,
        format!(
            "the configuration of node {} ({file}) sets data_directory to {configured}, but its data directory is {}; correct \
         that line and retry; if another server uses the file, cancel, give the node one of its own (config_file in the fleet \
         file) and apply it, start again",
            node.name, node.data_dir
        ),
    ))
}
