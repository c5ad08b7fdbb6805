//! What all work on a database host builds on: errors, the agent's configuration, files, processes and external programs.

pub mod addresses;
pub mod blocking;
pub mod clock;
pub mod config;
pub mod context;
pub mod deletions;
pub mod durable;
pub mod error;
pub mod installation;
pub mod jobs;
pub mod machine;
pub mod mounts;
pub mod peer_client;
pub mod processes;
pub mod program;
pub mod report;
pub mod sockets;
pub mod text_file;
pub mod wait;
