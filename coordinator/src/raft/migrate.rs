//! Converts the layout of a coordinator's file when it is opened. [`pgleap_core::state`] converts the entries and the
//! snapshot in it when they are read.

use protobuf::Message as _;
use raft::eraftpb::Snapshot;
use redb::{ReadableDatabase, ReadableTable, TableError};

use super::error::RaftError;
use super::store::{FORMAT, META, Store};

/// The layout of release 0.1, in which the snapshot's data are next to its metadata.
const INLINE_SNAPSHOT: u64 = 2;

/// Brings the file to the current layout, in one transaction. It leaves a file that it does not recognize as it is, for
/// the store to report.
pub(super) fn run(store: &Store) -> Result<(), RaftError> {
    let Some(snapshot) = inline_snapshot(store)? else { return Ok(()) };
    store.write(
        |store, txn| {
            let mut meta = txn.open_table(META).map_err(|e| store.failed(e))?;
            meta.insert("format", FORMAT.to_le_bytes().as_slice()).map_err(|e| store.failed(e))?;
            drop(meta);
            store.write_snapshot(txn, &snapshot)
        },
        None,
    )
}

fn inline_snapshot(store: &Store) -> Result<Option<Snapshot>, RaftError> {
    let read = store.database.begin_read().map_err(|e| store.failed(e))?;
    let meta = match read.open_table(META) {
        Ok(table) => table,
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(store.failed(error)),
    };
    let format = meta.get("format").map_err(|e| store.failed(e))?;
    if format.is_none_or(|format| format.value() != INLINE_SNAPSHOT.to_le_bytes()) {
        return Ok(None);
    }
    let bytes = meta.get("snapshot").map_err(|e| store.failed(e))?;
    let bytes = bytes.ok_or_else(|| store.corrupted("\"snapshot\" is missing".into()))?;
    Snapshot::parse_from_bytes(bytes.value()).map(Some).map_err(|e| store.corrupted(format!("snapshot: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Member;
    use crate::raft::store::PIECES;

    #[test]
    fn inline_snapshot_of_any_size_is_moved_into_pieces() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log.redb");
        let open = || Store::open(&path, &Member::alone(1)).unwrap();
        for size in [0, 1, 200_000, 5] {
            let data: Vec<u8> = (0..size).map(|n| (n % 251) as u8).collect();
            let mut snapshot = Snapshot { data: data.into(), ..Snapshot::default() };
            snapshot.mut_metadata().index = 9;
            snapshot.mut_metadata().term = 2;

            let store = open();
            let txn = store.database.begin_write().unwrap();
            txn.delete_table(PIECES).unwrap();
            let mut meta = txn.open_table(META).unwrap();
            meta.insert("format", INLINE_SNAPSHOT.to_le_bytes().as_slice()).unwrap();
            meta.insert("snapshot", snapshot.write_to_bytes().unwrap().as_slice()).unwrap();
            drop(meta);
            txn.commit().unwrap();
            drop(store);

            for _ in 0..2 {
                let store = open();
                assert_eq!((store.covered(), store.read_snapshot().unwrap()), (9, snapshot.clone()));
            }
        }
    }
}
