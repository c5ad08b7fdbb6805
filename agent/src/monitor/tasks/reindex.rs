//! Rebuilds an index that `ddl/reindex.sql` has left to the agent. PostgreSQL runs its functions as the table's owner.

use pgleap_postgres::sql::Session;

/// IVFFlat fails if its sample does not fit.
const SET_MEMORY: &str = "SELECT set_config(name, greatest(setting::int, 1 << 20)::text, false) \
    FROM pg_settings WHERE name = 'maintenance_work_mem'";

/// A rename keeps the OID of an index, and a concurrent rebuild keeps its name. An interrupted one leaves an invalid
/// index behind. Version 11 and exclusion constraints have no concurrent rebuild.
const STATEMENTS: &str = r"
    WITH wanted AS (
      SELECT indexrelid, indrelid, indisexclusion, relname FROM pg_index JOIN pg_class c ON c.oid = indexrelid
      WHERE indexrelid IN ($1::oid, to_regclass($2)::oid) AND indisvalid)
    SELECT 'DROP INDEX CONCURRENTLY IF EXISTS ' || c.oid::regclass
    FROM wanted w JOIN pg_index i USING (indrelid) JOIN pg_class c ON c.oid = i.indexrelid
    WHERE NOT indisvalid AND strpos(w.relname, substring(c.relname FROM '^(.*)_cc(?:new|old)\d*$')) = 1
    UNION ALL
    SELECT concat_ws(' ', 'REINDEX INDEX',
      CASE WHEN NOT indisexclusion AND current_setting('server_version_num')::int >= 120000 THEN 'CONCURRENTLY' END,
      indexrelid::regclass)
    FROM wanted";

/// Does nothing if the index has been dropped.
pub(super) async fn run(session: &Session, oid: u32, name: &str) -> Result<(), tokio_postgres::Error> {
    session.batch_execute(SET_MEMORY).await?;
    for row in session.query(STATEMENTS, &[&oid, &name]).await? {
        session.batch_execute(row.get(0)).await?;
    }
    Ok(())
}
