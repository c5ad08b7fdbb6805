//! Parses the fleet file into a valid specification, or the full list of its errors.
//!
//! It contacts no host. [`crate::check`] compares the declared nodes with the real ones.

mod cache;
mod diff;
mod error;
mod guard;
mod method;
mod nodes;
mod notify;
mod policy;
mod read;
mod read_rollout;
mod read_traffic;
mod reader;
mod remote;
mod rollout;
mod rules;
mod section;
pub mod snapshot;
mod spec;
mod stages;
mod suggest;
mod traffic;
mod waiver;

pub use cache::parse_cached;
pub use diff::diff;
pub use error::{Fault, FleetError};
pub use guard::{FreeSpace, GuardSpec};
pub use method::Method;
pub use notify::{NotifyFormat, NotifySpec, receiver_url};
pub use policy::{Limits, Opening, Policy, Window, Zone};
pub use rollout::{WaveMembers, WaveSpec, WindowSpec, divide};
pub(crate) use rules::{MAX_LABEL_LENGTH, MAX_NODE_NAME_LENGTH};
pub use snapshot::SnapshotSpec;
pub use spec::{
    ClusterSpec, DdlSpec, FleetSpec, HostSpec, LoginSpec, NewNodeSpec, NewSpec, OldNodeSpec, OldSpec,
    OptionsSpec, PatroniSpec, TablespaceSpec, ValidateSpec,
};
pub use stages::stages;
pub use suggest::nearest;
pub use traffic::{BalancerSpec, LagLimits, PoolerKind, PoolerSpec, ServiceSpec, TrafficSpec};
pub use waiver::WaiverSpec;

/// Parses and validates the active fleet file. `source` is its name in messages.
pub fn parse(toml: &str, source: &str) -> Result<FleetSpec, FleetError> {
    read(toml, source, false)
}

/// Parses and validates a new fleet file. Additional rules apply to it.
pub fn parse_new(toml: &str, source: &str) -> Result<FleetSpec, FleetError> {
    read(toml, source, true)
}

fn read(toml: &str, source: &str, new: bool) -> Result<FleetSpec, FleetError> {
    let reader = reader::Reader::new(toml);
    let spec = self::read::fleet(&reader);
    if let Some(spec) = &spec {
        rules::apply(spec, new, &reader);
    }
    let faults = reader.into_faults();
    match spec {
        Some(mut spec) if faults.is_empty() => {
            for new in spec.clusters.iter_mut().map(|cluster| &mut cluster.new) {
                new.later = new.nodes.extract_if(.., |node| node.replace.is_some()).collect();
            }
            Ok(spec)
        }
        _ => Err(FleetError { source: source.to_owned(), faults }),
    }
}

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
pub mod samples;
#[cfg(test)]
mod tests;
