//! PostgreSQL on this host: control data, start and stop, configuration files and the server log.

pub mod apply;
pub mod auto_conf;
pub mod checksums;
pub mod control;
pub mod ctl;
pub mod data_dir;
pub mod hba;
pub mod history;
pub mod listen;
pub mod log_entries;
pub mod log_files;
pub mod log_target;
pub mod marker;
pub mod paths;
pub mod preload;
pub mod primary_limits;
pub mod recovery_conf;
pub mod server_log;
pub mod settings;
pub mod standby;
pub mod startup;

use pgleap_postgres::LocalHost;
use pgleap_proto::node::Node;
use pgleap_system::program::Program;

/// See [`LocalHost::program`].
pub fn program(node: &Node, name: &str) -> Program {
    LocalHost::of(node).program(name)
}
