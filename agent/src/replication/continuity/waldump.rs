//! Reads a primary's own WAL with `pg_waldump`.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use pgleap_host::pg::history;
use pgleap_postgres::Server;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};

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

/// The timeline that a primary writes. `None`: the node is a standby.
pub(super) async fn timeline(node: &Node) -> Result<Option<u32>> {
    timeline_by(node, &sql::connect_any(node).await?).await
}

pub(super) async fn timeline_by(node: &Node, session: &Session) -> Result<Option<u32>> {
    let sql = "SELECT CASE WHEN NOT pg_is_in_recovery() \
        THEN ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int END";
    let row = session.fetch_one(sql, &[]).await;
    let row = row.with_context(|| format!("could not read the timeline of node {}", node.name))?;
    Ok(row.get::<_, Option<i32>>(0).map(i32::cast_unsigned))
}

/// The earlier of two transaction IDs.
pub(super) fn older(one: u32, other: u32) -> u32 {
    if one.wrapping_sub(other).cast_signed() < 0 { one } else { other }
}

pub(super) struct Wal<'a> {
    pub node: &'a Node,
    pub timeline: u32,
}

impl Wal<'_> {
    /// The commits of replicated transactions.
    pub async fn commits(&self, range: Range<Lsn>, mut each: impl FnMut(Commit)) -> Result<()> {
        self.parse(range, Some("Transaction"), |record| {
            record.commit().into_iter().for_each(&mut each);
            Some(())
        })
        .await
    }

    /// The IDs of all committed transactions and subtransactions.
    pub async fn committed(&self, range: Range<Lsn>) -> Result<HashSet<u32>> {
        let mut xids = HashSet::new();
        self.parse(range, Some("Transaction"), |record| record.committed().map(|found| xids.extend(found)))
            .await?;
        Ok(xids)
    }

    /// A position before `end` at which this ID had not been assigned yet. Fails at a removed segment.
    pub async fn before_xid(&self, xid: u32, mut end: Lsn) -> Result<Lsn> {
        let size = self.segment_size().await?;
        loop {
            // A shorter range might have no complete record.
            let start = Lsn(end.0.saturating_sub(size / 64) / size * size);
            let mut found = None;
            self.parse(start..end, Some("Standby"), |record| {
                if field(record.0, "RUNNING_XACTS nextXid").is_some_and(|next| older(next, xid) == next) {
                    found = Some(record.lsn()?);
                }
                Some(())
            })
            .await?;
            match found {
                Some(lsn) => return Ok(lsn),
                None => end = start,
            }
        }
    }

    /// Passes on the records, optionally of one resource manager. Fails if `each` does not understand one.
    pub async fn parse(
        &self,
        range: Range<Lsn>,
        manager: Option<&str>,
        mut each: impl FnMut(Record<'_>) -> Option<()>,
    ) -> Result<()> {
        let host = self.node.local_host()?;
        let size = self.segment_size().await?;
        let file = |timeline: u32, lsn: u64| {
            format!("{timeline:08X}{:08X}{:08X}", lsn >> 32, (lsn & 0xFFFF_FFFF) / size)
        };
        let last = range.end.0.saturating_sub(1).max(range.start.0);
        // pg_waldump reads one timeline, so the segments of earlier ones get links with that one's names. A timeline's
        // first segment begins with a copy of its parent's last.
        let forks = history::all(host.data_dir(), self.timeline).unwrap_or_default();
        let earlier =
            |segment: u64| forks.iter().find(|fork| segment < fork.switch.0 / size).map(|fork| fork.parent);
        let context = || "could not link the WAL segments of an earlier timeline";
        let links =
            earlier(range.start.0 / size).map(|_| tempfile::tempdir()).transpose().with_context(context)?;
        if let Some(links) = &links {
            for segment in range.start.0 / size..=last / size {
                let original =
                    host.wal_dir().join(file(earlier(segment).unwrap_or(self.timeline), segment * size));
                let link = links.path().join(file(self.timeline, segment * size));
                original.metadata().and_then(|_| std::os::unix::fs::symlink(&original, link)).map_err(
                    |error| StepError::new(Code::ProgramFailed, error.to_string()).context(context()),
                )?;
            }
        }
        let directory = links.as_ref().map_or_else(|| host.wal_dir(), |links| links.path().to_owned());
        // Without the names of files, it takes the segment size from any one, and fails if that is preallocated.
        let program = host.program("pg_waldump").args(manager.map(|name| format!("--rmgr={name}"))).args([
            format!("--path={}", directory.display()),
            format!("--start={}", range.start),
            format!("--end={}", range.end),
            file(self.timeline, range.start.0),
            file(self.timeline, last),
        ]);
        let mut is_understood = true;
        let line = |line: &str| {
            // The first line may only say where the first record starts.
            is_understood &=
                line.is_empty() || line.starts_with("first record") || each(Record(line)).is_some();
        };
        // With a filter, it prints nothing while it reads a large transaction.
        program.within(Duration::MAX).each_line(line).await?;
        if is_understood {
            Ok(())
        } else {
            Err(StepError::new(Code::ProgramFailed, "unrecognized output of pg_waldump"))
        }
    }

    async fn segment_size(&self) -> Result<u64> {
        let size = "SELECT pg_size_bytes(current_setting('wal_segment_size'))";
        let size = sql::connect_any(self.node).await?.query_one(size, &[]).await;
        Ok(size.with_context(|| "could not read the WAL segment size")?.get::<_, i64>(0).unsigned_abs())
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

    pub fn lsn(&self) -> Option<Lsn> {
        field(self.0, "lsn:")
    }

    /// The path of the file that it creates.
    pub fn created(&self) -> Option<&str> {
        Some(self.0.strip_prefix("rmgr: Storage")?.split_once("desc: CREATE ")?.1)
    }

    /// The files of its blocks, or the one that it creates.
    pub fn files(&self) -> Option<Vec<[u32; 3]>> {
        let Some(path) = self.created() else {
            return Some(self.blocks()?.into_iter().map(|(file, _)| file).collect());
        };
        let (space, database, file) = match Vec::from_iter(path.trim().split('/'))[..] {
            ["global", _] => return Some(Vec::new()),
            ["base", database, file] => ("1663", database, file),
            ["pg_tblspc", space, _, database, file] => (space, database, file),
            _ => return None,
        };
        let file = file.trim_end_matches("_init");
        Some(vec![[space.parse().ok()?, database.parse().ok()?, file.parse().ok()?]])
    }

    /// Reads `COMMIT …; subxacts: 8 9; …` and `COMMIT_PREPARED 7: …`.
    fn committed(&self) -> Option<Vec<u32>> {
        let (kind, rest) = self.0.split_once("desc: ")?.1.split_once(' ')?;
        let top = match kind {
            "COMMIT" => self.xid()?,
            "COMMIT_PREPARED" => rest.split_once(':')?.0.parse().ok()?,
            _ => return Some(Vec::new()),
        };
        let subtransactions = rest.split(';').filter_map(|part| part.strip_prefix(" subxacts:"));
        subtransactions
            .flat_map(str::split_whitespace)
            .map(|xid| xid.parse().ok())
            .chain([Some(top)])
            .collect()
    }

    /// Reads `… desc: COMMIT …; origin: node 1, lsn 0/1A2B3C8, at …`.
    fn commit(&self) -> Option<Commit> {
        let origin = self.0.split_once("desc: COMMIT ")?.1.split_once("origin:")?.1;
        Some(Commit { lsn: self.lsn()?, origin: field(origin, "node")?, origin_lsn: field(origin, "lsn")? })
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
