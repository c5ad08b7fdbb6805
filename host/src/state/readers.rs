//! Records which nodes of this host the agents of other hosts may read, and how much of them.
//!
//! Coordinators offer what an operation needs, before any agent requests it. The offers are files
//! (`readers/OPERATION/HOST.json`), so they outlive the agent. The facts about a node (its binaries, its
//! directory, its socket) come from the offer and not from the requesting agent.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use pgleap_proto::agent::NodeOffer;
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use pgleap_system::error::required;
use serde::{Deserialize, Serialize};

use crate::state::records::{self, Record};

/// What one host's agent may read for one operation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Reader {
    /// The nodes, by name.
    nodes: BTreeMap<String, Offered>,
}

impl Record for Reader {
    const DIRECTORY: &'static str = "readers";
}

/// A node that may be read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Offered {
    /// The facts about the node.
    pub node: Node,
    /// Databases whose tables, rows and slots may be read. Without any, only requests about the server
    /// itself are allowed.
    pub databases: Vec<String>,
    /// Whether its schema snapshots may be read.
    #[serde(default)]
    pub schemas: bool,
}

/// Calls and steps read, change and write records at the same time, so each change holds this lock.
static CHANGES: Mutex<()> = Mutex::new(());

/// Adds offers to those of an operation. A new offer replaces an earlier one of the same node to the same
/// reader.
pub fn offer(state_dir: &Path, operation: &str, offers: &[NodeOffer]) -> Result<()> {
    let _changing = CHANGES.lock().unwrap_or_else(PoisonError::into_inner);
    let mut readers: BTreeMap<&str, Reader> = BTreeMap::new();
    for offer in offers {
        let node = required(&offer.node, "node")?.clone();
        let reader = match readers.entry(&offer.reader) {
            std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::btree_map::Entry::Vacant(new) => {
                new.insert(records::load(state_dir, operation, &offer.reader)?.unwrap_or_default())
            }
        };
        reader.nodes.insert(
            node.name.clone(),
            Offered { node, databases: offer.databases.clone(), schemas: offer.schemas },
        );
    }
    for (name, reader) in readers {
        if records::load(state_dir, operation, name)?.as_ref() != Some(&reader) {
            records::save(state_dir, operation, name, &reader)?;
        }
    }
    Ok(())
}

/// Withdraws all offers of this node for this operation.
pub fn withdraw(state_dir: &Path, operation: &str, node: &str) -> Result<()> {
    let _changing = CHANGES.lock().unwrap_or_else(PoisonError::into_inner);
    for (_, name) in records::list::<Reader>(state_dir).into_iter().filter(|(of, _)| of == operation) {
        let Some(mut reader) = records::load::<Reader>(state_dir, operation, &name)? else { continue };
        if reader.nodes.remove(node).is_none() {
            continue;
        }
        if reader.nodes.is_empty() {
            records::remove::<Reader>(state_dir, operation, &name)?;
        } else {
            records::save(state_dir, operation, &name, &reader)?;
        }
    }
    Ok(())
}

/// Withdraws all offers for a finished operation.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    let _changing = CHANGES.lock().unwrap_or_else(PoisonError::into_inner);
    records::forget::<Reader>(state_dir, operation)
}

/// What any operation has offered of a node to this reader; `None` if there is no offer.
pub fn find(state_dir: &Path, reader: &str, node: &str) -> Result<Option<Offered>> {
    for (operation, _) in records::list::<Reader>(state_dir).into_iter().filter(|(_, name)| name == reader) {
        let known: Option<Reader> = records::load(state_dir, &operation, reader)?;
        if let Some(offered) = known.and_then(|mut known| known.nodes.remove(node)) {
            return Ok(Some(offered));
        }
    }
    Ok(None)
}

/// Whether this operation has offered the schema snapshots of a node to this reader.
pub fn offers_schemas(state_dir: &Path, operation: &str, reader: &str, node: &str) -> Result<bool> {
    let known: Option<Reader> = records::load(state_dir, operation, reader)?;
    Ok(known.is_some_and(|known| known.nodes.get(node).is_some_and(|offered| offered.schemas)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer_of(reader: &str, node: &str, databases: &[&str]) -> NodeOffer {
        NodeOffer {
            reader: reader.into(),
            schemas: false,
            node: Some(Node { name: node.into(), port: 5432, ..Node::default() }),
            databases: databases.iter().map(|&database| database.into()).collect(),
        }
    }

    #[test]
    fn offer_covers_one_reader_and_one_node_until_withdrawn() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        let databases = |reader: &str, node: &str| {
            find(at, reader, node).unwrap().map(|offered| offered.databases.join(" "))
        };
        offer(at, "op-1", &[offer_of("db2", "n1", &["app"]), offer_of("pool", "n1", &[])]).unwrap();
        offer(at, "op-2", &[offer_of("db2", "m1", &["other"])]).unwrap();
        assert_eq!(databases("db2", "n1").as_deref(), Some("app"));
        assert_eq!(databases("db2", "m1").as_deref(), Some("other"));
        assert_eq!(databases("pool", "n1").as_deref(), Some(""));
        assert_eq!(databases("pool", "m1"), None);
        assert_eq!(databases("db3", "n1"), None);

        // A later offer counts, and leaves other nodes as they are.
        offer(at, "op-1", &[offer_of("db2", "n2", &["app"]), offer_of("db2", "n1", &["app", "more"])])
            .unwrap();
        assert_eq!(databases("db2", "n1").as_deref(), Some("app more"));
        withdraw(at, "op-1", "n1").unwrap();
        assert_eq!((databases("db2", "n1"), databases("pool", "n1")), (None, None));
        assert_eq!(databases("db2", "n2").as_deref(), Some("app"));
        offer(at, "op-3", &[offer_of("db9", "n9", &[])]).unwrap();
        forget(at, "op-3").unwrap();
        assert_eq!(databases("db9", "n9"), None);
        withdraw(at, "op-1", "n2").unwrap();
        assert!(!at.join("readers/op-1").exists());
        assert_eq!(databases("db2", "m1").as_deref(), Some("other"));
    }
}
