//! Reduces a publisher's state to what the subscriber's major can express. No membership gives a role
//! more on the subscriber than on the publisher.

use std::collections::BTreeSet;

use pgleap_common::pg_version::{Feature, PgVersion};

use super::problem::Problem;
use super::state::{Key, Property, Snapshot, State, Value};

/// Why a password is not copied if the subscriber [lacks SCRAM](lacks_scram).
pub const NO_SCRAM: &str =
    "PostgreSQL 9.6 cannot use a SCRAM verifier; set the password again with password_encryption = md5";

/// Whether the key is a password whose verifier this major would take for the password itself.
pub fn lacks_scram(key: &Key, publisher: &Snapshot, major: u32) -> bool {
    let Key::Property(role, Property::Password) = key else { return false };
    !PgVersion(major).has(Feature::Scram)
        && publisher.verifiers.get(role).is_some_and(|verifier| verifier.starts_with("SCRAM-"))
}

/// Changes the memberships to those that a server of this major gets. Returns what is lost.
pub fn reduce(state: &mut State, major: u32) -> Vec<Problem> {
    if PgVersion(major).has(Feature::GrantOptions) {
        return Vec::new();
    }
    let (major, full, mut problems) = (PgVersion(major), state.clone(), Vec::new());
    for (key, value) in full.iter() {
        if matches!(key, Key::ParameterPrivilege { .. }) && !major.has(Feature::ParameterPrivileges) {
            state.remove(key);
            problems
                .push(Problem::notice(key, format!("PostgreSQL {major} has no privileges on parameters")));
        }
        let (Key::Membership { member, .. }, &Value::Membership { admin, inherit, set }) = (key, value)
        else {
            continue;
        };
        // On this major a member can always SET ROLE, and its attribute decides whether it inherits.
        let inherits = full.property(member, Property::NoInherit).is_none();
        if !set || (inherits && !inherit) {
            state.remove(key);
            let reason = format!(
                "PostgreSQL {major} cannot express INHERIT {inherit}, SET {set}, so the role is not granted there"
            );
            // A role with CREATEROLE gets such a grant for each role that it creates, and needs none there.
            let implied = !inherit && !set && full.property(member, Property::CreateRole).is_some();
            problems.push(if implied { Problem::notice(key, reason) } else { Problem::new(key, reason) });
        } else if inherit && !inherits {
            state.insert(key.clone(), Value::Membership { admin, inherit: false, set });
            let reason =
                format!("on PostgreSQL {major} a NOINHERIT role inherits nothing and needs SET ROLE");
            problems.push(Problem::new(key, reason));
        }
    }
    problems
}

/// Reports the roles that got `CREATEROLE` on the publisher, if it allows more on the subscriber's major.
/// `gained` remembers these keys from one merge to the next.
pub fn wider_attributes(
    gained: &mut BTreeSet<Key>,
    base: &State,
    publisher: &Snapshot,
    major: u32,
) -> Vec<Problem> {
    if PgVersion(major).has(Feature::GrantOptions) || !PgVersion(publisher.major).has(Feature::GrantOptions) {
        return Vec::new();
    }
    let is_gained = |key: &&Key| {
        matches!(key, Key::Property(_, Property::CreateRole))
            && (gained.contains(key) || !base.contains_key(key))
    };
    *gained = publisher.state.keys().filter(is_gained).cloned().collect();
    let major = PgVersion(major);
    let reason = format!(
        "it is set there too, but on PostgreSQL {major} it allows managing every role that is not a superuser"
    );
    gained.iter().map(|key| Problem::notice(key, reason.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scram_verifier_needs_version_10() {
        let key = Key::Property("app".into(), Property::Password);
        let with = |verifier: &str| Snapshot {
            verifiers: [("app".into(), verifier.into())].into(),
            ..Snapshot::default()
        };
        assert!(lacks_scram(&key, &with("SCRAM-SHA-256$4096:x"), 9));
        assert!(!lacks_scram(&key, &with("SCRAM-SHA-256$4096:x"), 10));
        assert!(!lacks_scram(&key, &with("md5x"), 9) && !lacks_scram(&key, &Snapshot::default(), 9));
    }

    #[test]
    fn an_older_major_gets_no_more_than_was_granted() {
        let key = Key::Membership { role: "payments".into(), member: "helpdesk".into() };
        let granted = |inherit, set| Value::Membership { admin: true, inherit, set };
        // The member's attribute, the options, what PostgreSQL 15 gets, and whether that blocks a switchover.
        for (attribute, (inherit, set), expected, blocks) in [
            (Property::Login, (true, true), Some((true, true)), None),
            (Property::NoInherit, (false, true), Some((false, true)), None),
            (Property::NoInherit, (true, true), Some((false, true)), Some(true)),
            (Property::Login, (false, true), None, Some(true)),
            (Property::Login, (true, false), None, Some(true)),
            (Property::Login, (false, false), None, Some(true)),
            (Property::CreateRole, (false, false), None, Some(false)),
        ] {
            let attribute = (Key::Property("helpdesk".into(), attribute), Value::On);
            let mut state = State::from(vec![attribute, (key.clone(), granted(inherit, set))]);
            assert!(reduce(&mut state, 16).is_empty());
            assert_eq!(reduce(&mut state, 15).first().map(|problem| problem.blocks), blocks);
            assert_eq!(state.get(&key), expected.map(|(inherit, set)| granted(inherit, set)).as_ref());
        }
    }
}
