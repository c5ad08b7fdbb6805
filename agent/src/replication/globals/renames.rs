//! Finds roles that the publisher has renamed, by their OIDs, and plans the renames on the subscriber.

use std::collections::{BTreeMap, HashMap};

use pgleap_postgres::sql::ident;

use super::state::{Key, State, Value};

/// New names by former name.
pub type Renames = BTreeMap<String, String>;

pub fn find(base: &State, publisher: &State) -> Renames {
    let names: HashMap<u32, &String> =
        publisher.roles().filter_map(|(role, oid)| Some((oid?, role))).collect();
    let renamed = |(from, oid): (&String, Option<u32>)| {
        names.get(&oid?).filter(|to| **to != from).map(|to| (from.clone(), (*to).clone()))
    };
    base.roles().filter_map(renamed).collect()
}

/// The renames whose new name belongs to a placeholder, or to a role that the publisher has dropped.
pub fn obstructed(renames: &Renames, base: &State, own: &State) -> Renames {
    let is_obstructed = |(from, to): &(String, String)| {
        let is_free = renames.contains_key(to) || !own.has_role(to);
        own.has_role(from) && !is_free && (own.is_leftover(to) || base.has_role(to))
    };
    renames.clone().into_iter().filter(is_obstructed).collect()
}

/// What the subscriber does about the renames.
pub struct Plan {
    /// For one transaction.
    pub statements: Vec<String>,
    /// The base after these statements.
    pub base: State,
    /// Roles that cannot be renamed, because objects already depend on a role with the new name. That role
    /// becomes a member of the former one, which the merge then treats as dropped.
    pub superseded: Renames,
}

pub fn plan(renames: &Renames, base: &State, publisher: &State, own: &State) -> Plan {
    let mut superseded = obstructed(renames, base, own);
    superseded.retain(|from, _| !publisher.has_role(from));
    let mut renames = renames.clone();
    renames.retain(|from, _| !superseded.contains_key(from));

    // Every role first gets a temporary name, because roles may have exchanged their names.
    let (mut statements, mut second) = (Vec::new(), Vec::new());
    for (index, (from, to)) in renames.iter().filter(|(from, _)| own.has_role(from)).enumerate() {
        statements.push(format!("ALTER ROLE {} RENAME TO pgleap_renaming_{index}", ident(from)));
        second.push(format!("ALTER ROLE pgleap_renaming_{index} RENAME TO {}", ident(to)));
    }
    statements.append(&mut second);
    statements.extend(superseded.iter().map(|(from, to)| format!("GRANT {} TO {}", ident(from), ident(to))));

    let rename = |role: &String| renames.get(role).unwrap_or(role).clone();
    let is_replaced = |role: &String| !renames.contains_key(role) && renames.values().any(|to| to == role);
    let entries = base.iter().filter(|(key, _)| !key.roles().any(is_replaced)).map(|(key, value)| {
        let value = match (key, value) {
            (Key::Role(role), _) if superseded.contains_key(role) => Value::Oid(None),
            (_, Value::Role(role)) => Value::Role(rename(role)),
            _ => value.clone(),
        };
        (key.with_roles(rename), value)
    });
    Plan { statements, base: entries.collect::<Vec<_>>().into(), superseded }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roles(roles: &[(&str, u32)]) -> State {
        let entry = |&(name, oid): &(&str, u32)| (Key::Role(name.into()), Value::Oid(Some(oid)));
        roles.iter().map(entry).collect::<Vec<_>>().into()
    }

    #[test]
    fn roles_may_exchange_their_names() {
        let (base, publisher) = (roles(&[("a", 1), ("b", 2)]), roles(&[("a", 2), ("b", 1)]));
        let plan = plan(&find(&base, &publisher), &base, &publisher, &base);
        assert_eq!(
            plan.statements,
            [
                r#"ALTER ROLE "a" RENAME TO pgleap_renaming_0"#,
                r#"ALTER ROLE "b" RENAME TO pgleap_renaming_1"#,
                r#"ALTER ROLE pgleap_renaming_0 RENAME TO "b""#,
                r#"ALTER ROLE pgleap_renaming_1 RENAME TO "a""#,
            ]
        );
        assert_eq!(plan.base, publisher);
    }

    #[test]
    fn a_role_that_holds_the_new_name_becomes_a_member() {
        let (base, publisher) = (roles(&[("a", 1), ("b", 2)]), roles(&[("b", 1)]));
        let plan = plan(&find(&base, &publisher), &base, &publisher, &base);
        assert_eq!(plan.statements, [r#"GRANT "a" TO "b""#]);
        assert!(find(&plan.base, &publisher).is_empty());
    }
}
