//! The variants of the installed SQL for operations with a remote node.

/// The scripts that both clusters add to the common ones. They may replace functions.
const WITH_REMOTE: &[&str] = &[
    include_str!("remote/publisher.sql"),
    include_str!("remote/subscriber.sql"),
    include_str!("remote/resync.sql"),
];

/// The scripts that a remote node adds to those.
const RESTRICTED: &[&str] = &[include_str!("remote/restricted.sql"), include_str!("remote/subscribe.sql")];

/// What only a superuser may write, and what a remote node gets instead.
///
/// A function's `SET` clause cannot name a custom parameter, and nothing else restores a value on return. Two settings
/// of the genetic optimizer, which change no result, therefore carry the flags. `remote/restricted.sql` reads them.
const SUBSTITUTES: &[(&str, &str)] = &[
    ("SET pgleap.local = 'internal'", "SET geqo_seed = 0.70001"),
    ("SET pgleap.local = 'off'", "SET geqo_seed = 0.70002"),
    ("SET pgleap.applying = 'on'", "SET geqo_selection_bias = 1.99997"),
    (" SET lc_messages = 'C'", ""),
    ("{trigger_settings}", "{settings}"),
    ("FOR UPDATE OF pg_proc", ""),
    ("FOR UPDATE OF pg_constraint", ""),
    (" pg_authid", " pg_roles"),
];

/// Where pgleap is a superuser.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// On both clusters.
    Full,
    /// On this cluster, while the other one is remote.
    BesideRemote,
    /// Not on this cluster, which is remote.
    Restricted,
}

impl Access {
    /// For a node that may be remote, in an operation that may have a remote node.
    pub fn new(is_remote: bool, has_remote: bool) -> Access {
        match (is_remote, has_remote) {
            (true, _) => Access::Restricted,
            (false, true) => Access::BesideRemote,
            (false, false) => Access::Full,
        }
    }

    /// Makes function definitions installable. They must not contain any text of users.
    pub fn adapt(self, script: &str) -> String {
        let substitutes = if self == Access::Restricted { SUBSTITUTES } else { &[] };
        substitutes.iter().fold(script.to_owned(), |script, (from, to)| script.replace(from, to))
    }

    pub(super) fn functions(self) -> String {
        let more = match self {
            Access::Full => String::new(),
            Access::BesideRemote => WITH_REMOTE.concat(),
            Access::Restricted => [WITH_REMOTE.concat(), RESTRICTED.concat()].concat(),
        };
        self.adapt(&[super::FUNCTIONS.concat(), more].concat())
    }

    pub(super) fn triggers(self) -> &'static str {
        if self == Access::Full { "" } else { include_str!("remote/install.sql") }
    }
}
