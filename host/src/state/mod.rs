//! What the agent stores in its state directory.

pub mod events;
pub mod evidence;
pub mod fencing_tokens;
pub mod group;
pub mod journal;
pub mod readers;
pub mod records;
