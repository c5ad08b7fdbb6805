//! What the agent stores in its state directory.

pub mod events;
pub mod evidence;
pub mod fencing_tokens;
pub mod group;
pub mod journal;
mod migrate;
pub mod readers;
pub mod records;
