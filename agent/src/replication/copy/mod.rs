//! Copies schemas and rows into an empty cluster. `docs/design/copy.md` explains the design.
//!
//! | runs on | file | job |
//! | --- | --- | --- |
//! | old primary | `conversion.rs` | finds what another encoding or locale would reject |
//! | both | `configuration.rs`, `schema.rs`, `script.rs`, `extensions.rs` | everything but rows |
//! | old node | `publisher.rs`, `snapshot.rs`, `reader.rs` | holds the snapshot of a wave, and reads from it |
//! | new primary | `source.rs` | the calls to the old nodes' agents |
//! | | `table.rs` | moves the rows of a table; `resync/load.rs` uses it too |
//! | | `wave.rs`, `wave_table.rs`, `large_objects.rs` | loads and indexes |
//! | | `target.rs`, `target*.sql` | the state of the copy, which is in the database |
//! | | `meter.rs` | progress and rate limit |
//! | both | `remote/` | what differs for a node without an agent |

pub(crate) mod configuration;
pub(crate) mod conversion;
pub(crate) mod extensions;
pub(crate) mod large_objects;
pub(crate) mod meter;
pub(crate) mod publisher;
pub(crate) mod reader;
pub(crate) mod remote;
pub mod schema;
mod script;
pub(crate) mod snapshot;
pub(crate) mod source;
pub(crate) mod table;
pub(crate) mod target;
pub(crate) mod wave;
mod wave_table;

pub use self::meter::MaxRate;

/// The limit for the schema of one database, which is sent as one message.
pub(crate) const MAX_SCHEMA_BYTES: usize = 512 << 20;
