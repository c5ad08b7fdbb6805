//! Removes what belongs to the provider from the dump of a remote node.

use pgleap_postgres::remote::{join, optional};
use pgleap_postgres::sql::{Session, ident};
use pgleap_postgres::{is_providers_extension, is_providers_role, is_providers_schema};
use pgleap_system::error::{Result, WithContext};

use super::statements::{self, END};

const NAMES: &str = concat!(
    "SELECT ARRAY(SELECT rolname::text FROM pg_roles WHERE ",
    is_providers_role!(),
    "), ARRAY(SELECT rolname::text FROM pg_roles WHERE rolsuper AND NOT pg_has_role(oid, 'USAGE')), \
     ARRAY(SELECT extname::text FROM pg_extension WHERE ",
    is_providers_extension!(),
    ")"
);

/// For `pg_dump`, which could not lock the provider's tables.
pub async fn dump_options(session: &Session) -> Result<Vec<String>> {
    if !session.is_remote() {
        return Ok(Vec::new());
    }
    let sql = concat!("SELECT nspname::text FROM pg_namespace WHERE ", is_providers_schema!());
    let rows = session.query(sql, &[]).await.with_context(|| "could not list the provider's schemas")?;
    Ok(rows.iter().map(|row| format!("--exclude-schema={}", ident(row.get(0)))).collect())
}

/// A dump describes this schema relative to what `initdb` creates, which providers change.
pub(super) async fn public_schema(session: &Session) -> Result<String> {
    let context = || "could not read schema public";
    let owner = "SELECT pg_get_userbyid(nspowner)::text FROM pg_namespace WHERE nspname = 'public'";
    let owner = session.query_opt(owner, &[]).await.with_context(context)?.map(|row| join(row.get(0)));
    let rows = session.query(include_str!("public_schema.sql"), &[]).await.with_context(context)?;
    Ok(owner.into_iter().chain(rows.iter().map(|row| row.get(0))).map(|sql| optional(&sql)).collect())
}

/// Privileges that involve the provider take effect only where the target has their roles and objects.
pub async fn filter(session: &Session, script: &str) -> Result<String> {
    let row = session.query_one(NAMES, &[]).await.with_context(|| "could not list the provider's objects")?;
    let [roles, superusers, extensions]: [Vec<&str>; 3] = [0, 1, 2].map(|at| row.get(at));
    let mut omitted =
        vec!["-- Name: public; Type: SCHEMA;".to_owned(), "-- Name: SCHEMA \"public\"; Type: ".to_owned()];
    for name in extensions {
        omitted.extend([
            format!("-- Name: {name}; Type: EXTENSION;"),
            format!("-- Name: EXTENSION {};", ident(name)),
        ]);
    }
    let mut kept = public_schema(session).await?;
    for statement in statements::split(script) {
        let is_providers = statement.owner().is_some_and(|owner| superusers.contains(&owner));
        let is_for_provider = statement.recipient().is_some_and(|role| roles.contains(&role.as_str()));
        let (header, text) = match statement.tokens[..] {
            _ if omitted.iter().any(|start| statement.header.starts_with(start)) => continue,
            ["GRANT" | "REVOKE", ..] | ["ALTER", "SCHEMA" | "DEFAULT", ..] | ["COMMENT", ..]
                if is_providers || is_for_provider =>
            {
                ("", optional(statement.text))
            }
            ["CREATE", "SCHEMA", name, ";"] if is_providers => {
                ("", format!("CREATE SCHEMA IF NOT EXISTS {name};"))
            }
            ["CREATE", "EXTENSION", ..] => ("", statement.text.to_owned()),
            _ if is_providers => continue,
            // Elsewhere, only a superuser can own some of these.
            ["ALTER", "EVENT" | "PUBLICATION", .., "OWNER", "TO", _, ";"] => ("", optional(statement.text)),
            _ => (statement.header, statement.text.to_owned()),
        };
        kept.extend(["\n", if header.is_empty() { END } else { header }, text.as_str()]);
    }
    Ok(kept + "\n" + END)
}
