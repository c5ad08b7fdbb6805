//! The safety invariants, one in each file; `heals.rs` has the liveness conditions. Each function is pure and
//! returns the violation.

pub(super) mod cancel_restores;
pub(super) mod commands_kept;
pub(super) mod continuity;
pub(super) mod heals;
pub(super) mod members_agree;
pub(super) mod no_panics;
pub(super) mod nothing_lost;
pub(super) mod one_runner;
pub(super) mod one_writer;
pub(super) mod pooler_follows_writer;
pub(super) mod snapshot_is_replay;
pub(super) mod tokens_from_log;
pub(super) mod waves_in_order;
