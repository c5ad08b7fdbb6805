//! The operating system: files, mounts, addresses, processes and external programs.

pub(crate) mod addresses;
pub(crate) mod clock;
pub mod durable;
pub mod jobs;
pub mod mounts;
pub(crate) mod processes;
pub mod program;
