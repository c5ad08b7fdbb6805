//! PostgreSQL on this host: control data, start and stop, configuration files, SQL over the local socket.

pub(crate) mod apply;
pub mod as_owner;
pub mod auto_conf;
pub mod collations;
pub mod control;
pub mod counters;
pub mod ctl;
pub mod data_dir;
pub mod ddl;
pub mod extensions;
pub mod hazards;
pub mod hba;
pub mod history;
pub mod identities;
pub mod labels;
pub mod large_objects;
pub mod lease;
pub mod listen;
pub mod log_entries;
pub mod log_files;
pub mod log_target;
pub mod marker;
pub mod neighbors;
pub mod paths;
pub(crate) mod pgoutput;
pub mod preload;
pub mod primary_limits;
pub mod recovery_conf;
pub mod relations;
pub mod server_log;
pub mod setting_syntax;
pub mod settings;
pub mod shared;
pub mod slots;
pub mod sql;
pub mod standby;
pub mod subscription_owner;
pub mod subscriptions;
pub mod unlogged;
pub mod unlogged_sequences;
pub mod upstream;
pub(crate) mod wire;

use std::path::Path;

use pgleap_proto::node::Node;

pub use pgleap_common::quote::conninfo;

use crate::host::program::Program;

/// A program of the node's binaries, with the node's environment.
pub fn program(node: &Node, name: &str) -> Program {
    let mut program = Program::new(Path::new(&node.bin_dir).join(name));
    program.ordered = true;
    program.env.extend(node.environment.iter().map(|(k, v)| (k.clone(), v.clone())));
    program
}

/// Dumps a database in the custom format, without its subscriptions.
pub fn pg_dump(node: &Node, database: &str) -> Program {
    program(node, "pg_dump")
        .args(["--format=custom", "--no-subscriptions", "--quote-all-identifiers"])
        .args(["-h", &node.socket_dir, "-p", &ctl::port(node).to_string(), "-U", &node.superuser])
        // As an argument, a name could be a connection string. The owner controls the database's settings.
        .env("PGDATABASE", database)
        .env("PGOPTIONS", "-c standard_conforming_strings=on -c role=none")
}
