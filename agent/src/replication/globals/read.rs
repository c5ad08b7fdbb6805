//! Reads the global objects of a server, and opens sessions that may handle secrets.

use pgleap_common::pg_version::Feature;
use pgleap_host::fence::remote::unfenced;
use pgleap_host::upgrade::altered_settings::translated;
use pgleap_postgres::Server;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::remote::optional;
use pgleap_postgres::setting_syntax;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::types::Json;

use super::state::{Key, Property, Snapshot, Value};

/// Keeps the text of statements, which may contain secrets, out of the server log and the statistics views.
const UNLOGGED: [&str; 7] = [
    "SET log_statement = none;",
    "SET log_min_error_statement = panic;",
    "SET log_min_duration_statement = -1;",
    "SELECT set_config(name, off, false) \
     FROM (VALUES ('log_min_duration_sample', '-1'), ('log_transaction_sample_rate', '0')) AS s(name, off) \
     WHERE current_setting(name, true) IS NOT NULL;",
    "SET track_activities = off;",
    "SET pg_stat_statements.track = 'none';",
    "SET pgaudit.log = 'none';",
];

/// A statement waits only briefly for a lock or a standby, because it is retried.
const FOR_CHANGES: &str =
    "SET synchronous_commit = local; SET lock_timeout = '500ms'; SET statement_timeout = '10s'";

const LOCAL_SOURCES: [&str; 2] = ["pg_authid WHERE true", "pg_database WHERE true"];
const REMOTE_SOURCES: [&str; 2] = [
    concat!("pg_roles WHERE NOT ", pgleap_postgres::is_pgleaps_role!()),
    concat!("pg_database WHERE NOT ", pgleap_postgres::is_providers_database!()),
];
const NO_PARAMETERS: &str = "(SELECT NULL::text AS parname, NULL::aclitem[] AS paracl) AS none";
/// PostgreSQL 9.6 can store a password as plain text. It is read as its MD5 verifier, which all versions accept.
const ROLES_BEFORE_10: &str = "(SELECT oid, rolname, rolbypassrls, rolcanlogin, rolconnlimit, rolcreatedb, \
      rolcreaterole, rolinherit, rolreplication, rolsuper, rolvaliduntil, \
      CASE WHEN rolpassword LIKE 'md5%' AND octet_length(rolpassword) = 35 THEN rolpassword \
        WHEN rolpassword <> '' THEN 'md5' || md5(rolpassword || rolname::text) END AS rolpassword \
    FROM pg_authid) AS hashed WHERE true";

/// Prepares a session for [`snapshot`] and for statements that contain secrets.
pub async fn for_changes(session: Session) -> Result<Session> {
    let unlogged = if session.is_remote() { UNLOGGED.map(optional).concat() } else { UNLOGGED.concat() };
    let settings = format!("{}; {unlogged} {FOR_CHANGES}", sql::PRINTED_ALIKE);
    session
        .batch_execute(&settings)
        .await
        .with_context(|| "could not prepare a session for changes of roles")?;
    Ok(session)
}

/// As [`snapshot`], with a pooled session.
pub async fn snapshot_of(node: &Node) -> Result<Snapshot> {
    let lease = lease_any(node).await?;
    let snapshot = snapshot(&lease, node).await?;
    lease.release();
    Ok(snapshot)
}

/// The session must have the settings [`sql::PRINTED_ALIKE`].
pub async fn snapshot(session: &Session, node: &Node) -> Result<Snapshot> {
    let context = || format!("could not read the roles and settings of node {}", node.name);
    let mut snapshot = Snapshot { major: node.major, login: node.superuser.clone(), ..Snapshot::default() };
    let [roles, databases] = if node.is_remote() { REMOTE_SOURCES } else { LOCAL_SOURCES };
    let roles = if session.version().has(Feature::Scram) { roles } else { ROLES_BEFORE_10 };
    let parameters =
        if session.version().has(Feature::ParameterPrivileges) { "pg_parameter_acl" } else { NO_PARAMETERS };
    let sql = include_str!("read.sql")
        .replace("{roles}", roles)
        .replace("{databases}", databases)
        .replace("{parameters}", parameters);
    let mut rows = session.fetch(&unfenced(session, &sql), &[]).await.with_context(context)?;
    // This makes the server parse all its configuration files, which takes as long as the rest.
    if !node.is_remote() && may_be_altered(node.local_host()?.data_dir()) {
        rows.extend(session.fetch(include_str!("read_system.sql"), &[]).await.with_context(context)?);
    }
    for row in rows {
        let Json(mut key) = row.try_get(0).with_context(context)?;
        let Json(mut value) = row.try_get(1).with_context(context)?;
        match (&mut key, &value) {
            (Key::Property(_, Property::Password), _) if node.is_remote() => continue,
            (key, _) if node.is_remote() && key.needs_superuser() => continue,
            (Key::Setting { name, .. } | Key::System(name), _)
                if node.pglogical && is_for_pglogical(name) =>
            {
                continue;
            }
            (Key::Property(role, Property::Password), Value::Text(verifier)) => {
                snapshot.verifiers.insert(role.clone(), verifier.clone());
                value = Value::Digest(blake3::hash(verifier.as_bytes()).to_string());
            }
            (Key::Setting { name, .. }, Value::Text(text)) => {
                if let Some(elements) = setting_syntax::elements(name, text) {
                    value = Value::List(elements);
                }
                // Both majors use the newest name of a setting.
                *name = translated(name, u32::MAX);
            }
            _ => {}
        }
        if let Some(grantors) = row.try_get(2).with_context(context)? {
            snapshot.grantors.insert(key.clone(), grantors);
        }
        snapshot.state.insert(key, value);
    }
    if node.is_remote() {
        super::remote::complete(session, node, &mut snapshot).await.with_context(context)?;
    }
    Ok(snapshot)
}

/// These settings belong to one cluster.
fn is_for_pglogical(setting: &str) -> bool {
    setting.starts_with("pglogical.") || matches!(setting, "output_plugin_libraries" | "log_error_verbosity")
}

fn may_be_altered(data_dir: &std::path::Path) -> bool {
    !std::fs::read_to_string(data_dir.join("postgresql.auto.conf")).is_ok_and(|text| {
        text.lines().all(|line| line.is_empty() || line.starts_with('#') || line.starts_with("primary_"))
    })
}
