//! What a server has built in, and where that differs from the other server.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::hazards::REFRESHED_VIEWS;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::workload::{Collision, SearchPath, Vocabulary};
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Row;

const BUILT_IN: &str = "SELECT ARRAY(SELECT word || ':' || catcode::text FROM pg_get_keywords()), \
    ARRAY(SELECT proname || ':' || proargtypes::text FROM pg_proc WHERE oid < 16384), \
    ARRAY(SELECT concat_ws(':', oprname, oprleft, oprright) FROM pg_operator WHERE oid < 16384)";
const DEFAULTS: &str = "SELECT name, boot_val, source = 'default' FROM pg_settings \
    WHERE context <> 'internal' AND boot_val IS NOT NULL ORDER BY name";
/// The server's own is hidden if another one applies to this session.
const SEARCH_PATHS: &str = "\
SELECT '', '', CASE WHEN EXISTS (SELECT FROM pg_db_role_setting WHERE setconfig::text ~ 'search_path='
      AND (setrole = 0 OR pg_get_userbyid(setrole) = SESSION_USER)
      AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())))
    THEN boot_val ELSE reset_val END, -1
FROM pg_settings WHERE name = 'search_path'
UNION ALL
SELECT coalesce(datname::text, ''), coalesce(rolname::text, ''), option_value,
  2 * (setrole <> 0)::int + (setdatabase <> 0)::int
FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole,
  pg_options_to_table(setconfig)
WHERE option_name = 'search_path' ORDER BY 4";

pub(super) async fn vocabulary(node: &Node) -> Result<Vocabulary> {
    let session = sql::connect_any(node).await?;
    let context = || "could not read what the server has built in";
    let row = session.query_one(BUILT_IN, &[]).await.with_context(context)?;
    // The agent's own value would hide whether it is set.
    if session.version().has(Feature::Jit) {
        session.batch_execute("RESET jit").await.with_context(context)?;
    }
    let settings = session.query(DEFAULTS, &[]).await.with_context(context)?;
    let defaults = settings.iter().filter(|row| row.get(2)).map(|row| (row.get(0), row.get(1))).collect();
    Ok(Vocabulary { keywords: row.get(0), functions: row.get(1), operators: row.get(2), defaults })
}

pub(super) async fn search_paths(node: &Node) -> Result<Vec<SearchPath>> {
    let rows = sql::connect_any(node)
        .await?
        .query(SEARCH_PATHS, &[])
        .await
        .with_context(|| "could not read the search paths")?;
    Ok(rows
        .iter()
        .map(|row| SearchPath { database: row.get(0), role: row.get(1), value: row.get(2) })
        .collect())
}

/// The settings that nobody has set on the other server, and whose default is another one here.
pub(super) async fn changed_defaults(node: &Node, other: &Vocabulary) -> Result<Vec<String>> {
    let rows = sql::connect_any(node).await?.query(DEFAULTS, &[]).await;
    let changed = |row: &Row| {
        let name: &str = row.get(0);
        let own: &str = row.get(1);
        let shown = if own.is_empty() { "''" } else { own };
        other
            .defaults
            .get(name)
            .filter(|former| *former != own)
            .map(|former| format!("{name}: {former} -> {shown}"))
    };
    Ok(rows.with_context(|| "could not read the defaults")?.iter().filter_map(changed).collect())
}

pub(super) async fn collisions(
    session: &Session,
    database: &str,
    other: &Vocabulary,
    other_version: PgVersion,
) -> Result<Vec<Collision>> {
    let query = include_str!("collisions.sql").replace("{views}", REFRESHED_VIEWS);
    let refreshes_differently =
        session.version().has(Feature::RestrictedRefresh) && !other_version.has(Feature::RestrictedRefresh);
    let rows = session
        .query(&query, &[&other.keywords, &other.functions, &other.operators, &refreshes_differently])
        .await;
    let collision = |row: &Row| Collision {
        kind: row.get(0),
        database: database.to_owned(),
        name: row.get(1),
        object: row.get(2),
        qualified_name: row.get(3),
        meaning: row.get(4),
        is_visible: row.get(5),
    };
    Ok(rows.with_context(|| "could not compare the names")?.iter().map(collision).collect())
}
