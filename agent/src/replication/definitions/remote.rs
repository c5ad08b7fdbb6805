//! Leaves out what has to differ if a primary is remote: the provider's objects, and the administrators of each cluster.

use pgleap_postgres::sql::Session;
use pgleap_postgres::{
    is_providers_database, is_providers_extension, is_providers_role, is_providers_schema,
};
use pgleap_system::error::{Result, WithContext};

use super::queries::{GRANTS, PASSWORD};
use super::{Definitions, Part, shown};

/// Hides the provider's rows of the catalogs with the same names from the query that follows.
const CATALOGS: &str = concat!(
    "WITH pg_namespace AS (SELECT oid, nspname, nspowner, nspacl FROM pg_namespace WHERE NOT ",
    is_providers_schema!(),
    "), pg_extension AS (SELECT tableoid, oid, extname, extversion, extnamespace FROM pg_extension WHERE NOT ",
    is_providers_extension!(),
    "), "
);

const NAMES: &str = concat!(
    "SELECT ARRAY(SELECT rolname::text FROM pg_roles WHERE ",
    is_providers_role!(),
    "), ARRAY(SELECT 'OWNER TO ' || rolname FROM pg_roles WHERE rolsuper AND NOT pg_has_role(oid, 'USAGE')), \
     ARRAY(SELECT datname::text FROM pg_database WHERE ",
    is_providers_database!(),
    ")"
);

/// Adapts a query that begins with `WITH`.
pub fn query(session: &Session, sql: String) -> String {
    if !session.is_remote() {
        return sql;
    }
    pgleap_host::fence::remote::unfenced(session, &sql.replacen("WITH ", CATALOGS, 1))
}

/// For the definitions of a remote node.
pub async fn omit_providers(session: &Session, all: &mut Definitions) -> Result<()> {
    let row = session.query_one(NAMES, &[]).await.with_context(|| "could not list the provider's objects")?;
    let [roles, owners, databases]: [Vec<String>; 3] = [0, 1, 2].map(|at| row.get(at));
    all.retain(|object, parts| match object.kind.as_str() {
        "database" => !databases.iter().any(|name| shown(name) == object.name),
        "schema" => true,
        _ => !parts
            .iter()
            .any(|part| part.subject.is_empty() && part.aspect == "owner" && owners.contains(&part.text)),
    });
    omit_roles(all, &roles);
    Ok(())
}

/// For the definitions of both primaries. `logins` are pgleap's roles on them.
pub fn omit_unshared(all: &mut Definitions, logins: &[String]) {
    all.retain(|object, parts| {
        parts.retain(|part| {
            !["tablespace", "system privileges"].contains(&part.aspect.as_str())
                // It replaces the provider as the owner of schema public.
                && part.text != "OWNER TO pg_database_owner"
                // Whoever installs an extension owns its members.
                && (object.kind != "details of extension" || part.aspect != "owner")
        });
        if object.kind == "role" {
            omit_administration(parts);
        }
        object.kind != PASSWORD
    });
    omit_roles(all, logins);
}

/// For the parts of a role, as `omit_administration` in `globals/remote.rs`.
fn omit_administration(parts: &mut Vec<Part>) {
    let all = parts.clone();
    let has = |subject: &str, text: &str| all.iter().any(|part| part.subject == subject && part.text == text);
    let is =
        |attribute: &str| all.iter().any(|part| part.aspect == "attributes" && part.text.contains(attribute));
    if !is("CREATEROLE") {
        return;
    }
    parts.retain_mut(|Part { subject, aspect, text, .. }| {
        if aspect == "membership" {
            text.clear();
        }
        let inherits = has(subject, "INHERIT TRUE") || !(has(subject, "INHERIT FALSE") || is("NOINHERIT"));
        inherits || !has(subject, "SET FALSE")
    });
}

fn omit_roles(all: &mut Definitions, roles: &[String]) {
    let names = Vec::from_iter(roles.iter().map(|role| shown(role)));
    let is_named = |name: &str| names.iter().any(|one| one == name);
    let is_for_role = |text: &str| {
        let recipient = text.trim_end_matches(" WITH GRANT OPTION").split_once(" TO ");
        recipient.is_some_and(|(_, recipient)| roles.iter().any(|role| role == recipient))
    };
    let keep = |part: &mut Part| {
        let Part { subject, aspect, text, .. } = part;
        if let Some(grants) =
            text.strip_prefix("GRANT ").filter(|_| aspect == GRANTS || aspect == "privileges")
        {
            let kept = Vec::from_iter(grants.split(", ").filter(|grant| !is_for_role(grant))).join(", ");
            *text = if kept.is_empty() { "without grants".to_owned() } else { format!("GRANT {kept}") };
            return !kept.is_empty() || aspect != GRANTS;
        }
        let in_database = subject.strip_prefix("setting for role ").and_then(|rest| rest.rsplit_once(' '));
        let role = subject.strip_prefix("grants to ").or(subject.strip_prefix("member of "));
        !(role.or(in_database.map(|(role, _)| role)).is_some_and(is_named)
            || aspect == "owner" && is_for_role(text))
    };
    all.retain(|object, parts| {
        parts.retain_mut(keep);
        match object.kind.as_str() {
            "role" => !is_named(&object.name),
            "default privileges" => {
                let owner = object.name.split(" ON ").next().unwrap_or_default();
                // Without other grants, the owner's own are those that need no entry.
                !is_named(owner)
                    && parts.iter().any(|part| part.subject.strip_prefix("grants to ") != Some(owner))
            }
            _ => true,
        }
    });
}
