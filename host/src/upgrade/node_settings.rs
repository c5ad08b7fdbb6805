//! The settings of one node that pgleap wrote to `postgresql.auto.conf` before Patroni took over. `pg_rewind` and
//! base backups copy that file, so the primary's values would override those of another member's Patroni.

use std::path::Path;

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

const NAMES: [&str; 6] =
    ["port", "cluster_name", "listen_addresses", "unix_socket_directories", "hba_file", "ident_file"];

/// Each of them in that file: whether the server has the same value without it, and the value in the other files.
const OVERRIDES: &str = "WITH entries AS (SELECT lower(name) AS name, setting, seqno, \
      sourcefile LIKE '%/postgresql.auto.conf' AS auto FROM pg_file_settings) \
    SELECT s.name, s.source = 'command line' OR s.setting IS NOT DISTINCT FROM other.setting, \
      coalesce(other.setting, '') \
    FROM pg_settings s LEFT JOIN LATERAL \
      (SELECT e.setting FROM entries e WHERE e.name = s.name AND NOT auto ORDER BY seqno DESC LIMIT 1) other ON true \
    WHERE s.name = ANY ($1) AND s.name IN (SELECT name FROM entries WHERE auto) \
      AND current_setting('allow_alter_system', true) IS DISTINCT FROM 'off' ORDER BY 1";

/// Statements that remove the settings which Patroni provides. The node still needs the others.
pub async fn resets(session: &Session, node: &Node) -> Result<Vec<String>> {
    let rows = session.query(OVERRIDES, &[&NAMES.as_slice()]).await;
    let mut statements = Vec::new();
    for row in rows.with_context(|| "could not read pg_file_settings")? {
        let (name, is_redundant, other): (&str, bool, &str) = (row.get(0), row.get(1), row.get(2));
        let has_socket = name == "unix_socket_directories"
            && other.split(',').any(|one| Path::new(one.trim()) == Path::new(&node.socket_dir));
        if is_redundant || has_socket {
            statements.push(format!("ALTER SYSTEM RESET {name}"));
        }
    }
    Ok(statements)
}
