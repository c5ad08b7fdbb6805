//! Logins for a server without an agent of its own, and what belongs to its provider.

pub mod role_passwords;

use pgleap_proto::node::Conninfo;
use pgleap_system::error::{Code, Result, StepError};

use crate::libpq::Parameters;
use crate::sql::{ident, literal};

/// A condition on a row of `pg_database`: it belongs to a superuser, as whom the session cannot act. It never holds in a
/// superuser's session.
#[macro_export]
macro_rules! is_providers_database {
    () => {
        "(NOT pg_has_role(datdba, 'USAGE') AND datdba IN (SELECT r.oid FROM pg_roles r WHERE r.rolsuper))"
    };
}

/// A condition on a row of `pg_roles`: it is a superuser, or has a name that a provider reserves. It never holds in a
/// superuser's session.
#[macro_export]
macro_rules! is_providers_role {
    () => {
        "((rolsuper OR rolname ~ '^(rds_|cloudsql|(rds(admin|topmgr|repladmin|proxyadmin)|azuresu|azure_pg_admin)$)') \
         AND NOT (SELECT me.rolsuper FROM pg_roles me WHERE me.rolname = session_user))"
    };
}

/// A condition on a row of `pg_extension`: only its provider offers it. It never holds in a superuser's session.
#[macro_export]
macro_rules! is_providers_extension {
    () => {
        "(extname ~ '^(rds|aws|apg|aurora|google|cloudsql|azure|pgaadauth)(_|$)' \
         AND NOT (SELECT me.rolsuper FROM pg_roles me WHERE me.rolname = session_user))"
    };
}

/// A condition on a row of `pg_namespace`, which has no alias: a superuser owns it, and it contains nothing of users. It
/// never holds in a superuser's session.
#[macro_export]
macro_rules! is_providers_schema {
    () => {
        concat!(
            "CASE WHEN pg_namespace.oid >= 16384 AND NOT pg_has_role(nspowner, 'USAGE') \
               AND nspowner IN (SELECT r.oid FROM pg_roles r WHERE r.rolsuper) \
             THEN NOT EXISTS (SELECT FROM pg_depend d JOIN pg_shdepend s USING (classid, objid) \
                 WHERE d.refclassid = pg_namespace.tableoid AND d.refobjid = pg_namespace.oid AND s.deptype = 'o' \
                   AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
                   AND s.refobjid IN (SELECT r.oid FROM pg_roles r WHERE NOT r.rolsuper)) \
               AND NOT EXISTS (SELECT FROM pg_extension WHERE extnamespace = pg_namespace.oid AND NOT ",
            $crate::is_providers_extension!(),
            ") ELSE false END"
        )
    };
}

/// A condition on a row of `pg_roles`: pgleap has created it for an operation, a record or the fence.
#[macro_export]
macro_rules! is_pgleaps_role {
    () => {
        "(rolname ~ '^pgleap_([0-9a-f]{6}(_|$)|record_[0-9a-f]{16}$|fence$)')"
    };
}

/// A condition on a row of `pg_trigger`: its function is pgleap's. A table's owner can give a trigger any name, and a
/// database's owner a schema.
#[macro_export]
macro_rules! is_pgleaps_trigger {
    () => {
        "(tgfoid IN (SELECT f.oid FROM pg_catalog.pg_proc f \
           JOIN pg_catalog.pg_namespace s ON s.oid = f.pronamespace JOIN pg_catalog.pg_roles o ON o.oid = s.nspowner \
           WHERE s.nspname ~ '^pgleap_([0-9a-f]{6}|fence$)' AND (o.rolsuper OR o.rolname = session_user)))"
    };
}

/// A statement that gives the login the privileges of a role, unless it has them or the role is missing or predefined.
/// The login joins only the roles that it needs, because a provider's role can change how its members log in.
pub fn join(role: &str) -> String {
    let block = format!(
        "BEGIN IF (SELECT NOT pg_has_role(oid, 'USAGE') FROM pg_roles WHERE rolname = {} AND oid >= 16384) \
         THEN GRANT {} TO SESSION_USER; END IF; END",
        literal(role),
        ident(role)
    );
    format!("DO {}", literal(&block))
}

/// From PostgreSQL 16 on, only its creator administers a role, and its memberships depend on that creator. So the owner of
/// database `postgres` creates it if possible. That is the master user, who stays when the login is dropped.
pub fn as_master_user(create_role: &str) -> String {
    let block = format!(
        "BEGIN PERFORM set_config('role', rolname, true) FROM pg_database JOIN pg_roles r ON r.oid = datdba \
         WHERE datname = 'postgres' AND rolcreaterole AND pg_has_role(datdba, 'SET') AND pg_has_role(datdba, 'USAGE'); \
         {create_role}; SET LOCAL ROLE NONE; END"
    );
    format!("DO {}", literal(&block))
}

/// Makes a statement do nothing if the server lacks what it names, or does not allow it.
pub fn optional(statement: &str) -> String {
    let block = format!(
        "BEGIN EXECUTE {}; EXCEPTION WHEN insufficient_privilege OR undefined_object OR undefined_function \
           OR undefined_table OR undefined_column OR invalid_schema_name THEN NULL; END",
        literal(statement)
    );
    format!("DO {};", literal(&block))
}

/// The password of a login, from its password file on this host.
pub fn password(login: &Conninfo, database: &str) -> Result<String> {
    let Conninfo { host, port, user, .. } = login;
    let parameters = Parameters::of(login);
    parameters.password([host, &port.to_string(), database, user]).ok_or_else(|| {
        let file = parameters.path("passfile", ".pgpass");
        let message = format!("file \"{}\" has no password for role \"{user}\" at {host}:{port}", file.display());
        StepError::new(Code::ConnectionFailed, message).with_hint(format!(
            "Add the line {host}:{port}:*:{user}:PASSWORD. The file must belong to the agent's user and have mode 0600."
        ))
    })
}
