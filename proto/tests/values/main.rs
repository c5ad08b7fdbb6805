//! The value types of the protocol.

mod caller;
mod diagnostic;
mod fencing_token;
mod lsn;
mod next;
mod side;
mod states;
