//! Keeps the subscriber equal to the publisher, and proves that it is. This code reaches a server's files and programs
//! only through its [`LocalHost`](pgleap_postgres::LocalHost).

pub mod continuity;
pub mod copy;
pub mod definitions;
pub mod globals;
pub mod large_objects;
pub mod link;
pub mod migrate;
pub mod resync;
pub mod saving;
pub mod throughput;
pub mod validate;
pub mod view;
pub mod wal_guard;
