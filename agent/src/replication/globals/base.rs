//! The records from which a merge starts. They contain digests of password verifiers, never the verifiers.

use std::collections::BTreeSet;
use std::path::Path;

use pgleap_host::state::records::{self, Record};
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::read;
use super::renames::Renames;
use super::state::{Key, Property, State, Value};

/// A primary's own state from before it became the publisher. Differences that existed then are not
/// replicated.
#[derive(Debug, Serialize, Deserialize)]
pub struct Initial {
    pub id: String,
    pub state: State,
}

impl Record for Initial {
    const DIRECTORY: &'static str = "initial-globals";
}

/// How far a subscriber has merged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// The publisher's state, as far as it is merged.
    pub base: State,
    /// Nothing is merged yet, and `base` is what the physical copy contained.
    pub copied: bool,
    /// The id of the publisher's [`Initial`] record. Empty: it had none.
    pub initial_id: String,
    /// The digest of the publisher's state in the last merge.
    pub digest: String,
    /// The renames that wait, and the publisher's WAL position when they were first seen.
    pub waiting: Option<(Renames, u64)>,
    /// See [`super::renames::Plan::superseded`].
    pub superseded: Renames,
    /// Placeholders that the publisher did not have in the last merge.
    pub orphans: BTreeSet<String>,
    /// See [`super::versions::wider_attributes`].
    pub wider: BTreeSet<Key>,
    /// See [`super::remote::missing_passwords`].
    #[serde(default)]
    pub without_password: BTreeSet<Key>,
    /// Whether the last merge has left work that a switchover has to try again.
    pub unfinished: bool,
}

impl Record for Progress {
    const DIRECTORY: &'static str = "merged-globals";
}

/// The roles whose passwords on a remote primary differed from its file when it last accepted writes.
#[derive(Debug, Serialize, Deserialize)]
struct Unconfirmed(Vec<String>);

impl Record for Unconfirmed {
    const DIRECTORY: &'static str = "unconfirmed-passwords";
}

/// These roles get the publisher's passwords when the node subscribes again.
pub fn record_unconfirmed(state_dir: &Path, operation: &str, node: &Node, roles: Vec<String>) -> Result<()> {
    records::save_compact(state_dir, operation, &node.name, &Unconfirmed(roles))
}

impl Progress {
    /// Makes the passwords of [`record_unconfirmed`] count as changed on the publisher.
    pub fn forget_unconfirmed(&mut self, state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
        for role in
            records::load(state_dir, operation, &node.name)?.into_iter().flat_map(|Unconfirmed(roles)| roles)
        {
            self.base.remove(&Key::Property(role, Property::Password));
        }
        Ok(())
    }

    /// Chooses the base of a merge. `initial` is the publisher's record if its id is not the known one.
    /// `logins` are the roles that may have been changed on purpose before a base was recorded.
    pub fn resume(
        known: Option<Progress>,
        initial: Option<Initial>,
        (publisher, own): (&State, &State),
        logins: &BTreeSet<String>,
    ) -> Progress {
        let mut base = match (known, &initial) {
            (Some(known), _) if known.copied => known.base,
            (Some(known), None) => return known,
            (_, Some(Initial { id, state })) => {
                return Progress { base: state.clone(), initial_id: id.clone(), ..Progress::default() };
            }
            (None, None) => {
                // Roles that were created during the operation have other OIDs on the publisher.
                let mut base = own.clone();
                base.extend(own.roles().map(|(role, _)| (Key::Role(role.clone()), Value::Oid(None))));
                base
            }
        };
        // The subscriber's own state says nothing about these keys on the publisher.
        let is_own =
            |key: &Key| matches!(key, Key::System(_)) || key.roles().any(|role| logins.contains(role));
        base.copy_all(initial.as_ref().map_or(publisher, |initial| &initial.state), is_own);
        Progress {
            base,
            initial_id: initial.map(|initial| initial.id).unwrap_or_default(),
            ..Progress::default()
        }
    }
}

/// Records the present state of a primary as the one from which its subscriber starts.
pub async fn record_initial_state(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    save_initial(state_dir, operation, node, read::snapshot_of(node).await?.state)
}

/// As [`record_initial_state`], unless there is a record.
pub async fn record_first_state(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    match records::load::<Initial>(state_dir, operation, &node.name)? {
        Some(_) => Ok(()),
        None => record_initial_state(state_dir, operation, node).await,
    }
}

pub fn save_initial(state_dir: &Path, operation: &str, node: &Node, state: State) -> Result<()> {
    if records::load::<Initial>(state_dir, operation, &node.name)?.is_some_and(|known| known.state == state) {
        return Ok(());
    }
    records::save_compact(
        state_dir,
        operation,
        &node.name,
        &Initial { id: Uuid::new_v4().to_string(), state },
    )
}

/// Records the state of a new primary as its base, unless it has one. The physical copy is newer than the
/// publisher's initial state: a password that changed before the copy and again after it would otherwise look
/// like a deliberate difference.
pub async fn record_copied_state(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    if records::load::<Progress>(state_dir, operation, &node.name)?.is_some() {
        return Ok(());
    }
    let progress =
        Progress { base: read::snapshot_of(node).await?.state, copied: true, ..Progress::default() };
    records::save_compact(state_dir, operation, &node.name, &progress)
}

/// Removes the base of a node that is not a subscriber any more.
pub fn forget_base(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    records::remove::<Progress>(state_dir, operation, &node.name)
}

/// Makes the next merge treat a database as new. The caller holds the node's lock.
pub fn forget_database(state_dir: &Path, operation: &str, node: &Node, database: &str) -> Result<()> {
    let Some(mut progress) = records::load::<Progress>(state_dir, operation, &node.name)? else {
        return Ok(());
    };
    progress.base.remove(&Key::DatabaseOwner(database.to_owned()));
    records::save_compact(state_dir, operation, &node.name, &progress)
}

/// Removes the records of a node that leaves the operation.
pub fn forget_node(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    forget_base(state_dir, operation, node).and(records::remove::<Initial>(state_dir, operation, &node.name))
}

/// Removes the records of an operation that is over.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::forget::<Initial>(state_dir, operation)
        .and(records::forget::<super::Claim>(state_dir, operation))
        .and(records::forget::<Unconfirmed>(state_dir, operation))
        .and(records::forget::<Progress>(state_dir, operation))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state in which an application's role, the superuser and a server setting all have this value.
    fn state([app, superuser, system]: [&str; 3]) -> State {
        let password = |role: &str| Key::Property(role.into(), Property::Password);
        let text = |value: &str| Value::Text(value.into());
        let system = (Key::System("work_mem".into()), text(system));
        vec![(password("app"), text(app)), (password("postgres"), text(superuser)), system].into()
    }

    #[test]
    fn the_base_is_the_best_record_that_exists() {
        let all = |value| state([value; 3]);
        let known = |copied| Some(Progress { base: all("known"), copied, ..Progress::default() });
        let initial = || Some(Initial { id: "id".into(), state: all("initial") });
        for (known, initial, expected) in [
            (known(false), None, ["known"; 3]),
            (known(false), initial(), ["initial"; 3]),
            (None, initial(), ["initial"; 3]),
            (known(true), initial(), ["known", "initial", "initial"]),
            (None, None, ["own", "publisher", "publisher"]),
        ] {
            let logins = ["postgres".to_owned()].into();
            let progress = Progress::resume(known, initial, (&all("publisher"), &all("own")), &logins);
            assert_eq!(progress.base, state(expected));
        }
    }
}
