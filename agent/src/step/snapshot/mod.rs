//! The steps that create the new primary from a provider's snapshot. `docs/design/snapshot.md` explains them.

mod boundary;
mod position;
mod provider;
mod restored;
mod roles;

use pgleap_proto::node::Node;

pub use position::FindPositionStep;
pub use provider::ProviderStep;
pub use restored::{CleanCopyStep, ResumeCopyStep};

/// The new primary before its upgrade.
fn restored(node: &Node, old_major: u32) -> Node {
    Node { major: old_major, ..node.clone() }
}
