//! Settings for a subscriber that catches up: fewer checkpoints mean fewer full-page images, and the background writer
//! saves the apply worker from writing dirty buffers. A remote node keeps its settings.
//!
//! pgleap recognizes its entries in `postgresql.auto.conf` by their unusual values, also after a crash or in a clone.
//! `globals/read_system.sql` leaves them out, so they are not replicated.

use pgleap_postgres::Server;
use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::mounts;

/// `max_wal_size` is increased only with this much free space.
const MIN_FREE_BYTES: u64 = 128 << 30;

/// Each with whether a higher value is better, and its entry in the file.
macro_rules! settings {
    () => {
        " FROM (VALUES ('checkpoint_timeout', '1801', true), ('max_wal_size', '16385', true), \
           ('bgwriter_lru_maxpages', '1001', true), \
            ('bgwriter_delay', '11', false)) AS wanted(name, value, is_raised) JOIN pg_settings s USING (name) \
          LEFT JOIN pg_file_settings f ON f.name = s.name AND f.sourcefile = current_setting('data_directory') \
            || '/postgresql.auto.conf' "
    };
}

/// Applies those that are an improvement, and that the operator has not set with `ALTER SYSTEM`.
pub async fn apply(node: &Node, session: &Session) -> Result<()> {
    let Ok(host) = node.local_host() else { return Ok(()) };
    let space = mounts::space(&host.wal_dir()).await;
    let has_room = space.is_ok_and(|space| space.free >= MIN_FREE_BYTES.max(space.size / 4));
    // A longer timeout also lets the WAL grow, up to max_wal_size.
    let condition = format!(
        "WHERE f.name IS NULL AND (value::int > s.setting::int) = is_raised AND ({has_room} OR s.name ~ '^bgwriter')"
    );
    alter(
        session,
        &[concat!("SELECT format('ALTER SYSTEM SET %s = %s', s.name, value)", settings!()), &condition]
            .concat(),
    )
    .await
}

/// Removes pgleap's entries.
pub async fn restore(session: &Session) -> Result<()> {
    if session.is_remote() {
        return Ok(());
    }
    alter(session, concat!("SELECT 'ALTER SYSTEM RESET ' || s.name", settings!(), "WHERE f.setting = value"))
        .await
}

async fn alter(session: &Session, query: &str) -> Result<()> {
    let context = || "could not change the settings for catching up";
    let rows = session.query(query, &[]).await.with_context(context)?;
    for statement in
        rows.iter().map(|row| row.get::<_, &str>(0)).chain(rows.first().map(|_| "SELECT pg_reload_conf()"))
    {
        tracing::info!(statement, "changing the settings for catching up");
        session.batch_execute(statement).await.with_context(context)?;
    }
    Ok(())
}
