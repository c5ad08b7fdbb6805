//! Every later leader's state contains each acknowledged command, with the same reply.

use std::collections::BTreeMap;

use pgleap_core::state::{Reply, State};

/// Checked whenever a member leads. (A state remembers a thousand requests; no run makes so many.)
pub(in crate::simulation) fn check(
    acknowledged: &BTreeMap<String, Reply>,
    state: &State,
) -> Result<(), String> {
    for (id, reply) in acknowledged {
        let known = state.requests.get(id);
        if known != Some(reply) {
            return Err(format!("request {id} was acknowledged with {reply:?}, but a leader has {known:?}"));
        }
    }
    Ok(())
}
