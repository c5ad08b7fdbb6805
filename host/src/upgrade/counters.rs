//! Sets the next transaction ID, OID and WAL position of a cluster that `initdb` has just created. An interruption can
//! leave the cluster unusable, so the caller then starts again with `initdb`.
//!
//! The values are rounded down, and the server [consumes the rest](pgleap_postgres::counters). The old cluster would
//! have to consume any excess before a rollback.

use std::path::Path;
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::Counters;
use pgleap_proto::node::Node;
use pgleap_system::error::Result;

use crate::pg::{control, program};

/// A server creates a page of `pg_xact` only for its first transaction. This is a multiple for every block size.
const XIDS_PER_PAGE: u64 = 1 << 17;
/// The catalogs are frozen after each step, so that their age stays far from the wraparound limit.
const XID_STEP: u64 = 1 << 30;
const FIRST_NORMAL_OID: u32 = 16384;
const DATABASES: [&str; 3] = ["template0", "template1", "postgres"];
const TIMEOUT: Duration = Duration::from_secs(600);

/// The directory must still have the configuration of `initdb`.
pub async fn set(node: &Node, data_dir: &Path, counters: Counters, lsn: Lsn) -> Result<()> {
    let directory = data_dir.to_string_lossy();
    let reset = || program(node, "pg_resetwal").args(["-D", &*directory]).within(TIMEOUT);
    for xid in xid_steps(counters.xid) {
        reset().arg(format!("--next-transaction-id={xid}")).run().await?;
        for database in DATABASES {
            let arguments = ["--single", "-D", &*directory, "-c", "exit_on_error=on", database];
            program(node, "postgres").args(arguments).within(TIMEOUT).run_with("VACUUM FREEZE\n").await?;
        }
    }
    let segment_size = control::read(node, data_dir).await?.wal_segment_size;
    let rest = reset().args([
        format!("--epoch={}", counters.xid >> 32),
        format!("--next-oid={}", counters.oid.max(FIRST_NORMAL_OID)),
        format!("--next-wal-file={}", wal_file(lsn, segment_size)),
    ]);
    rest.run().await.map(drop)
}

fn xid_steps(xid: u64) -> impl Iterator<Item = u64> {
    let last = xid % (1 << 32) / XIDS_PER_PAGE * XIDS_PER_PAGE;
    (1..=last.div_ceil(XID_STEP)).map(move |step| last.min(step * XID_STEP))
}

/// `pg_resetwal` takes it as a minimum.
fn wal_file(Lsn(lsn): Lsn, segment_size: u64) -> String {
    format!("00000001{:08X}{:08X}", lsn >> 32, lsn % (1 << 32) / segment_size.max(1))
}
