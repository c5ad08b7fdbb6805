//! The three-way merge. The base is the publisher's state as far as it has been merged. A key whose value
//! on the publisher differs from the base has changed, and the subscriber takes the new value if it still has
//! that of the base. A change that is not applied stays out of the base, so the next merge finds it again.

use std::collections::BTreeSet;

use pgleap_host::upgrade::altered_settings::Change;

use super::remote::{self, Rule};
use super::state::{Key, Property, Snapshot, State, Value};
use super::statements;

/// What a changed key needs.
#[cfg_attr(test, derive(Debug, PartialEq))]
pub enum Action {
    /// Statements for one transaction. They may contain a password verifier.
    Run(String),
    AlterSystem(Change),
    /// The subscriber was given another value, which stays.
    Keep,
}

/// Returns the actions in the order in which they have to run, and moves the base on for changes that need
/// none. Changes that name a role in `postponed` are left for a later merge.
pub fn merge(
    base: &mut State,
    publisher: &Snapshot,
    own: &Snapshot,
    postponed: &BTreeSet<String>,
) -> Vec<(Key, Action)> {
    let (theirs, ours) = (&publisher.state, &own.state);
    // A role that is new to the subscriber has no deliberate differences, whatever a placeholder has by now.
    let is_new = |role: &&String| {
        !postponed.contains(*role)
            && (!base.has_role(role) || (ours.is_leftover(role) && !theirs.is_leftover(role)))
    };
    let new: BTreeSet<&String> = theirs.roles().map(|(role, _)| role).filter(is_new).collect();
    base.copy_all(ours, |key| key.roles().any(|role| new.contains(role)));

    // The same holds for a database.
    let owners = theirs.keys().filter(|key| matches!(key, Key::DatabaseOwner(_)) && !base.contains_key(key));
    let new: BTreeSet<&String> = owners.filter_map(Key::database).collect();
    base.copy_all(ours, |key| key.database().is_some_and(|database| new.contains(database)));
    let keys = base.keys().chain(theirs.keys());
    let changed: BTreeSet<Key> = keys.filter(|key| base.get(key) != theirs.get(key)).cloned().collect();
    let (mut actions, mut settled) = (Vec::new(), Vec::new());
    for key in changed {
        let (was, now) = (base.get(&key), theirs.get(&key));
        let names_postponed =
            |value: Option<&Value>| matches!(value, Some(Value::Role(role)) if postponed.contains(role));
        if key.roles().any(|role| postponed.contains(role)) || names_postponed(was) || names_postponed(now) {
            continue;
        }
        let rule = remote::rule(&key, publisher, own);
        if rule == Rule::Ignore {
            continue;
        }
        if rule != Rule::Overwrite && needs_nothing(&key, was, theirs, ours) {
            settled.push(key);
            continue;
        }
        if let Rule::Join(role) = &rule {
            actions.push((key, Action::Run(pgleap_postgres::remote::join(role))));
            continue;
        }
        let action = match &key {
            Key::System(name) => {
                Action::AlterSystem(Change { name: name.clone(), was: text(was), now: text(now) })
            }
            Key::Property(..) | Key::Setting { .. } | Key::DatabaseLimit(_)
                if rule == Rule::Usual && ours.get(&key) != was =>
            {
                Action::Keep
            }
            // Grants and owners always follow a change, so that no role keeps what the publisher took from
            // it.
            _ => {
                let change = statements::change(&key, base, publisher, own);
                Action::Run([remote::preparations(&key, publisher, own), change].concat().join("; "))
            }
        };
        actions.push((key, action));
    }
    for key in &settled {
        base.copy(key, theirs);
    }
    // Revokes come first: a membership may have been reversed, and the server refuses a cycle.
    actions.sort_by_key(|(key, _)| !matches!(key, Key::Membership { .. }) || theirs.contains_key(key));
    actions
}

fn needs_nothing(key: &Key, was: Option<&Value>, theirs: &State, ours: &State) -> bool {
    let lacks = |state: &State, database: &String| !state.contains_key(&Key::DatabaseOwner(database.clone()));
    match key {
        // With another OID, the role was dropped and created again.
        Key::Role(role) if theirs.has_role(role) => was.is_some() || ours.has_role(role),
        Key::Role(role) => !ours.has_role(role),
        // The statements that retire a dropped role set these.
        Key::Property(role, Property::Login | Property::Password | Property::Comment)
            if !theirs.has_role(role) =>
        {
            true
        }
        Key::System(_) => false,
        // Tablespaces themselves are not replicated.
        Key::Tablespace(_) => true,
        Key::TablespacePrivilege { tablespace, .. }
            if [theirs, ours]
                .iter()
                .any(|state| !state.contains_key(&Key::Tablespace(tablespace.clone()))) =>
        {
            true
        }
        // Only `crate::databases` creates and drops databases.
        _ if key.database().is_some_and(|database| lacks(theirs, database) || lacks(ours, database)) => true,
        _ => ours.get(key) == theirs.get(key),
    }
}

fn text(value: Option<&Value>) -> Option<String> {
    match value {
        Some(Value::Text(text)) => Some(text.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use pgleap_common::statements::ddl::PLACEHOLDER_ROLE;

    use super::*;

    type Entry = (Key, Value);

    fn role(name: &str) -> Entry {
        (Key::Role(name.into()), Value::Oid(Some(16384)))
    }

    fn property(property: Property, value: Value) -> Entry {
        (Key::Property("a".into(), property), value)
    }

    fn password(digest: &str) -> Entry {
        property(Property::Password, Value::Digest(digest.into()))
    }

    fn member(role: &str, member: &str, admin: bool) -> Entry {
        let key = Key::Membership { role: role.into(), member: member.into() };
        (key, Value::Membership { admin, inherit: true, set: true })
    }

    fn server(major: u32, entries: &[Entry]) -> Snapshot {
        let verifiers = [("a".to_owned(), "verifier".to_owned())].into();
        Snapshot { major, state: entries.to_vec().into(), verifiers, ..Snapshot::default() }
    }

    fn planned(base: &[Entry], publisher: &[Entry], own: &Snapshot) -> Vec<String> {
        let actions = merge(&mut base.to_vec().into(), &server(15, publisher), own, &BTreeSet::new());
        let shown = |(_, action)| if let Action::Run(sql) = action { sql } else { format!("{action:?}") };
        actions.into_iter().map(shown).collect()
    }

    #[test]
    fn a_change_is_applied_unless_the_subscriber_has_its_own_value() {
        let (base, publisher) = ([role("a"), password("1")], [role("a"), password("2")]);
        let own = |digest| server(18, &[role("a"), password(digest)]);
        assert_eq!(planned(&base, &publisher, &own("1")), [r#"ALTER ROLE "a" PASSWORD 'verifier'"#]);
        assert_eq!(planned(&base, &publisher, &own("3")), ["Keep"]);
        assert!(planned(&base, &publisher, &own("2")).is_empty());
        assert!(planned(&base, &base, &own("3")).is_empty());
    }

    #[test]
    fn a_placeholder_is_filled_in() {
        let publisher = [role("a"), property(Property::Login, Value::On)];
        let own = server(18, &[role("a"), property(Property::Comment, Value::Text(PLACEHOLDER_ROLE.into()))]);
        for base in [&[][..], &publisher] {
            let expected = [r#"ALTER ROLE "a" LOGIN"#, r#"COMMENT ON ROLE "a" IS NULL"#];
            assert_eq!(planned(base, &publisher, &own), expected);
        }
    }

    #[test]
    fn a_dropped_role_loses_its_login_attributes_and_memberships() {
        let base =
            [role("a"), password("1"), property(Property::Superuser, Value::On), member("r", "a", false)];
        let statements = planned(&base, &[], &server(15, &base));
        assert_eq!(statements.len(), 3, "{statements:?}");
        assert_eq!(statements[0], r#"REVOKE "r" FROM "a" CASCADE"#);
        assert!(statements[1].starts_with(r#"ALTER ROLE "a" NOLOGIN PASSWORD NULL; COMMENT ON ROLE "a""#));
        assert_eq!(statements[2], r#"ALTER ROLE "a" NOSUPERUSER"#);
    }

    #[test]
    fn revoking_the_admin_option_keeps_what_the_member_has_granted() {
        let base = [member("r", "a", true), member("r", "b", false)];
        let mut own = server(18, &base);
        own.grantors =
            [(base[0].0.clone(), vec!["boss".into()]), (base[1].0.clone(), vec!["a".into()])].into();
        let expected = r#"GRANT "r" TO "b" WITH ADMIN false, INHERIT true, SET true; REVOKE "r" FROM "a" GRANTED BY "boss" CASCADE; GRANT "r" TO "a" WITH ADMIN false, INHERIT true, SET true"#;
        assert_eq!(planned(&base, &[member("r", "a", false), base[1].clone()], &own), [expected]);
    }

    #[test]
    fn only_a_change_that_needs_nothing_enters_the_base() {
        let login = property(Property::Login, Value::On);
        let publisher = server(15, &[role("a"), login.clone(), password("2")]);
        let own = server(18, &[role("a"), login.clone()]);
        let mut base = State::from(vec![role("a")]);
        assert!(merge(&mut base, &publisher, &own, &["a".to_owned()].into()).is_empty());
        assert_eq!(base, vec![role("a")].into());
        assert_eq!(merge(&mut base, &publisher, &own, &BTreeSet::new()).len(), 1);
        assert_eq!(base, vec![role("a"), login].into());
    }
}
