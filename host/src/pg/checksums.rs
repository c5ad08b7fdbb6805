//! Enables data checksums. `pg_checksums` writes the control file last, so an interrupted run is simply repeated.

use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::Result;

use super::{control, program};

/// The name of the program and of its job.
pub const JOB: &str = "pg_checksums";

/// Reads the control file.
pub async fn are_enabled(node: &Node) -> Result<bool> {
    Ok(control::read(node, Path::new(&node.data_dir)).await?.data_checksum_version > 0)
}

/// Rewrites every page. The server must stay stopped for as long as the job runs.
pub async fn enable(cx: &Context, node: &Node) -> Result<()> {
    cx.jobs.run(JOB, &program(node, JOB).args(["--enable", "-D", &node.data_dir])).await
}
