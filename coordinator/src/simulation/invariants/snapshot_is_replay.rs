//! A member that started with a snapshot has the same state as one that replayed the whole log (it is compared
//! like any other member). And reading the snapshot of a state returns that state.

use pgleap_core::state::State;

/// Checked for the replayed state.
pub(in crate::simulation) fn check(state: &State) -> Result<(), String> {
    let bytes = state.snapshot().map_err(|error| error.to_string())?;
    let again = State::restore(&bytes).map_err(|error| error.to_string())?;
    if again == *state {
        Ok(())
    } else {
        Err(format!("the snapshot of state {} holds another state", state.applied))
    }
}
