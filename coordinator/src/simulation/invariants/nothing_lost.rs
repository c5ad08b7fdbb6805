//! The cluster that accepts a write has every row that was acknowledged before. Otherwise one of the two would
//! be lost or applied out of order.

use pgleap_core::state::Side;

/// Checked before each write. `rows` were acknowledged so far, and the cluster `has` this number of them.
pub(in crate::simulation) fn check(side: Side, rows: u64, has: u64) -> Result<(), String> {
    if rows == has {
        return Ok(());
    }
    Err(format!("the {side} side takes a write and lacks {} of {rows} acknowledged rows", rows - has))
}
