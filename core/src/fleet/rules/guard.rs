//! The thresholds of `[cluster.guard]` are in order: first the warning, then the hold, then dropping the slots.

use super::super::reader::Reader;
use super::super::spec::FleetSpec;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let guard = &cluster.guard;
        let limits = [
            ("warn_free", guard.warn_free),
            ("hold_free", guard.hold_free),
            ("release_free", guard.release_free),
        ];
        let path = |key: &str| format!("cluster[{c}].guard.{key}");
        for ((earlier, before), (later, after)) in limits.iter().zip(limits.iter().skip(1)) {
            if !before.is_never()
                && before.is_less_than(*after) == Some(true)
                && !reader.is_faulty(&path(later))
            {
                let message = format!("{after} would be reached before {earlier} = {before}");
                reader.fault(
                    &path(later),
                    message,
                    format!("Use at most \"{before}\", or increase {earlier}."),
                );
            }
        }
    }
}
