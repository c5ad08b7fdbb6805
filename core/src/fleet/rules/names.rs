//! Names: which characters they may contain (they become parts of slot names, file names and certificates),
//! and that no two things share one.

use std::collections::BTreeMap;

use super::super::reader::Reader;
use super::super::spec::FleetSpec;
use super::{balancer_path, new_path, old_path, pooler_path};

/// The name of a node's slot is `pgleap_`, six hexadecimal digits, `_` and the node's name. PostgreSQL limits
/// it to 63 bytes (`NAMEDATALEN`).
pub(crate) const MAX_NODE_NAME_LENGTH: usize = 63 - "pgleap_000000_".len();
/// The longest label in a DNS name.
pub(crate) const MAX_LABEL_LENGTH: usize = 63;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    let mut hosts = UniqueNames::new("host", reader);
    for (index, host) in spec.hosts.iter().enumerate() {
        let path = format!("host[{index}].name");
        let shape = "lower-case letters, digits, '-' and '.', beginning and ending with a letter or digit";
        check(reader, &path, &host.name, MAX_LABEL_LENGTH, "-.", shape);
        hosts.add(&host.name, path);
    }
    let mut clusters = UniqueNames::new("cluster", reader);
    let mut nodes = UniqueNames::new("node", reader);
    let shape = "lower-case letters, digits, '-' and '_', beginning and ending with a letter or digit";
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let path = format!("cluster[{c}].name");
        // The operation's id consists of this name, '-' and six digits, and is used as a name of directories.
        check(reader, &path, &cluster.name, MAX_LABEL_LENGTH, "-_", shape);
        clusters.add(&cluster.name, path);
        // One slot for each new node, and only on nodes of this cluster.
        let mut slots = UniqueNames::new("slot", reader);
        let mut poolers = UniqueNames::new("pooler", reader);
        for (n, pooler) in cluster.poolers.iter().enumerate() {
            let path = format!("{}.name", pooler_path(c, n));
            check(reader, &path, &pooler.name, MAX_LABEL_LENGTH, "-_", shape);
            poolers.add(&pooler.name, path);
        }
        let mut balancers = UniqueNames::new("balancer", reader);
        for (n, balancer) in cluster.balancers.iter().enumerate() {
            let path = format!("{}.name", balancer_path(c, n));
            check(reader, &path, &balancer.name, MAX_LABEL_LENGTH, "-_", shape);
            balancers.add(&balancer.name, path);
        }
        let old = cluster.old.nodes.iter().enumerate().map(|(n, node)| (&node.name, old_path(c, n)));
        let new = cluster.new.nodes.iter().enumerate().map(|(n, node)| (&node.name, new_path(c, n)));
        for (name, path) in old.chain(new) {
            let path = format!("{path}.name");
            check(reader, &path, name, MAX_NODE_NAME_LENGTH, "-_", shape);
            nodes.add(name, path.clone());
            if !reader.is_faulty(&path) {
                slots.add_as(&name.replace('-', "_"), name, path);
            }
        }
    }
}

fn check(reader: &Reader<'_>, path: &str, name: &str, longest: usize, marks: &str, shape: &str) {
    if name.is_empty() || reader.is_faulty(path) {
        return;
    }
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let good = name.chars().all(|c| alphanumeric(c) || marks.contains(c))
        && name.starts_with(alphanumeric)
        && name.ends_with(alphanumeric);
    if !good {
        reader.fault(path, format!("invalid name \"{name}\""), format!("Use {shape}."));
    } else if name.len() > longest {
        let message = format!("\"{name}\" has {} characters, but the maximum is {longest}", name.len());
        reader.fault(path, message, "Shorten it.");
    }
}

struct UniqueNames<'r, 't> {
    what: &'static str,
    reader: &'r Reader<'t>,
    /// The compared form of each name, with the name as written and its place.
    first: BTreeMap<String, (String, String)>,
}

impl<'r, 't> UniqueNames<'r, 't> {
    fn new(what: &'static str, reader: &'r Reader<'t>) -> Self {
        UniqueNames { what, reader, first: BTreeMap::new() }
    }

    fn add(&mut self, name: &str, path: String) {
        self.add_as(name, name, path);
    }

    fn add_as(&mut self, compared: &str, written: &str, path: String) {
        if compared.is_empty() {
            return;
        }
        let Some((other, place)) = self.first.get(compared) else {
            self.first.insert(compared.to_owned(), (written.to_owned(), path));
            return;
        };
        let line = self.reader.line(place);
        if other == written {
            let message = format!("the {} name \"{written}\" is already used on {line}", self.what);
            self.reader.fault(&path, message, "Use a unique name.");
        } else {
            let message = format!(
                "\"{written}\" and \"{other}\" on {line} would share the {} name {compared}",
                self.what
            );
            self.reader.fault(&path, message, "Use names that differ in more than '-' and '_'.");
        }
    }
}
