//! Formats commands that users can paste.
//!
//! They are only shown. pgleap itself never runs them.

use pgleap_common::quote::{conninfo, conninfo_value, sh};
use pgleap_proto::node::Node;

/// A psql command that runs statements as the node's agent would.
pub(super) fn psql(node: &Node, database: &str, statements: &[String]) -> String {
    let mut command = connection(node, database);
    for statement in statements {
        command.push_str(&format!(" -c {}", sh(statement)));
    }
    command
}

/// The same for statements of many lines, in one transaction.
pub(super) fn psql_script(node: &Node, database: &str, statements: &[String]) -> String {
    format!("{} -1 <<'SQL'\n{};\nSQL", connection(node, database), statements.join(";\n"))
}

fn connection(node: &Node, database: &str) -> String {
    if let Some(login) = node.remote_login() {
        return format!("psql -d {}", sh(&conninfo(&login, Some(database), "")));
    }
    // psql reads a -d with '=' or a URI as a connection string, so pass an unusual name as one.
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let database = if database.chars().all(plain) {
        database.to_owned()
    } else {
        format!("dbname={}", conninfo_value(database))
    };
    format!(
        "psql -h {} -p {} -U {} -d {}",
        sh(&node.socket_dir),
        node.port,
        sh(&node.superuser),
        sh(&database)
    )
}

/// The path of a program in the node's directory of binaries.
pub(super) fn program(node: &Node, name: &str) -> String {
    sh(&format!("{}/{name}", node.bin_dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_database_names_reach_psql_whole() {
        let node = Node { socket_dir: "/s".into(), port: 1, superuser: "postgres".into(), ..Node::default() };
        assert_eq!(
            psql(&node, r#"we"ird ☃"#, &[]),
            r#"psql -h /s -p 1 -U postgres -d 'dbname='\''we"ird ☃'\'''"#
        );
        assert_eq!(
            psql(&node, "app", &["SELECT 1".into()]),
            "psql -h /s -p 1 -U postgres -d app -c 'SELECT 1'"
        );
    }
}
