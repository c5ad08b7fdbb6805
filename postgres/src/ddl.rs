//! Calls the functions that replicate DDL in one database. [`pgleap_common::statements::ddl`] creates them.

use pgleap_common::statements::ddl;
use pgleap_system::error::{Result, WithContext};

use super::sql::{Session, ident};

/// Which functions a database has for the agent's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Installed {
    /// The operation does not replicate DDL, or the database has not been migrated yet.
    Nothing,
    /// Those of [`ddl::VERSION`].
    Current,
}

/// The version that the operation's schema declares.
pub async fn declared_version(session: &Session, schema: &str) -> Result<Option<i32>> {
    let sql = "SELECT substring(prosrc FROM '[0-9]+')::int FROM pg_proc WHERE oid = to_regproc($1 || '.sql_version')";
    let rows = session.fetch(sql, &[&ident(schema)]).await;
    let rows = rows.with_context(|| format!("could not read the version of schema \"{schema}\""))?;
    Ok(rows.first().and_then(|row| row.get(0)))
}

/// Inspects the operation's schema.
pub async fn installed(session: &Session, schema: &str) -> Result<Installed> {
    let is_current = declared_version(session, schema).await? == Some(ddl::VERSION);
    Ok(if is_current { Installed::Current } else { Installed::Nothing })
}

/// Whether the schema has the functions that may be called before a migration. `docs/design/ddl.md` lists them.
pub async fn has_functions(session: &Session, schema: &str) -> Result<bool> {
    has_table(session, schema, "state").await
}

/// Whether the operation records DDL, in the schema's table `ddl`.
pub async fn is_recorded(session: &Session, schema: &str) -> Result<bool> {
    has_table(session, schema, "ddl").await
}

async fn has_table(session: &Session, schema: &str, table: &str) -> Result<bool> {
    let table = format!("{}.{table}", ident(schema));
    let row = session.fetch_one("SELECT to_regclass($1) IS NOT NULL", &[&table]).await;
    Ok(row.with_context(|| format!("could not look up table {table}"))?.get(0))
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

/// Notes the modes of the users' `ALWAYS` and `REPLICA` triggers, so that [`mute_triggers`] covers those too that no
/// replicated DDL has set. Returns whether there are any.
pub async fn note_triggers(session: &Session, schema: &str) -> Result<bool> {
    if installed(session, schema).await? != Installed::Current {
        return Ok(false);
    }
    let sql = format!(
        "SELECT {}.note_triggers(array_agg(oid), true) FROM pg_trigger \
         WHERE NOT tgisinternal AND tgenabled IN ('A', 'R') AND NOT {} HAVING count(*) > 0",
        ident(schema),
        crate::is_pgleaps_trigger!()
    );
    let noted = session.execute(&sql, &[]).await;
    Ok(noted.with_context(|| "could not note the modes of ALWAYS and REPLICA triggers")? > 0)
}

/// See [`ddl::mute_triggers`].
pub async fn mute_triggers(session: &Session, schema: &str, is_muted: bool) -> Result<()> {
    if !has_triggers_to_mute(session).await? {
        return Ok(());
    }
    let changed = session.batch_execute(&ddl::mute_triggers(schema, is_muted)).await;
    changed.with_context(|| "could not change the modes of ALWAYS and REPLICA triggers")
}

/// Whether pgleap sets the privileges of this database's apply workers.
pub async fn confines_workers(session: &Session, schema: &str) -> Result<bool> {
    Ok(!session.is_remote() && installed(session, schema).await? == Installed::Current)
}

/// See [`ddl::maintain_worker`].
pub async fn maintain_worker(session: &Session, schema: &str, is_publisher: bool) -> Result<()> {
    if !confines_workers(session, schema).await? {
        return Ok(());
    }
    let confined = session.batch_execute(&ddl::maintain_worker(schema, is_publisher)).await;
    confined.with_context(|| "could not set the privileges of the apply workers")
}
