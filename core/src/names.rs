//! Names that pgleap derives from others.

/// The name of the replication slot through which a node streams. Patroni names its slots in the same way.
pub fn slot_of_node(node: &str) -> String {
    let usable = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    node.chars().map(|c| if usable(c) { c } else { '_' }).collect()
}
