//! Finds the operation or cluster that uses an object on a host. [`super::run`] consults it before it gives a
//! hint that removes a slot, publication, subscription, directory or server, so that no hint harms an active
//! operation or a running cluster.

use std::fmt;

/// The beginning of every name that pgleap gives inside PostgreSQL.
pub const PREFIX: &str = "pgleap_";
/// The number of hexadecimal digits after [`PREFIX`]. They are the same in all names of one operation.
const DIGITS: usize = 6;

/// An object that a hint would remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Thing {
    /// A slot, publication, subscription or schema.
    Named(String),
    /// The server that listens on a port.
    Server {
        /// Name of the host.
        host: String,
        /// TCP port.
        port: u16,
    },
    /// A directory with everything in it.
    Directory {
        /// Name of the host.
        host: String,
        /// Its path.
        path: String,
    },
}

/// An operation and the objects that it created.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Maker {
    /// Its id.
    pub operation: String,
    /// Its cluster.
    pub cluster: String,
    /// Its status, in a word.
    pub status: String,
    /// The operation has ended, so its remaining objects are unused.
    pub over: bool,
    /// Its object prefix. Empty: it is not planned yet.
    pub tag: String,
    /// The servers that it created.
    pub nodes: Vec<Instance>,
}

/// The place of a PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Instance {
    /// Name of the node.
    pub node: String,
    /// Name of its host, or the address of a remote node.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// Its data directory.
    pub data_dir: String,
}

/// All operations and clusters that may need something.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Owners {
    /// Every known operation, including those that are over.
    pub operations: Vec<Maker>,
    /// The nodes on which clusters run, with the cluster's name.
    pub clusters: Vec<(String, Instance)>,
}

/// The operation or cluster that needs a thing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner<'o> {
    /// An operation that is not over.
    Operation(&'o Maker),
    /// A cluster of the fleet file that runs there.
    Cluster(&'o str, &'o Instance),
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Operation(Maker { operation, cluster, status, .. }) => {
                write!(f, "it belongs to operation {operation} of cluster {cluster}, which is {status}")
            }
            Owner::Cluster(cluster, place) => write!(f, "it is node {} of cluster {cluster}", place.node),
        }
    }
}

/// The object prefix of a name: `pgleap_` and six digits. None: it is not one of pgleap's names.
pub fn tag(name: &str) -> Option<&str> {
    let digits = name.strip_prefix(PREFIX)?.get(..DIGITS)?;
    let rest = name.get(PREFIX.len() + DIGITS..)?;
    let ours = digits.chars().all(|c| c.is_ascii_hexdigit()) && (rest.is_empty() || rest.starts_with('_'));
    ours.then(|| name.get(..PREFIX.len() + DIGITS)).flatten()
}

impl Owners {
    /// The operation or cluster that needs the thing. None: neither the log nor the fleet file knows one.
    pub fn of(&self, thing: &Thing) -> Option<Owner<'_>> {
        let active = || self.operations.iter().filter(|maker| !maker.over);
        match thing {
            Thing::Named(name) => {
                let tag = tag(name)?;
                active().find(|maker| maker.tag == tag).map(Owner::Operation)
            }
            Thing::Server { host, port } => {
                self.owner_of_instance(|place| place.host == *host && place.port == *port)
            }
            Thing::Directory { host, path } => {
                self.owner_of_instance(|place| place.host == *host && overlap(&place.data_dir, path))
            }
        }
    }

    /// The finished or cancelled operation with this object prefix. None: the log does not know it.
    pub fn ended(&self, tag: &str) -> Option<&Maker> {
        self.operations.iter().find(|maker| maker.over && maker.tag == tag)
    }

    fn owner_of_instance(&self, is_there: impl Fn(&Instance) -> bool) -> Option<Owner<'_>> {
        let cluster = self.clusters.iter().find(|(_, place)| is_there(place));
        let active = || self.operations.iter().filter(|maker| !maker.over);
        let operation = || active().find(|maker| maker.nodes.iter().any(&is_there)).map(Owner::Operation);
        cluster.map(|(name, place)| Owner::Cluster(name, place)).or_else(operation)
    }
}

/// Whether the paths are equal, or one contains the other.
fn overlap(one: &str, other: &str) -> bool {
    let inside = |inner: &str, outer: &str| {
        inner
            .strip_prefix(outer.trim_end_matches('/'))
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    !one.is_empty() && !other.is_empty() && (inside(one, other) || inside(other, one))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(host: &str, port: u16, data_dir: &str) -> Instance {
        Instance { node: "n1".into(), host: host.into(), port, data_dir: data_dir.into() }
    }

    fn owners(over: bool) -> Owners {
        let maker = Maker {
            operation: "shop-1".into(),
            cluster: "shop".into(),
            status: "stopped".into(),
            over,
            tag: "pgleap_aaaaaa".into(),
            nodes: vec![place("db3", 5432, "/pg/18")],
        };
        Owners { operations: vec![maker], clusters: vec![("crm".into(), place("db1", 5433, "/pg/15"))] }
    }

    #[test]
    fn names_of_pgleap_have_the_tag_of_their_operation() {
        for (name, found) in [
            ("pgleap_aaaaaa", Some("pgleap_aaaaaa")),
            ("pgleap_0a1b2c_r_16384", Some("pgleap_0a1b2c")),
            ("pgleap_aaaaaab", None),
            ("pgleap_é", None),
            ("pgleap_monitor", None),
            ("ledger", None),
        ] {
            assert_eq!(tag(name), found, "{name}");
        }
    }

    #[test]
    fn objects_of_an_active_operation_or_a_cluster_have_an_owner() {
        let named = |name: &str| Thing::Named(name.into());
        let server = |host: &str, port| Thing::Server { host: host.into(), port };
        let directory = |host: &str, path: &str| Thing::Directory { host: host.into(), path: path.into() };
        let (active, over) = (owners(false), owners(true));
        for (thing, words) in [
            (named("pgleap_aaaaaa_n1"), "operation shop-1 of cluster shop, which is stopped"),
            (server("db3", 5432), "operation shop-1"),
            (directory("db3", "/pg/18/base"), "operation shop-1"),
            (directory("db3", "/pg"), "operation shop-1"),
        ] {
            let owner = active.of(&thing).unwrap_or_else(|| panic!("{thing:?}")).to_string();
            assert!(owner.contains(words), "{owner}");
            assert_eq!(over.of(&thing), None, "{thing:?}");
        }
        for thing in [server("db1", 5433), directory("db1", "/pg/15/")] {
            assert!(over.of(&thing).unwrap().to_string().contains("node n1 of cluster crm"));
        }
        for thing in [named("pgleap_bbbbbb"), named("mine"), server("db4", 5432), directory("db3", "/pg/180")]
        {
            assert_eq!(active.of(&thing), None, "{thing:?}");
        }
        assert_eq!((active.ended("pgleap_aaaaaa"), over.ended("pgleap_aaaaaa").is_some()), (None, true));
    }
}
