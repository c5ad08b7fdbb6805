//! Reads a primary's own WAL with `pg_waldump`.

use std::ops::Range;
use std::time::Duration;

use pgleap_postgres::Server;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::program::Program;

/// Returns the end of the WAL. It writes first, because `pg_waldump` fails if a range has no complete record.
pub(super) async fn flush(session: &Session) -> Result<Lsn> {
    let write = "SELECT pg_logical_emit_message(true, 'pgleap', 'check')";
    session.batch_execute(write).await.with_context(|| "could not flush the WAL")?;
    let end = session.query_one("SELECT pg_current_wal_flush_lsn()::text AS lsn", &[]).await;
    sql::lsn(&end.with_context(|| "could not read the WAL position")?, "lsn")
}

/// Whether the server has removed the WAL after this position.
pub(super) async fn is_removed(session: &Session, lsn: Lsn) -> Result<bool> {
    let sql =
        "SELECT FROM pg_ls_waldir() WHERE right(name, 16) = right(pg_walfile_name($1::text::pg_lsn), 16)";
    let files = session.execute(sql, &[&Lsn(lsn.0 + 1).to_string()]).await;
    Ok(files.with_context(|| "could not list the WAL files")? == 0)
}

pub(super) struct Wal<'a> {
    pub node: &'a Node,
    pub timeline: u32,
}

impl Wal<'_> {
    pub async fn records(&self, range: Range<Lsn>, mut each: impl FnMut(Record<'_>)) -> Result<()> {
        // The first line may only say where the first record starts.
        let line = |line: &str| {
            if !(line.is_empty() || line.starts_with("first record")) {
                each(Record(line));
            }
        };
        self.program(range).await?.each_line(line).await
    }

    /// The commits of replicated transactions.
    pub async fn commits(&self, range: Range<Lsn>, mut each: impl FnMut(Commit)) -> Result<()> {
        // It prints nothing while it reads a large transaction.
        let program = self.program(range).await?.arg("--rmgr=Transaction").within(Duration::MAX);
        program.each_line(|line| Record(line).commit().into_iter().for_each(&mut each)).await
    }

    /// Without the names of files, `pg_waldump` takes the segment size from any one, and fails if that is preallocated.
    async fn program(&self, range: Range<Lsn>) -> Result<Program> {
        let host = self.node.local_host()?;
        let size = "SELECT pg_size_bytes(current_setting('wal_segment_size'))";
        let size = sql::connect_any(self.node).await?.query_one(size, &[]).await;
        let size =
            size.with_context(|| "could not read the WAL segment size")?.get::<_, i64>(0).unsigned_abs();
        let file =
            |lsn: u64| format!("{:08X}{:08X}{:08X}", self.timeline, lsn >> 32, (lsn & 0xFFFF_FFFF) / size);
        Ok(host.program("pg_waldump").args([
            format!("--path={}", host.wal_dir().display()),
            format!("--start={}", range.start),
            format!("--end={}", range.end),
            file(range.start.0),
            file(range.end.0.saturating_sub(1).max(range.start.0)),
        ]))
    }
}

pub(super) struct Commit {
    pub lsn: Lsn,
    pub origin: u32,
    /// The end of the transaction on the publisher.
    pub origin_lsn: Lsn,
}

/// One line of the output.
pub(super) struct Record<'a>(&'a str);

impl Record<'_> {
    pub fn xid(&self) -> Option<u32> {
        field(self.0, "tx:").filter(|xid| *xid != 0)
    }

    /// Reads each `blkref #0: rel 1663/5/16384 blk 7`. Only references to other forks than the main one name theirs.
    /// `None`: one has an unknown format.
    pub fn blocks(&self) -> Option<Vec<([u32; 3], u32)>> {
        let block = |reference: &str| {
            let file = reference.split_once("rel ")?.1.split_once(" blk")?.0;
            let mut file = file.split('/').map(|part| part.parse().ok());
            Some(([file.next()??, file.next()??, file.next()??], field(reference, " blk")?))
        };
        field::<u32>(self.0, "tx:")?;
        self.0
            .split("blkref #")
            .skip(1)
            .filter(|reference| !reference.contains(" fork "))
            .map(block)
            .collect()
    }

    /// Reads `… desc: COMMIT …; origin: node 1, lsn 0/1A2B3C8, at …`.
    fn commit(&self) -> Option<Commit> {
        let origin = self.0.split_once("desc: COMMIT ")?.1.split_once("origin:")?.1;
        Some(Commit {
            lsn: field(self.0, "lsn:")?,
            origin: field(origin, "node")?,
            origin_lsn: field(origin, "lsn")?,
        })
    }
}

fn field<T: std::str::FromStr>(text: &str, label: &str) -> Option<T> {
    text.split_once(label)?.1.trim_start().split([',', ' ']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_format_is_not_taken_for_a_record_without_blocks() {
        let blocks =
            |rest: &str| Record(&format!("rmgr: Heap len (rec/tot): 59/59, tx: 735, desc: X{rest}")).blocks();
        assert_eq!(blocks(""), Some(Vec::new()));
        assert_eq!(
            blocks(", blkref #0: rel 1663/5/16384 fork vm blk 0 FPW, blkref #1: rel 1663/5/16384 blk 7 FPW"),
            Some(vec![([1663, 5, 16384], 7)])
        );
        assert_eq!(blocks(", blkref #0: rel 1663/5/16384 block 7"), None);
        assert_eq!(Record("rmgr: Heap xid 735").blocks(), None);
    }
}
