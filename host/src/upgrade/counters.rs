//! Sets the next transaction ID, OID and WAL position of a new cluster that was shut down cleanly.
//!
//! The values are rounded down, and the server [consumes the rest](pgleap_postgres::counters). The old cluster would
//! have to consume any excess before a rollback.

use std::path::Path;
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use pgleap_system::program::Program;

use crate::pg::{control, program};

/// A server creates a page of `pg_xact` only for its first transaction. This is a multiple for every block size.
const XIDS_PER_PAGE: u64 = 1 << 17;
/// The catalogs are frozen after each step, so that their age stays far from the wraparound limit.
const XID_STEP: u64 = 1 << 30;
const FIRST_NORMAL_OID: u32 = 16384;
const DATABASES: [&str; 3] = ["template0", "template1", "postgres"];
const TIMEOUT: Duration = Duration::from_secs(600);

fn reset(node: &Node, data_dir: &Path) -> Program {
    program(node, "pg_resetwal").args(["-D", &*data_dir.to_string_lossy()]).within(TIMEOUT)
}

/// The directory must be as `initdb` has left it. After an interruption, start again with `initdb`.
pub async fn set_xid(node: &Node, data_dir: &Path, xid: u64) -> Result<()> {
    let directory = data_dir.to_string_lossy();
    for step in xid_steps(xid) {
        reset(node, data_dir).arg(format!("--next-transaction-id={step}")).run().await?;
        for database in DATABASES {
            let arguments = ["--single", "-D", &*directory, "-c", "exit_on_error=on", database];
            program(node, "postgres").args(arguments).within(TIMEOUT).run_with("VACUUM FREEZE\n").await?;
        }
    }
    reset(node, data_dir).arg(format!("--epoch={}", xid >> 32)).run().await.map(drop)
}

/// The WAL position is a minimum. After an interruption, the server needs [`repair`] before it starts.
pub async fn set_oid_and_wal(node: &Node, data_dir: &Path, oid: u32, lsn: Lsn) -> Result<()> {
    let segment_size = control::read(node, data_dir).await?.wal_segment_size;
    let arguments = [
        format!("--next-oid={}", oid.max(FIRST_NORMAL_OID)),
        format!("--next-wal-file={}", wal_file(lsn, segment_size)),
    ];
    reset(node, data_dir).args(arguments).run().await.map(drop)
}

/// `pg_resetwal` writes the control file before the WAL segment that it points to. A clean shutdown needs no other WAL.
pub async fn repair(node: &Node, data_dir: &Path) -> Result<()> {
    if control::read(node, data_dir).await?.state == "shut down" && !data_dir.join("postmaster.pid").exists()
    {
        reset(node, data_dir).run().await?;
    }
    Ok(())
}

fn xid_steps(xid: u64) -> impl Iterator<Item = u64> {
    let last = xid % (1 << 32) / XIDS_PER_PAGE * XIDS_PER_PAGE;
    (1..=last.div_ceil(XID_STEP)).map(move |step| last.min(step * XID_STEP))
}

/// `pg_resetwal` takes it as a minimum.
fn wal_file(Lsn(lsn): Lsn, segment_size: u64) -> String {
    format!("00000001{:08X}{:08X}", lsn >> 32, lsn % (1 << 32) / segment_size.max(1))
}
