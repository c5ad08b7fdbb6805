//! Calls the functions that replicate DDL in one database. [`pgleap_common::statements::ddl`] creates them.

use pgleap_common::statements::ddl;
use pgleap_system::error::{Result, WithContext};

use super::sql::{Session, ident};

/// Which functions a database has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Installed {
    /// The release that started the operation did not replicate DDL.
    Nothing,
    /// Version 1, of release d7a66c2.
    Previous,
    /// Version 2 or later. The agent can call these, also before they are migrated.
    Current,
}

/// The version of the SQL in the operation's schema, or 0 if there is none. The first two have no stored number.
pub async fn version(session: &Session, schema: &str) -> Result<i32> {
    let sql = "SELECT coalesce(\
        (SELECT substring(prosrc FROM '[0-9]+')::int FROM pg_proc WHERE oid = to_regproc($1 || '.sql_version')), \
        CASE WHEN to_regclass($1 || '.ddl') IS NULL THEN 0 WHEN to_regclass($1 || '.state') IS NULL THEN 1 ELSE 2 END)";
    let row = session.fetch_one(sql, &[&ident(schema)]).await;
    Ok(row.with_context(|| format!("could not read the version of schema \"{schema}\""))?.get(0))
}

/// Inspects the operation's schema.
pub async fn installed(session: &Session, schema: &str) -> Result<Installed> {
    Ok(match version(session, schema).await? {
        0 => Installed::Nothing,
        1 => Installed::Previous,
        _ => Installed::Current,
    })
}

/// Whether the schema is a superuser's or the remote login's, and has pgleap's functions for a resynchronization.
/// Only then may they be called.
pub async fn is_trusted(session: &Session, schema: &str) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner \
          JOIN pg_proc p ON p.pronamespace = n.oid \
        WHERE n.nspname::text = $1 AND (r.rolsuper OR r.rolname = session_user) \
          AND p.proname = 'send_definition' AND p.proowner = r.oid)";
    let row = session.query_one(sql, &[&schema]).await;
    Ok(row.with_context(|| format!("could not look up schema \"{schema}\""))?.get(0))
}

/// Which variant of the functions the schema has.
pub async fn access(session: &Session, schema: &str) -> Result<ddl::Access> {
    let row = session.query_one("SELECT to_regproc($1 || '.screen') IS NOT NULL", &[&ident(schema)]).await;
    let has_remote = row.with_context(|| format!("could not look up schema \"{schema}\""))?.get(0);
    Ok(ddl::Access::new(session.is_remote(), has_remote))
}

/// The slots that resynchronizations of the operation have in the session's database.
pub async fn sync_slots(session: &Session, schema: &str) -> Result<Vec<String>> {
    if !is_trusted(session, schema).await? {
        return Ok(Vec::new());
    }
    let rows =
        session.query(&format!("SELECT slot_name::text FROM {}.sync_slots()", ident(schema)), &[]).await;
    let rows = rows.with_context(|| "could not list the slots of resynchronizations")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// See [`ddl::maintain`].
pub async fn maintain(session: &Session, schema: &str, is_publisher: bool) -> Result<Option<String>> {
    if installed(session, schema).await? != Installed::Current {
        return Ok(None);
    }
    let row = session.query_one(&ddl::maintain(schema, is_publisher), &[]).await;
    Ok(row.with_context(|| "could not publish new tables and changed owners")?.get(0))
}

/// Whether the database has triggers that [`mute_triggers`] would change, or domains or functions. A constraint
/// or index that makes it change those may still arrive.
pub async fn has_triggers_to_mute(session: &Session) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_seclabel WHERE provider = 'pgleap') \
        OR EXISTS (SELECT FROM pg_proc WHERE proname = 'relax_domains' \
          AND pg_has_role(proowner, session_user, 'USAGE')) \
        AND EXISTS (SELECT FROM pg_type WHERE typtype = 'd' AND oid >= 16384 UNION ALL SELECT FROM pg_proc \
          WHERE oid >= 16384 AND prolang > 13 AND prorettype <> 'trigger'::regtype \
          AND pronamespace::regnamespace::text !~ '^(pgleap|pg_temp)_')";
    Ok(session.fetch_one(sql, &[]).await.with_context(|| "could not list the muted triggers")?.get(0))
}

/// See [`ddl::mute_triggers`].
pub async fn mute_triggers(session: &Session, schema: &str, is_muted: bool) -> Result<()> {
    if !has_triggers_to_mute(session).await? {
        return Ok(());
    }
    let changed = session.batch_execute(&ddl::mute_triggers(schema, is_muted)).await;
    changed.with_context(|| "could not change the modes of ALWAYS and REPLICA triggers")
}
