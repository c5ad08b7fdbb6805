//! Patroni: each member that it runs, or will run, has a REST API of its own. No other node has one.

use std::collections::BTreeMap;

use pgleap_common::patroni::{Address, AddressError};

use super::super::reader::Reader;
use super::super::spec::{ClusterSpec, FleetSpec, PatroniSpec};
use super::{new_path, old_path};

/// What differs between the old and the new cluster in messages.
struct Side<'f> {
    patroni: Option<&'f PatroniSpec>,
    section: &'static str,
    runs: &'static str,
}

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    let mut places: BTreeMap<String, String> = BTreeMap::new();
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let (old, new) = (&cluster.old, &cluster.new);
        let side = Side { patroni: old.patroni.as_ref(), section: "[cluster.old.patroni]", runs: "runs" };
        for (n, node) in old.nodes.iter().enumerate() {
            member(&side, &node.rest, &old_path(c, n), reader, &mut places);
        }
        let side = Side { patroni: new.patroni.as_ref(), section: "[cluster.new.patroni]", runs: "will run" };
        for (n, node) in new.nodes.iter().enumerate() {
            member(&side, &node.rest, &new_path(c, n), reader, &mut places);
        }
        let path = format!("cluster[{c}].new.patroni.scope");
        if let (Some(before), Some(after)) = (&old.patroni, &new.patroni)
            && before.scope == after.scope
            && !reader.is_faulty(&path)
        {
            let message = format!("\"{}\" is already the scope of the old cluster", after.scope);
            let hint = "Use another scope for the new cluster. In the same DCS, Patroni would treat both as one cluster.";
            reader.fault(&path, message, hint);
        }
        let is_side_by_side = old.nodes.len() == new.nodes.len()
            && new.nodes.iter().all(|node| cluster.neighbor(node).is_some());
        if cluster.has_takeover() && !(old.patroni.is_some() && (is_side_by_side || cluster.borrows())) {
            let message = "requires an old cluster under Patroni with a new node beside each member, or with borrowed members";
            reader.fault(&format!("cluster[{c}].new.patroni.takeover"), message, "Remove it.");
        }
        seed(cluster, c, reader);
    }
}

/// Checks the keys for a Patroni that creates the seed.
fn seed(cluster: &ClusterSpec, c: usize, reader: &Reader<'_>) {
    let path = format!("cluster[{c}].new.patroni.seed_scope");
    let Some(patroni) = cluster.new.patroni.as_ref().filter(|patroni| !patroni.seed_scope.is_empty()) else {
        return;
    };
    let old = cluster.old.patroni.as_ref().map(|old| &old.scope);
    if [Some(&patroni.scope), old].contains(&Some(&patroni.seed_scope)) && !reader.is_faulty(&path) {
        let message =
            format!("\"{}\" is already the scope of the old or the new cluster", patroni.seed_scope);
        reader.fault(
            &path,
            message,
            "Use another scope for the seed, which is temporarily a separate cluster.",
        );
    }
    if cluster.is_move() && !reader.is_faulty(&path) {
        let message = "not allowed in a move (old and new version are the same), because the seed and the new node share a directory that two Patroni instances would configure in turn";
        reader.fault(
            &path,
            message,
            "Remove the key. pgleap then clones the nodes and hands them over to Patroni as usual.",
        );
    }
    for (n, node) in cluster.new.nodes.iter().enumerate() {
        let path = format!("{}.seed_config_file", new_path(c, n));
        if !cluster.is_move() && !node.seed_config_file.is_empty() && !reader.is_faulty(&path) {
            let message = "not allowed with seed_scope, because Patroni keeps the seed's configuration in its data directory";
            reader.fault(&path, message, "Remove the key.");
        }
        let path = format!("{}.tablespaces", new_path(c, n));
        if node.tablespaces.iter().any(|map| map.from != map.to) && !reader.is_faulty(&path) {
            let message = "cannot map tablespaces to other paths with seed_scope, because Patroni creates the seed by its own methods";
            reader.fault(&path, message, "Use the same paths as on the old nodes, or remove seed_scope.");
        }
    }
}

fn member(
    side: &Side<'_>,
    rest: &str,
    node: &str,
    reader: &Reader<'_>,
    places: &mut BTreeMap<String, String>,
) {
    let path = format!("{node}.rest");
    if reader.is_faulty(&path) {
        return;
    }
    let Side { patroni, section, runs } = side;
    match (patroni, rest) {
        (None, "") => {}
        (None, _) => {
            let hint = format!("Add {section} with its scope, or remove the key.");
            reader.fault(&path, "not allowed, because Patroni does not run this cluster", hint);
        }
        (Some(_), "") => {
            let hint = "Add rest = \"http://10.0.0.1:8008\" with this member's restapi.connect_address.";
            reader.fault(&path, format!("the key is required, because Patroni {runs} this cluster"), hint);
        }
        (Some(_), text) => match text.parse::<Address>() {
            Err(AddressError(_)) => {
                let hint = "Use a form like http://10.0.0.1:8008, https://db1:8008 or http://[fd00::1]:8008.";
                reader.fault(&path, format!("\"{text}\" is not the address of a REST API"), hint);
            }
            Ok(address) => {
                if let Some(other) = places.insert(address.host_port(), path.clone()) {
                    let message = format!("{address} is already used by the node on {}", reader.line(&other));
                    reader.fault(&path, message, "Give each member its own address.");
                }
            }
        },
    }
}
