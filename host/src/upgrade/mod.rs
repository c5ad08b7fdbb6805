//! What the upgrade steps share: facts of the seed, the new directory and its configuration, `pg_upgrade`,
//! scratch clusters.
//!
//! Decisions (initdb options, settings, command lines) are pure functions and tested here; the steps that use
//! them are in the agent. Nothing here starts a server for users.

pub mod altered_settings;
pub mod config_copy;
pub mod config_file;
pub mod configure;
pub mod counters;
pub mod durability;
pub mod evidence;
pub mod facts;
pub mod fingerprint;
pub mod initdb;
pub mod marker;
pub mod moved;
pub mod new_dir;
pub mod node_settings;
pub mod old_control;
pub mod old_layout;
pub mod one_server;
pub mod pg_upgrade;
pub mod restore_errors;
pub mod sample_rows;
pub mod scratch;
pub mod settings;
pub mod settings_table;
pub mod slot_sync;
pub mod socket_dir;
pub mod tablespaces;
pub mod unload_pglogical;
pub mod wal_dir;
