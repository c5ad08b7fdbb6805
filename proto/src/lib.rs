//! pgleap's wire protocol: generated messages, the value types in them, the metadata that identifies a caller,
//! and the limits for external input. Other shared code belongs in `pgleap-common`.

pub mod bounds;
pub mod caller;
mod code;
mod concern;
mod condition;
mod diagnostic;
pub mod fencing_token;
pub mod handover;
pub mod lsn;
mod next;
mod pooler;
mod remote;
pub mod side;
pub mod states;
pub mod timing;

pub use bounds::MAX_MESSAGE_BYTES;
pub use code::{Code, UnknownCode};
pub use generated::pgleap::diagnostic::v1::Diagnostic;
pub use lsn::Lsn;
pub use next::Next;

/// Generated from `proto/pgleap/*.proto`; the documentation is there.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
mod generated {
    pub mod pgleap {
        pub mod diagnostic {
            pub mod v1 {
                tonic::include_proto!("pgleap.diagnostic.v1");
            }
        }
        pub mod node {
            pub mod v1 {
                tonic::include_proto!("pgleap.node.v1");
            }
        }
        pub mod snapshot {
            pub mod v1 {
                tonic::include_proto!("pgleap.snapshot.v1");
            }
        }
        pub mod step {
            pub mod v1 {
                tonic::include_proto!("pgleap.step.v1");
            }
        }
        pub mod agent {
            pub mod v1 {
                tonic::include_proto!("pgleap.agent.v1");
            }
        }
        pub mod fleet {
            pub mod v1 {
                tonic::include_proto!("pgleap.fleet.v1");
            }
        }
        pub mod traffic {
            pub mod v1 {
                tonic::include_proto!("pgleap.traffic.v1");
            }
        }
        pub mod workload {
            pub mod v1 {
                tonic::include_proto!("pgleap.workload.v1");
            }
        }
        pub mod raft {
            pub mod v1 {
                tonic::include_proto!("pgleap.raft.v1");
            }
        }
    }
}

pub use generated::pgleap::agent::v1 as agent;
pub use generated::pgleap::fleet::v1 as fleet;
pub use generated::pgleap::node::v1 as node;
pub use generated::pgleap::raft::v1 as raft;
pub use generated::pgleap::snapshot::v1 as snapshot;
pub use generated::pgleap::step::v1 as step;
pub use generated::pgleap::traffic::v1 as traffic;
pub use generated::pgleap::workload::v1 as workload;

/// The address of an [`agent::Arrival`] or an [`agent::Route`] over a unix socket.
pub const SOCKET: &str = "socket";
