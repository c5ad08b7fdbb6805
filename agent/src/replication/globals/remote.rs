//! What differs if either primary is remote: the clusters have other administrators, and passwords cannot be read.

use std::collections::BTreeSet;

use pgleap_host::fence;
use pgleap_postgres::remote::join;
use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::state::{Key, Property, Snapshot, State, Value};
use super::{Problem, verifiers};

/// Removes the provider's roles from a remote node's snapshot, and adds the passwords that the operator supplies.
pub async fn complete(session: &Session, node: &Node, snapshot: &mut Snapshot) -> Result<()> {
    let sql = concat!("SELECT rolname::text FROM pg_roles WHERE ", pgleap_postgres::is_providers_role!());
    let rows = session.fetch(sql, &[]).await.with_context(|| "could not list the provider's roles")?;
    snapshot.is_remote = true;
    snapshot.provided = rows.iter().map(|row| row.get(0)).collect();
    snapshot.state.retain(|key, _| key.roles().last().is_none_or(|role| !snapshot.provided.contains(role)));
    // From PostgreSQL 16 on, the login administers each role that it has created.
    snapshot.state.retain(|key, value| {
        !matches!((key, value), (Key::Membership { member, .. }, Value::Membership { inherit: false, .. }) if *member == node.superuser)
    });
    omit_administration(&mut snapshot.state);
    // The server has made the grants to a role's creator, and pgleap's role those that replace them after an upgrade.
    for (key, grantors) in &mut snapshot.grantors {
        if matches!(key, Key::Membership { member, .. } if creates_roles(&snapshot.state, member)) {
            grantors.retain(|grantor| snapshot.state.has_role(grantor));
        }
    }

    let node = node.clone();
    let read = tokio::task::spawn_blocking(move || verifiers::read(&node)).await;
    // A rollback must not depend on the file.
    match read.with_context(|| "could not read the passwords")? {
        Ok(verifiers) => snapshot.verifiers = verifiers,
        Err(error) => snapshot.password_error = Some(error.message.clone()),
    }
    for (role, verifier) in &snapshot.verifiers {
        if snapshot.state.has_role(role) {
            let digest = Value::Digest(blake3::hash(verifier.as_bytes()).to_string());
            snapshot.state.insert(Key::Property(role.clone(), Property::Password), digest);
        }
    }
    Ok(())
}

fn creates_roles(state: &State, role: &str) -> bool {
    state.property(role, Property::CreateRole).is_some()
}

/// Removes `ADMIN OPTION` from the roles that have `CREATEROLE`. Before PostgreSQL 16, they do not need it. From then on,
/// a remote node's master user has it for every role, and nobody could grant it to that user again.
pub fn omit_administration(state: &mut State) {
    let full = state.clone();
    state.retain(|key, value| match (key, value) {
        (Key::Membership { member, .. }, Value::Membership { admin, inherit, set })
            if creates_roles(&full, member) =>
        {
            *admin = false;
            *inherit || *set
        }
        _ => true,
    });
}

/// Reports the roles that were allowed to log in on a remote publisher during the operation, or whose lines were removed, until
/// their passwords are known. `found` remembers their keys from one merge to the next.
pub fn missing_passwords(
    found: &mut BTreeSet<Key>,
    base: &State,
    publisher: &Snapshot,
    own: &Snapshot,
) -> Vec<Problem> {
    let is_missing = |key: &&Key| {
        let Key::Property(role, Property::Login) = key else { return false };
        let is_known =
            [publisher, own].iter().any(|server| server.state.property(role, Property::Password).is_some());
        let uses_iam =
            publisher.state.contains_key(&Key::Membership { role: "rds_iam".into(), member: role.clone() });
        let was_known = base.property(role, Property::Password).is_some();
        publisher.is_remote
            && (found.contains(key)
                || !base.contains_key(key)
                || was_known && publisher.password_error.is_none())
            && rule(key, publisher, own) == Rule::Usual
            && !(is_known || uses_iam)
    };
    *found = publisher.state.keys().filter(is_missing).cloned().collect();
    let reason =
        "its password cannot be read, so it could not log in there; add the role to the role_passwords file";
    found.iter().map(|key| Problem::new(key, reason)).collect()
}

/// Between two remote nodes, each login stands for the other. `state` is one of the publisher.
pub fn with_own_login(state: &State, publisher: &Snapshot, own: &Snapshot) -> Option<State> {
    let rename = |role: &String| if *role == publisher.login { own.login.clone() } else { role.clone() };
    let entries = state.iter().map(|(key, value)| {
        (
            key.with_roles(rename),
            if let Value::Role(role) = value { Value::Role(rename(role)) } else { value.clone() },
        )
    });
    (publisher.is_remote && own.is_remote && publisher.login != own.login)
        .then(|| Vec::from_iter(entries).into())
}

/// How a changed key is merged.
#[derive(PartialEq, Eq)]
pub enum Rule {
    Usual,
    /// It belongs to one cluster, or its value is unknown.
    Ignore,
    /// One cluster's present value is unknown, so there is no deliberate difference to keep.
    Overwrite,
    /// The subscriber's login becomes a member of this role.
    Join(String),
}

pub fn rule(key: &Key, publisher: &Snapshot, own: &Snapshot) -> Rule {
    if !publisher.is_remote && !own.is_remote {
        return Rule::Usual;
    }
    let value = publisher.state.get(key);
    let is_unshared = |role: &String| {
        publisher.provided.contains(role) != own.provided.contains(role)
            || [publisher, own].iter().any(|server| !server.is_remote && server.login == *role)
    };
    let names_login = own.is_remote && key.roles().any(|role| *role == own.login);
    match (key, value) {
        _ if key.needs_superuser() || key.roles().any(is_unshared) => Rule::Ignore,
        (_, Some(Value::Role(owner))) if is_unshared(owner) => Rule::Ignore,
        (Key::Membership { role, member }, Some(Value::Membership { inherit: true, .. }))
            if names_login && *member == own.login && publisher.state.has_role(role) =>
        {
            Rule::Join(role.clone())
        }
        _ if names_login => Rule::Ignore,
        (Key::Property(_, Property::Password), None) if publisher.is_remote => Rule::Ignore,
        (Key::Property(role, Property::Password), _) if publisher.state.has_role(role) => Rule::Overwrite,
        _ => Rule::Usual,
    }
}

/// The statements that let a remote subscriber's login act as the owners and grantors that a change involves.
pub fn preparations(key: &Key, publisher: &Snapshot, own: &Snapshot) -> Vec<String> {
    match publisher.state.get(key) {
        _ if !own.is_remote => Vec::new(),
        Some(Value::Role(owner)) => vec![join(owner)],
        _ => own.grantors.get(key).into_iter().flatten().map(|grantor| join(grantor)).collect(),
    }
}

/// Runs the statements for a key. A remote node's fence consists of privileges, so it is renewed in their transaction.
pub async fn execute(session: &Session, key: &Key, statements: &str) -> Result<(), tokio_postgres::Error> {
    match key {
        Key::Role(_) | Key::DatabaseOwner(_) | Key::DatabasePrivilege { .. } => {
            session.execute_shared(&fence::remote::around(session, statements)).await
        }
        _ => session.execute_shared(statements).await,
    }
}
