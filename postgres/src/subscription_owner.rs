//! The role that owns pgleap's subscriptions. It has the same name as the subscription. Apply workers run as
//! the owner of their subscription, with the owner's settings. This role may write, although the databases of
//! a subscriber are read-only by default (the fence). The workers could apply rows in any case.
//! But a trigger that fires on these rows (ENABLE REPLICA, ENABLE ALWAYS) and runs a statement needs the
//! privilege to write.
//!
//! The role is a superuser. It may log in, because the role of a background worker has to before 17. It has no
//! password. Before 16, workers would run users' code with its privileges, so each subscription passes to a role of
//! its own before it is enabled ([`ddl::confine_worker`]).
//!
//! A remote node has no such role. Its login owns the subscriptions, and gets the setting instead.

use pgleap_common::statements::{self, ddl};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::sql::{self, Session, ident};

/// Databases in which the subscription of this name belongs to another role.
const OF_OTHERS: &str = "SELECT d.datname::text FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
    JOIN pg_roles r ON r.oid = s.subowner WHERE s.subname::text = $1 AND r.rolname::text <> $1 \
    AND strpos(r.rolname, $2) <> 1 ORDER BY 1";

/// The abbreviation of `false` marks the setting as pgleap's, here and in `globals/read.sql`.
const LET_LOGIN_WRITE: &str = "DO $$ BEGIN \
    IF NOT EXISTS (SELECT FROM pg_roles, unnest(rolconfig) AS setting \
      WHERE rolname = session_user AND setting ~ '^default_transaction_read_only=') \
    THEN ALTER ROLE SESSION_USER SET default_transaction_read_only = 'fal'; END IF; END $$";

const RESET_LOGIN: &str = "DO $$ BEGIN \
    IF EXISTS (SELECT FROM pg_roles \
        WHERE rolname = session_user AND 'default_transaction_read_only=fal' = ANY (rolconfig)) \
      AND NOT EXISTS (SELECT FROM pg_stat_subscription WHERE subname ~ '^pgleap_') \
    THEN ALTER ROLE SESSION_USER RESET default_transaction_read_only; END IF; END $$";

/// Undoes [`create`] on a remote node that has no subscription of pgleap any more.
pub async fn reset_login(session: &Session) -> Result<()> {
    session.batch_execute(RESET_LOGIN).await.with_context(|| "could not reset a setting of the login")
}

/// Creates the role if it does not exist.
pub async fn create(session: &Session, name: &str) -> Result<()> {
    if session.is_remote() {
        return session
            .batch_execute(LET_LOGIN_WRITE)
            .await
            .with_context(|| "could not change a setting of the login");
    }
    let context = || format!("could not create role \"{name}\", which owns the subscriptions");
    let sql = "SELECT EXISTS (SELECT FROM pg_db_role_setting s JOIN pg_roles r ON r.oid = s.setrole \
               WHERE s.setdatabase = 0 AND r.rolname::text = $1 \
                 AND 'default_transaction_read_only=off' = ANY (s.setconfig)), \
               EXISTS (SELECT FROM pg_roles WHERE rolname::text = $1)";
    let row = session.query_one(sql, &[&name]).await.with_context(context)?;
    if row.get(0) {
        return Ok(());
    }
    let make = if row.get(1) { String::new() } else { statements::create_subscription_owner(name) + "; " };
    let local = "SELECT set_config('synchronous_commit', 'local', true)";
    let all = format!("{local}; {make}{}", statements::let_subscription_owner_write(name));
    session.batch_execute(&all).await.with_context(context)
}

/// Makes the role of this name the owner of all subscriptions of this name, in every database. A running
/// worker then starts again. A fence needs this, because another owner could not write behind it. Returns the
/// databases with a changed subscription. Does nothing on a standby.
pub async fn bring_over(node: &Node, session: &Session, name: &str) -> Result<Vec<String>> {
    let rows = session.fetch(OF_OTHERS, &[&name, &ddl::worker_prefix(statements::schema_of(name))]).await;
    let rows = rows.with_context(|| format!("could not read the owner of subscription \"{name}\""))?;
    if rows.is_empty() || node.is_remote() || sql::in_recovery(session).await? {
        return Ok(Vec::new());
    }
    create(session, name).await?;
    let databases: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    for database in &databases {
        let alter = format!(
            "SET synchronous_commit = local; SET lock_timeout = '10s'; {}",
            statements::own_subscription(name)
        );
        let altered = sql::connect(node, database).await?.batch_execute(&alter).await;
        altered.with_context(|| {
            format!("could not change the owner of subscription \"{name}\" in database \"{database}\"")
        })?;
    }
    Ok(databases)
}

/// Drops the role if it owns no subscription any more. The superuser becomes the owner of everything that its
/// triggers have created in these databases.
pub async fn drop_unused(node: &Node, databases: &[String], name: &str) -> Result<()> {
    let session = sql::connect_any(node).await?;
    if node.is_remote() {
        return reset_login(&session).await;
    }
    drop_workers(node, &session, statements::schema_of(name)).await?;
    let context = || format!("could not drop role \"{name}\", which owned the subscriptions");
    let sql = "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname::text = $1) AND NOT EXISTS \
               (SELECT FROM pg_subscription s JOIN pg_roles r ON r.oid = s.subowner WHERE r.rolname::text = $1)";
    if !session.query_one(sql, &[&name]).await.with_context(context)?.get::<_, bool>(0) {
        return Ok(());
    }
    let role = ident(name);
    for database in databases {
        let give = format!("REASSIGN OWNED BY {role} TO {}; DROP OWNED BY {role}", ident(&node.superuser));
        sql::connect(node, database).await?.batch_execute(&give).await.with_context(context)?;
    }
    // An undo of another operation may have dropped the role meanwhile.
    session.batch_execute(&format!("DROP ROLE IF EXISTS {role}")).await.with_context(context)
}

/// Drops the roles of [`ddl::confine_worker`] that own no subscription any more. What users' code has given to one
/// makes this fail: it must neither be dropped, nor pass to a superuser.
async fn drop_workers(node: &Node, session: &Session, schema: &str) -> Result<()> {
    let sql = "SELECT rolname::text, datname::text FROM pg_roles r \
        LEFT JOIN pg_database d ON rolname::text = $1 || d.oid AND r.oid IN (SELECT refobjid FROM pg_shdepend) \
        WHERE strpos(rolname, $1) = 1 AND r.oid NOT IN (SELECT subowner FROM pg_subscription)";
    let context = || "could not drop the roles of the apply workers";
    for row in session.query(sql, &[&ddl::worker_prefix(schema)]).await.with_context(context)? {
        if let Some(database) = row.get::<_, Option<&str>>(1) {
            let session = sql::connect(node, database).await?;
            if crate::ddl::is_trusted(&session, schema).await? {
                session.batch_execute(&ddl::release_worker(schema)).await.with_context(context)?;
            }
        }
        let drop = format!("DROP ROLE IF EXISTS {}", ident(row.get(0)));
        session.batch_execute(&drop).await.with_context(context)?;
    }
    Ok(())
}
