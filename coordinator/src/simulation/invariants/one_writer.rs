//! At most one of the old and the new cluster accepts clients, and they never replicate from each other at
//! the same time (rows would loop forever).

use crate::simulation::world::SideState;

/// Checked at every change of a cluster.
pub(in crate::simulation) fn check(old: &SideState, new: &SideState) -> Result<(), String> {
    if old.open && new.open {
        return Err("both clusters accept clients".to_owned());
    }
    if old.applying && new.applying {
        return Err("both clusters have enabled subscriptions".to_owned());
    }
    if (old.open && old.applying) || (new.open && new.applying) {
        return Err(format!("a subscriber accepts writes: old {old:?}, new {new:?}"));
    }
    Ok(())
}
