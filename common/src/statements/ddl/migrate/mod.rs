//! The statements that bring the SQL of an earlier release to [`VERSION`](super::VERSION).
//!
//! Version 1 is that of release 0.2. It cannot work with a later one, so both clusters replace it at the same position
//! in the stream.

use super::{Access, fill, scripts};
use crate::pg_version::PgVersion;
use crate::quote::{ident, literal};
use crate::statements::{PUBLISHABLE, identity};

/// The table through which version 1 replicates roles and settings.
pub(super) const SHARED_TABLE: &str = "shared";

/// Replaces the functions of version 2 or later, on one cluster. `version` is that of the old cluster, as for
/// [`create`](super::create). `others` defines further functions of the operation. Run the script in one transaction.
pub fn update(
    access: Access,
    version: PgVersion,
    schema: &str,
    subscriptions: [&str; 2],
    others: &str,
) -> String {
    let own = fill(&access.functions(), schema, subscriptions).replace("{old_major}", &version.0.to_string());
    let functions = format!("{}\n{}", version.sql(&own), access.adapt(others));
    fill(include_str!("update.sql"), schema, subscriptions)
        .replace("{functions}", &functions.replace("\nCREATE FUNCTION ", "\nCREATE OR REPLACE FUNCTION "))
}

/// Closes the privilege escalation of version 1, until [`replace_first`] can run: its trigger functions could be
/// attached to any table. Triggers that users have created with them are dropped.
pub fn protect_first(schema: &str) -> String {
    fill(include_str!("protect_first.sql"), schema, [schema; 2])
}

/// Has version 1 send the changes of roles and settings on `side`, the publisher.
pub fn share_first(schema: &str, side: &str) -> String {
    format!("SELECT {}.share({})", ident(schema), literal(side).trim_start())
}

/// Prepares [`replace_first`], which may run when every transaction that is open at this statement's commit has ended.
pub fn list_first(subscriptions: [&str; 2]) -> String {
    list_tables(subscriptions, false)
}

fn list_tables(subscriptions: [&str; 2], lock: bool) -> String {
    fill(include_str!("list_first.sql"), "", subscriptions)
        .replace("{publishable}", PUBLISHABLE)
        .replace("{lock}", &lock.to_string())
}

/// Replaces version 1, on the publisher and, at the same point of the stream, on the subscriber. Run it in one
/// transaction, as superuser. It inserts the script as a statement, and in replica mode the trigger of version 1
/// replays that on the publisher too. The tag is one whose failure stops replication.
pub fn replace_first(old: PgVersion, schema: &str, subscriptions: [&str; 2]) -> String {
    let name = ident(schema);
    let identities = subscriptions.map(replace_identity_functions).join("\n");
    let script = format!(
        "{}{}{identities}\nSELECT {name}.list_all_tables(), \
         {name}.track(ARRAY['{name}.local_changes'::regclass::oid]);",
        include_str!("replace_first.sql"),
        scripts(Access::Full)
    );
    // Release 0.2 supported no version of PostgreSQL that lacks a fragment's feature.
    let script = PgVersion::NEWEST_TESTED
        .sql(&fill(&script, schema, subscriptions))
        .replace("{auto_resync}", "true")
        .replace("{old_major}", &old.0.to_string());
    format!(
        "LOCK TABLE {name}.ddl IN EXCLUSIVE MODE; {}; SET LOCAL session_replication_role = replica; \
         INSERT INTO {name}.ddl (tag, statement, settings, facts) VALUES ('CREATE SCHEMA', {}, '{{}}', '{{}}'); \
         SET LOCAL session_replication_role = origin; \
         UPDATE {name}.ddl SET statement = NULL WHERE tag ~ '^(CREATE|ALTER) (USER MAPPING|SUBSCRIPTION)$'",
        list_tables(subscriptions, true),
        literal(&script)
    )
}

/// Replaces the functions of version 1 for a publication, if this cluster has them.
fn replace_identity_functions(publication: &str) -> String {
    let schema = ident(&identity::schema(publication));
    let functions = identity::functions(PgVersion::NEWEST_TESTED, publication)
        .join("; ")
        .replace("CREATE FUNCTION", "CREATE OR REPLACE FUNCTION");
    format!(
        "DO $migrate$ BEGIN IF to_regnamespace({}) IS NOT NULL THEN {functions}; {}; \
         REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {schema} FROM PUBLIC; END IF; END $migrate$;",
        literal(&schema),
        drop_list_functions(&schema)
    )
}

/// Drops the functions with which version 1 kept a publication's list. An operation may be canceled before its
/// migration. `schema` is quoted.
pub(in crate::statements) fn drop_list_functions(schema: &str) -> String {
    format!(
        "DROP FUNCTION IF EXISTS {schema}.take_in_missing(), {schema}.take_in(oid), {schema}.leave_out(oid), \
         {schema}.list(oid[]), {schema}.missing()"
    )
}
