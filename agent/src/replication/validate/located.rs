//! Reads the rows of a node of this host by their location, and finds those that may have moved.

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use pgleap_common::pg_version::Feature;
use pgleap_proto::agent::{HashRowsReply, HashRowsRequest, RowHash, TableStorage};
use pgleap_system::error::{Result, StepError, WithContext};
use tokio::sync::mpsc;
use tokio_postgres::Row;
use tokio_stream::wrappers::ReceiverStream;

use super::hash::{BY_SCAN, describe, get, read};
use super::snapshot::{self, Snapshot};
use super::statement::Table;

/// The most pages in one request. Their rows fit in a reply.
pub const MAX_PAGES: u64 = 1024;
/// Rows in one reply of [`written_rows`].
const REPLY_ROWS: usize = 500;
/// Transaction IDs are comparable within this distance.
const MAX_AGE: u64 = 2_000_000_000;
/// The smallest row and its line pointer.
const MIN_ROW_BYTES: u64 = 28;

pub(super) const BY_LOCATION: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_tidscan = on";

/// `version` changes with a rewrite, a promotion, and DDL that changes the text of rows without writing them.
const STORAGE: &str = "WITH RECURSIVE part(id) AS (SELECT reltype FROM pg_class WHERE oid = to_regclass($1) \
      UNION SELECT unnest(ARRAY[typbasetype, typelem] \
        || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0) \
        || ARRAY(SELECT rngsubtype FROM pg_range WHERE rngtypid = id)) FROM part JOIN pg_type t ON t.oid = id) \
    SELECT concat_ws(' ', pg_relation_filepath(to_regclass($1)), CASE WHEN pg_is_in_recovery() \
          THEN (SELECT upper(lpad(to_hex(received_tli), 8, '0')) FROM pg_stat_wal_receiver) \
          ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END, \
        (SELECT sum(@hash(concat_ws(' ', e.oid, enumlabel) COLLATE \"C\")) \
          FROM part JOIN pg_enum e ON enumtypid = id), \
        (SELECT sum(@hash(concat_ws(' ', id, attnum, attname, atttypid) COLLATE \"C\")) \
          FROM part JOIN pg_type t ON t.oid = id JOIN pg_attribute ON attrelid = typrelid)) AS version, \
      pg_relation_size(to_regclass($1)) AS bytes, current_setting('block_size')::int8 AS page_bytes, \
      txid_snapshot_xmin(txid_current_snapshot()) AS horizon, txid_snapshot_xmax(txid_current_snapshot()) AS next_xid";

struct Storage {
    table: TableStorage,
    page_bytes: u64,
    next_xid: u64,
}

async fn storage(snapshot: &Snapshot<'_>) -> Result<Storage> {
    let row = snapshot.describe(STORAGE).await.with_context(|| "could not read the table's size")?;
    let number = |name: &str| row.get::<_, i64>(name).unsigned_abs();
    let HashRowsRequest { row_text, key, .. } = snapshot.request;
    let table = TableStorage {
        version: format!("{} {row_text} {key:?}", row.get::<_, &str>("version")),
        pages: number("bytes") / number("page_bytes"),
        horizon: number("horizon"),
    };
    Ok(Storage { table, page_bytes: number("page_bytes"), next_xid: number("next_xid") })
}

pub(super) async fn table_storage(snapshot: &Snapshot<'_>) -> Result<TableStorage> {
    Ok(storage(snapshot).await?.table)
}

/// Handles a request with `pages` or `tids`.
pub(super) async fn by_location(snapshot: &Snapshot<'_>, table: &Table) -> Result<HashRowsReply> {
    let Snapshot { session, reader, request, .. } = snapshot;
    let storage = storage(snapshot).await?;
    let mut reply = HashRowsReply::default();
    match request.pages.map(|pages| pages.start..pages.end.min(storage.table.pages)) {
        None => {
            let tids =
                Vec::from_iter(request.tids.iter().map(|tid| format!("({},{})", tid >> 16, tid & 0xffff)));
            let tids = Vec::from_iter(tids.iter().map(String::as_str));
            let rows = read(reader, &table.by_tids(), "key text[], hash int8", &tids).await?;
            reply.each = rows.iter().map(row_hash).collect::<Result<_>>()?;
        }
        Some(pages) if pages.is_empty() => {}
        Some(pages) if pages.end - pages.start > MAX_PAGES => {
            return Err(StepError::unspecified(format!("a request may have at most {MAX_PAGES} pages")));
        }
        Some(pages) => {
            reply.bytes_read = (pages.end - pages.start) * storage.page_bytes;
            let items = (!session.version().has(Feature::TidRangeScans))
                .then_some(storage.page_bytes / MIN_ROW_BYTES);
            for row in read(reader, &table.by_pages(pages, items), "located bytea", &[]).await? {
                reply.located = get(&row, 0)?;
            }
            reply.rows = rows(&reply).count() as u64;
        }
    }
    Ok(HashRowsReply { storage: Some(storage.table), ..reply })
}

/// PURE: the hash and TID of each row in the reply to a request with `pages`.
pub fn rows(reply: &HashRowsReply) -> impl Iterator<Item = (i64, u64)> {
    reply.located.as_chunks::<14>().0.iter().map(|&[hash @ .., a, b, c, d, e, f]| {
        (i64::from_be_bytes(hash), u64::from_be_bytes([0, 0, a, b, c, d, e, f]))
    })
}

/// Handles a request with `written_since`. The scan is canceled when the stream is dropped.
pub fn written_rows(request: HashRowsRequest) -> BoxStream<'static, Result<HashRowsReply>> {
    let (out, replies) = mpsc::channel(4);
    tokio::spawn(async move {
        let rows = out.clone();
        let last = tokio::select! {
            () = out.closed() => return,
            last = snapshot::read(&request, BY_SCAN, |snapshot| Box::pin(send_written(snapshot, rows))) => last,
        };
        out.send(last).await.ok();
    });
    ReceiverStream::new(replies).boxed()
}

async fn send_written(
    snapshot: &Snapshot<'_>,
    out: mpsc::Sender<Result<HashRowsReply>>,
) -> Result<HashRowsReply> {
    let Snapshot { session, reader, request, .. } = snapshot;
    let storage = storage(snapshot).await?;
    if storage.next_xid.checked_sub(request.written_since).is_none_or(|age| age > MAX_AGE) {
        // Without `storage`, so the caller starts the table again.
        return Ok(HashRowsReply::default());
    }
    let table = Table { relation: reader.relation.clone(), ..describe(session, request).await? };
    let context = || "could not search for written rows";
    let rows = reader.stream(&table.written_since(request.written_since), "key text[], hash int8").await;
    let mut rows = Box::pin(rows.with_context(context)?.try_chunks(REPLY_ROWS));
    while let Some(rows) = rows.try_next().await.map_err(|error| error.1).with_context(context)? {
        let each = rows.iter().map(row_hash).collect::<Result<_>>()?;
        out.send(Ok(HashRowsReply { each, ..Default::default() })).await.ok();
    }
    let bytes_read = storage.table.pages * storage.page_bytes;
    Ok(HashRowsReply { bytes_read, storage: Some(storage.table), ..Default::default() })
}

fn row_hash(row: &Row) -> Result<RowHash> {
    Ok(RowHash { key: get(row, 0)?, count: 1, hash: get(row, 1)?, version: String::new() })
}
