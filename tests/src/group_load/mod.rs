//! Runs a group of three real coordinators with a thousand fake agents, measures its resource use, and
//! checks that it loses nothing.
//!
//! The coordinators are real processes with real files and mutual TLS, and the network to the agents is real.
//! Only the work is simulated: a step sleeps for a known time (`agent`), and `recorder` records it.
//!
//! `verify` checks the invariants afterwards, and `report` prints the measurements.

mod agent;
pub mod arena;
pub mod bench;
pub mod disk;
mod facts;
pub mod failover;
pub mod figures;
pub mod files;
pub mod group;
pub mod layout;
pub mod load;
pub mod operator;
pub mod probe;
pub mod recorder;
pub mod report;
pub mod serve;
pub mod verify;

pub use arena::Arena;
pub use group::Group;
pub use layout::Layout;
pub use load::Load;
pub use operator::Operator;
pub use recorder::Recorder;
pub use serve::Swarm;
