//! The global objects of a server as a map. A property that has its default value has no entry, so a
//! role made by a plain `CREATE ROLE` has only its [`Key::Role`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use pgleap_common::statements::ddl::PLACEHOLDER_ROLE;
use serde::{Deserialize, Serialize};

/// The comment of a role that the publisher has dropped and the subscriber cannot drop yet. Operations that
/// used the table `shared` have left roles with this text.
pub const RETIRED_ROLE: &str =
    "dropped on the other side of the upgrade, kept while something here depends on it";

/// The unit of a merge. Changes are applied in the order of the variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    Role(String),
    Property(String, Property),
    Membership {
        role: String,
        member: String,
    },
    /// `None` stands for all roles, or all databases.
    Setting {
        role: Option<String>,
        database: Option<String>,
        name: String,
    },
    DatabaseOwner(String),
    DatabaseLimit(String),
    /// A grantee of `None` is `PUBLIC`.
    DatabasePrivilege {
        database: String,
        grantee: Option<String>,
        privilege: Privilege,
    },
    /// A database's own `default_transaction_read_only`, for which the fence has a place while it overrides it.
    DatabaseReadOnly(String),
    /// Only says that it exists.
    Tablespace(String),
    /// `CREATE`, of a role other than the owner.
    TablespacePrivilege {
        tablespace: String,
        grantee: Option<String>,
    },
    ParameterPrivilege {
        parameter: String,
        grantee: Option<String>,
        privilege: Privilege,
    },
    /// An entry of `postgresql.auto.conf`.
    System(String),
}

/// A property of a role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Property {
    Superuser,
    NoInherit,
    CreateRole,
    CreateDb,
    Login,
    Replication,
    BypassRls,
    ConnectionLimit,
    ValidUntil,
    Password,
    Comment,
}

/// A privilege on a database or a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Privilege {
    Connect,
    Create,
    Temporary,
    Set,
    #[serde(rename = "ALTER SYSTEM")]
    AlterSystem,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    /// Identifies a role across renames. `None`: its OID on the publisher is unknown.
    Oid(Option<u32>),
    /// The role has the attribute.
    On,
    Number(i32),
    Text(String),
    /// The elements of a setting such as `search_path`.
    List(Vec<String>),
    /// The digest of a password verifier.
    Digest(String),
    Role(String),
    /// The union of all grants of a membership. Before PostgreSQL 16, `inherit` is the member's attribute and
    /// `set` is true.
    Membership {
        admin: bool,
        inherit: bool,
        set: bool,
    },
    Privilege {
        grantable: bool,
    },
}

impl Key {
    /// The roles that the key names.
    pub fn roles(&self) -> impl Iterator<Item = &String> {
        let roles = match self {
            Key::Role(role) | Key::Property(role, _) => [Some(role), None],
            Key::Membership { role, member } => [Some(role), Some(member)],
            Key::Setting { role, .. }
            | Key::DatabasePrivilege { grantee: role, .. }
            | Key::TablespacePrivilege { grantee: role, .. }
            | Key::ParameterPrivilege { grantee: role, .. } => [role.as_ref(), None],
            Key::DatabaseOwner(_)
            | Key::DatabaseLimit(_)
            | Key::DatabaseReadOnly(_)
            | Key::Tablespace(_)
            | Key::System(_) => [None, None],
        };
        roles.into_iter().flatten()
    }

    /// The same key with other names of roles.
    pub fn with_roles(&self, rename: impl Fn(&String) -> String) -> Key {
        let mut key = self.clone();
        match &mut key {
            Key::Role(role) | Key::Property(role, _) => *role = rename(role),
            Key::Membership { role, member } => (*role, *member) = (rename(role), rename(member)),
            Key::Setting { role, .. }
            | Key::DatabasePrivilege { grantee: role, .. }
            | Key::TablespacePrivilege { grantee: role, .. }
            | Key::ParameterPrivilege { grantee: role, .. } => {
                *role = role.as_ref().map(rename);
            }
            Key::DatabaseOwner(_)
            | Key::DatabaseLimit(_)
            | Key::DatabaseReadOnly(_)
            | Key::Tablespace(_)
            | Key::System(_) => {}
        }
        key
    }

    /// Whether only a superuser can read or change it.
    pub fn needs_superuser(&self) -> bool {
        matches!(
            self,
            Key::DatabaseReadOnly(_)
                | Key::Tablespace(_)
                | Key::TablespacePrivilege { .. }
                | Key::ParameterPrivilege { .. }
        )
    }

    /// The database that the key names.
    pub fn database(&self) -> Option<&String> {
        match self {
            Key::Setting { database, .. } => database.as_ref(),
            Key::DatabaseOwner(database)
            | Key::DatabaseLimit(database)
            | Key::DatabaseReadOnly(database)
            | Key::DatabasePrivilege { database, .. } => Some(database),
            Key::Role(_)
            | Key::Property(..)
            | Key::Membership { .. }
            | Key::Tablespace(_)
            | Key::TablespacePrivilege { .. }
            | Key::ParameterPrivilege { .. }
            | Key::System(_) => None,
        }
    }
}

/// The global objects of a server. It contains no password verifier, so it may be stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<(Key, Value)>")]
pub struct State(BTreeMap<Key, Value>);

impl State {
    pub fn has_role(&self, role: &str) -> bool {
        self.contains_key(&Key::Role(role.to_owned()))
    }

    pub fn property(&self, role: &str, property: Property) -> Option<&Value> {
        self.get(&Key::Property(role.to_owned(), property))
    }

    /// The roles with their OIDs.
    pub fn roles(&self) -> impl Iterator<Item = (&String, Option<u32>)> {
        self.iter().map_while(|entry| match entry {
            (Key::Role(role), Value::Oid(oid)) => Some((role, *oid)),
            _ => None,
        })
    }

    /// Whether replayed DDL has created the role, which no merge has filled in yet.
    pub fn is_placeholder(&self, role: &str) -> bool {
        self.has_comment(role, PLACEHOLDER_ROLE)
    }

    /// Whether the role is a placeholder or was dropped on the publisher.
    pub fn is_leftover(&self, role: &str) -> bool {
        (self.is_placeholder(role) || self.has_comment(role, RETIRED_ROLE))
            && self.property(role, Property::Login).is_none()
    }

    fn has_comment(&self, role: &str, comment: &str) -> bool {
        matches!(self.property(role, Property::Comment), Some(Value::Text(text)) if text == comment)
    }

    /// Gives the key the value that it has in `other`, or none.
    pub fn copy(&mut self, key: &Key, other: &State) {
        match other.get(key) {
            Some(value) => self.insert(key.clone(), value.clone()),
            None => self.remove(key),
        };
    }

    /// As [`State::copy`], for all keys that are `chosen`.
    pub fn copy_all(&mut self, other: &State, chosen: impl Fn(&Key) -> bool) {
        self.retain(|key, _| !chosen(key));
        self.extend(
            other.iter().filter(|(key, _)| chosen(key)).map(|(key, value)| (key.clone(), value.clone())),
        );
    }
}

impl From<Vec<(Key, Value)>> for State {
    fn from(entries: Vec<(Key, Value)>) -> State {
        State(entries.into_iter().collect())
    }
}

/// As a list of pairs, because the keys of a JSON object are strings.
impl Serialize for State {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl Deref for State {
    type Target = BTreeMap<Key, Value>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for State {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// A server's state with everything that statements need. It has no `Debug`, so that no log can contain it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Snapshot {
    pub major: u32,
    pub state: State,
    /// Password verifiers by role.
    pub verifiers: BTreeMap<String, String>,
    /// Who has granted a membership (from PostgreSQL 16 on) or a privilege (unless it was the owner).
    #[serde(skip)]
    pub grantors: BTreeMap<Key, Vec<String>>,
    /// The role as which the agent connects.
    #[serde(default)]
    pub login: String,
    /// See [`pgleap_proto::node::Node::is_remote`].
    #[serde(default)]
    pub is_remote: bool,
    /// The provider's roles. The state has only users' memberships in them.
    #[serde(default)]
    pub provided: BTreeSet<String>,
    /// Why the file with the passwords could not be read.
    #[serde(default)]
    pub password_error: Option<String>,
}
