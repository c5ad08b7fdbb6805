//! The statements that give one key of the subscriber the publisher's value. Every name and value in
//! them is quoted.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::SAVED_READ_ONLY;
use pgleap_host::upgrade::altered_settings::translated;
use pgleap_postgres::setting_syntax;
use pgleap_postgres::sql::{ident, literal};

use super::state::{Key, Privilege, Property, RETIRED_ROLE, Snapshot, State, Value};

/// The statements, to be run in one transaction. `base` tells which other keys do not change.
pub fn change(key: &Key, base: &State, publisher: &Snapshot, own: &Snapshot) -> Vec<String> {
    let value = publisher.state.get(key);
    match key {
        Key::Role(role) if value.is_some() => {
            let create = format!("CREATE ROLE {}", ident(role));
            let needs_creator = own.is_remote && PgVersion(own.major).has(Feature::GrantOptions);
            vec![if needs_creator { pgleap_postgres::remote::as_master_user(&create) } else { create }]
        }
        Key::Role(role) => vec![
            format!("ALTER ROLE {} NOLOGIN PASSWORD NULL", ident(role)),
            format!("COMMENT ON ROLE {} IS {}", ident(role), literal(RETIRED_ROLE)),
        ],
        Key::Property(role, property) => {
            vec![set_property(role, *property, value, publisher.verifiers.get(role))]
        }
        Key::Setting { role, database, name } => {
            let target = match (role.as_deref().map(ident), database.as_deref().map(ident)) {
                (Some(role), Some(database)) => format!("ROLE {role} IN DATABASE {database}"),
                (Some(role), None) => format!("ROLE {role}"),
                (None, Some(database)) => format!("DATABASE {database}"),
                (None, None) => "ROLE ALL".to_owned(),
            };
            let name = setting_syntax::name(&translated(name, own.major));
            vec![match constant(value) {
                Some(value) => format!("ALTER {target} SET {name} TO {value}"),
                None => format!("ALTER {target} RESET {name}"),
            }]
        }
        Key::DatabaseLimit(database) => {
            let limit = constant(value).unwrap_or_else(|| "-1".to_owned());
            vec![format!("ALTER DATABASE {} CONNECTION LIMIT {limit}", ident(database))]
        }
        Key::DatabaseOwner(database) => {
            let alter =
                constant(value).map(|role| format!("ALTER DATABASE {} OWNER TO {role}", ident(database)));
            // That takes all privileges from the former owner, who may have been granted some again.
            let kept = publisher.state.iter().filter(|(other, _)| {
                matches!((other, own.state.get(key)),
                    (Key::DatabasePrivilege { database: of, grantee: Some(grantee), .. }, Some(Value::Role(former)))
                    if of == database && grantee == former)
            });
            alter.into_iter().chain(kept.filter_map(|(key, value)| grant(key, value, own.major))).collect()
        }
        // The fence gives the database this value when it is opened.
        Key::DatabaseReadOnly(database) => vec![match constant(value) {
            Some(value) => format!("ALTER DATABASE {} SET {SAVED_READ_ONLY} TO {value}", ident(database)),
            None => format!("ALTER DATABASE {} RESET {SAVED_READ_ONLY}", ident(database)),
        }],
        Key::Membership { .. }
        | Key::DatabasePrivilege { .. }
        | Key::TablespacePrivilege { .. }
        | Key::ParameterPrivilege { .. } => {
            let mut statements = Vec::new();
            if own.state.contains_key(key) {
                // REVOKE cascades to what the grantee has granted, so the superuser grants that again first.
                for dependent in dependents(key, own) {
                    let stays = base.get(dependent) == publisher.state.get(dependent);
                    let value = own.state.get(dependent).filter(|_| stays);
                    statements.extend(value.and_then(|value| grant(dependent, value, own.major)));
                }
                statements.extend(revoke(key, own.grantors.get(key).map_or(&[], Vec::as_slice)));
            }
            statements.extend(value.and_then(|value| grant(key, value, own.major)));
            statements
        }
        Key::Tablespace(_) | Key::System(_) => Vec::new(),
    }
}

/// A value as it appears in a statement.
fn constant(value: Option<&Value>) -> Option<String> {
    match value? {
        Value::Number(number) => Some(number.to_string()),
        Value::Text(text) => Some(literal(text)),
        Value::List(elements) => Some(setting_syntax::literals(elements)),
        Value::Role(role) => Some(ident(role)),
        _ => None,
    }
}

fn set_property(role: &str, property: Property, value: Option<&Value>, verifier: Option<&String>) -> String {
    let attribute = |name: &str, on: bool| if on { name.to_owned() } else { format!("NO{name}") };
    let or = |default: &str| constant(value).unwrap_or_else(|| default.to_owned());
    let on = value.is_some();
    let option = match property {
        Property::Superuser => attribute("SUPERUSER", on),
        Property::NoInherit => attribute("INHERIT", !on),
        Property::CreateRole => attribute("CREATEROLE", on),
        Property::CreateDb => attribute("CREATEDB", on),
        Property::Login => attribute("LOGIN", on),
        Property::Replication => attribute("REPLICATION", on),
        Property::BypassRls => attribute("BYPASSRLS", on),
        Property::ConnectionLimit => format!("CONNECTION LIMIT {}", or("-1")),
        Property::ValidUntil => format!("VALID UNTIL {}", or("'infinity'")),
        Property::Password => {
            format!("PASSWORD {}", verifier.map_or_else(|| "NULL".to_owned(), |v| literal(v)))
        }
        Property::Comment => return format!("COMMENT ON ROLE {} IS {}", ident(role), or("NULL")),
    };
    format!("ALTER ROLE {} {option}", ident(role))
}

/// What is granted, and to whom.
pub fn granted(key: &Key) -> Option<(String, String)> {
    let keyword = |privilege: &Privilege| match privilege {
        Privilege::Connect => "CONNECT",
        Privilege::Create => "CREATE",
        Privilege::Temporary => "TEMPORARY",
        Privilege::Set => "SET",
        Privilege::AlterSystem => "ALTER SYSTEM",
    };
    let (what, grantee) = match key {
        Key::Membership { role, member } => return Some((ident(role), ident(member))),
        Key::DatabasePrivilege { database, grantee, privilege } => {
            (format!("{} ON DATABASE {}", keyword(privilege), ident(database)), grantee)
        }
        Key::TablespacePrivilege { tablespace, grantee } => {
            (format!("CREATE ON TABLESPACE {}", ident(tablespace)), grantee)
        }
        Key::ParameterPrivilege { parameter, grantee, privilege } => {
            (format!("{} ON PARAMETER {}", keyword(privilege), setting_syntax::name(parameter)), grantee)
        }
        _ => return None,
    };
    Some((what, grantee.as_deref().map_or_else(|| "PUBLIC".to_owned(), ident)))
}

fn grant(key: &Key, value: &Value, major: u32) -> Option<String> {
    let (what, grantee) = granted(key)?;
    let options = match value {
        Value::Membership { admin, inherit, set } if PgVersion(major).has(Feature::GrantOptions) => {
            format!(" WITH ADMIN {admin}, INHERIT {inherit}, SET {set}")
        }
        Value::Membership { admin: true, .. } => " WITH ADMIN OPTION".to_owned(),
        Value::Privilege { grantable: true } => " WITH GRANT OPTION".to_owned(),
        _ => String::new(),
    };
    Some(format!("GRANT {what} TO {grantee}{options}"))
}

/// Removes the grants of all grantors. A plain `REVOKE` removes only that of the owner or bootstrap
/// superuser.
fn revoke(key: &Key, grantors: &[String]) -> Vec<String> {
    let Some((what, grantee)) = granted(key) else { return Vec::new() };
    let revoke = format!("REVOKE {what} FROM {grantee}");
    let of_grantor = |grantor: &String| match key {
        Key::Membership { .. } => format!("{revoke} GRANTED BY {} CASCADE", ident(grantor)),
        _ => format!("SET LOCAL ROLE {}; {revoke} CASCADE; SET LOCAL ROLE NONE", ident(grantor)),
    };
    let mut statements: Vec<String> = grantors.iter().map(of_grantor).collect();
    if grantors.is_empty() || !matches!(key, Key::Membership { .. }) {
        statements.push(format!("{revoke} CASCADE"));
    }
    statements
}

/// The grants of the same role or privilege that the grantee of `key` has made.
fn dependents<'s>(key: &'s Key, own: &'s Snapshot) -> impl Iterator<Item = &'s Key> {
    let (grantee, what) = (key.roles().last(), granted(key).map(|(what, _)| what));
    let made = own.grantors.iter().filter(move |(_, grantors)| grantee.is_some_and(|g| grantors.contains(g)));
    made.map(|(other, _)| other)
        .filter(move |other| *other != key && granted(other).map(|(of, _)| of) == what)
}
