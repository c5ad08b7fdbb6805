//! The Raft log on disk: one redb file with the entries, the hard state, and the snapshot with its
//! configuration.
//!
//! One transaction writes everything that belongs together, so that no crash leaves half of it. The
//! configuration on disk is always that of the snapshot. Replaying the entries after it makes it current
//! again. A copy of the entries (their number is limited) stays in memory for reading.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use pgleap_proto::raft::{Group, Member as GroupMember};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Storage};
use redb::backends::FileBackend;
use redb::{
    Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, Table,
    TableDefinition, WriteTransaction,
};

use super::{Member, data_dir, error::RaftError, group, migrate};
use pgleap_core::state::State;

pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The snapshot's data, in order. Its metadata are under `snapshot` in [`META`].
pub(super) const PIECES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("pieces");

/// The version of the file's layout.
pub(super) const FORMAT: u64 = 3;
/// The most bytes of one piece. With redb's overhead it fills a page, whose size is a power of two. redb would hold a
/// value of tens of megabytes three times in memory while writing it.
const PIECE_BYTES: usize = 60 << 10;
/// The state takes megabytes; redb's default cache is a gigabyte.
const CACHE_BYTES: usize = 8 << 20;
/// The most bytes that entries older than the snapshot may take.
const TAIL_BYTES: usize = 8 << 20;

/// The log of one member.
pub(super) struct Store {
    path: PathBuf,
    identity: String,
    pub(super) database: Database,
    hard_state: HardState,
    /// The newest snapshot without its data. They may be as large as everything else in memory, and are
    /// needed only when a member lags far behind.
    snapshot: Snapshot,
    entries: VecDeque<Entry>,
    /// How many more commits succeed before one fails as on a dead disk.
    #[cfg(test)]
    pub(super) commits_until_failure: Option<u32>,
}

impl Store {
    /// Opens the member's file, or creates it with the member's first configuration.
    pub(super) fn open(path: &Path, member: &Member) -> Result<Store, RaftError> {
        let file = data_dir::open(path)?;
        Store::on(FileBackend::new(file), path, member)
    }

    /// The same on any storage. Messages name it by `path`.
    pub(super) fn on(backend: impl StorageBackend, path: &Path, member: &Member) -> Result<Store, RaftError> {
        let mut builder = Builder::new();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        let database = builder.create_with_backend(backend).map_err(|error| cannot_open(path, error))?;
        let mut store = Store {
            path: path.to_owned(),
            identity: String::new(),
            database,
            hard_state: HardState::default(),
            snapshot: Snapshot::default(),
            entries: VecDeque::new(),
            #[cfg(test)]
            commits_until_failure: None,
        };
        migrate::run(&store)?;
        if !store.load(member.id)? {
            store.bootstrap(member)?;
        }
        Ok(store)
    }

    /// Reads the file. False: it is new.
    fn load(&mut self, member: u64) -> Result<bool, RaftError> {
        let corrupt = |why: String| self.corrupted(why);
        let read = self.database.begin_read().map_err(|e| self.failed(e))?;
        let meta = match read.open_table(META) {
            Ok(table) => table,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(false),
            Err(error) => return Err(self.failed(error)),
        };
        let get = |key: &str| -> Result<Vec<u8>, RaftError> {
            let value = meta.get(key).map_err(|e| self.failed(e))?;
            value.map(|v| v.value().to_vec()).ok_or_else(|| corrupt(format!("\"{key}\" is missing")))
        };
        let number = |key: &str| -> Result<u64, RaftError> {
            let bytes = get(key)?;
            let bytes = bytes.try_into().map_err(|_| corrupt(format!("\"{key}\" is not a number")))?;
            Ok(u64::from_le_bytes(bytes))
        };
        let format = number("format")?;
        if format != FORMAT {
            return Err(RaftError::Newer { path: self.path.clone(), format });
        }
        let found = number("member")?;
        if found != member {
            return Err(RaftError::OtherMember { path: self.path.clone(), found, expected: member });
        }
        let identity =
            String::from_utf8(get("identity")?).map_err(|_| corrupt("\"identity\" is not text".into()))?;
        let bad = |what: &str, e: protobuf::ProtobufError| corrupt(format!("{what}: {e}"));
        let hard_state =
            HardState::parse_from_bytes(&get("hard_state")?).map_err(|e| bad("hard state", e))?;
        let snapshot = Snapshot::parse_from_bytes(&get("snapshot")?).map_err(|e| bad("snapshot", e))?;
        let mut entries = VecDeque::new();
        let covered = snapshot.get_metadata().index;
        let log = read.open_table(LOG).map_err(|e| self.failed(e))?;
        for row in log.iter().map_err(|e| self.failed(e))? {
            let (index, bytes) = row.map_err(|e| self.failed(e))?;
            let entry = Entry::parse_from_bytes(bytes.value()).map_err(|e| bad("entry", e))?;
            // The first entries may be older than the snapshot: they are kept for members that are a little
            // behind.
            let first = entries.front().map_or(entry.index.min(covered + 1), |first: &Entry| first.index);
            let expected = first + entries.len() as u64;
            if entry.index != expected || index.value() != expected {
                return Err(corrupt(format!("entry {expected} is missing, {} follows", index.value())));
            }
            entries.push_back(entry);
        }
        if entries.back().is_some_and(|last| last.index < covered) {
            return Err(corrupt(format!("entry {covered} is missing, the log ends before it")));
        }
        drop((meta, log, read));
        self.identity = identity;
        (self.hard_state, self.entries) = (hard_state, entries);
        self.snapshot = snapshot;
        Ok(true)
    }

    /// Writes the first content. If the member has voters, that is an empty state at index 1, so that members
    /// which join later begin with a snapshot that contains the configuration. Without voters it writes none,
    /// because the group will send everything.
    fn bootstrap(&mut self, member: &Member) -> Result<(), RaftError> {
        let identity = uuid::Uuid::new_v4().to_string();
        let index = u64::from(!member.voters.is_empty());
        let mut group = Group::default();
        if member.voters == [member.id] {
            group.id = uuid::Uuid::new_v4().to_string();
            let (address, identity) = (member.address.clone(), identity.clone());
            group.members.push(GroupMember { id: member.id, address, identity, voter: true });
        }
        let state = State { applied: index, ..State::default() };
        let data = group::image(&group, &state)?.into();
        let mut snapshot = Snapshot { data, ..Snapshot::default() };
        snapshot.mut_metadata().index = index;
        snapshot.mut_metadata().term = index;
        snapshot.mut_metadata().set_conf_state(ConfState::from((member.voters.clone(), vec![])));
        let hard_state = HardState { term: index, commit: index, ..HardState::default() };
        self.write(
            |this, txn| {
                let mut meta = txn.open_table(META).map_err(|e| this.failed(e))?;
                for (key, value) in [("format", FORMAT), ("member", member.id)] {
                    meta.insert(key, value.to_le_bytes().as_slice()).map_err(|e| this.failed(e))?;
                }
                meta.insert("identity", identity.as_bytes()).map_err(|e| this.failed(e))?;
                txn.open_table(LOG).map_err(|e| this.failed(e))?;
                drop(meta);
                this.write_snapshot(txn, &snapshot)
            },
            Some(&hard_state),
        )?;
        self.identity = identity;
        self.hard_state = hard_state;
        self.snapshot = without_data(&snapshot);
        Ok(())
    }

    /// Writes durably, in one transaction, what one `Ready` of Raft asks for.
    pub(super) fn persist(
        &mut self,
        snapshot: Option<&Snapshot>,
        entries: &[Entry],
        hard_state: Option<&HardState>,
    ) -> Result<(), RaftError> {
        if snapshot.is_none() && entries.is_empty() && hard_state.is_none() {
            return Ok(());
        }
        self.write(
            |this, txn| {
                let mut log = txn.open_table(LOG).map_err(|e| this.failed(e))?;
                if snapshot.is_some() {
                    log.retain(|_, _| false).map_err(|e| this.failed(e))?;
                }
                if let Some(first) = entries.first() {
                    log.retain_in(first.index.., |_, _| false).map_err(|e| this.failed(e))?;
                }
                for entry in entries {
                    let bytes = entry.write_to_bytes().map_err(|e| this.failed(e))?;
                    log.insert(entry.index, bytes.as_slice()).map_err(|e| this.failed(e))?;
                }
                snapshot.map_or(Ok(()), |snapshot| this.write_snapshot(txn, snapshot))
            },
            hard_state,
        )?;
        if let Some(snapshot) = snapshot {
            self.snapshot = without_data(snapshot);
            self.entries.clear();
        }
        if let Some(first) = entries.first() {
            let keep = first.index.saturating_sub(self.first()) as usize;
            self.entries.truncate(keep);
        }
        self.entries.extend(entries.iter().cloned());
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
        Ok(())
    }

    /// Replaces the entries up to the index in `metadata` by a snapshot, in one transaction with
    /// configuration and hard state. The last `tail` of them stay, so that a member that is a little behind
    /// does not need the snapshot. `image` writes the snapshot's data and returns the bytes that go before
    /// what it wrote; no copy of them all is ever in memory.
    pub(super) fn compact(
        &mut self,
        metadata: SnapshotMetadata,
        image: impl FnOnce(&mut dyn Write) -> Result<Vec<u8>, RaftError>,
        hard_state: HardState,
        tail: usize,
    ) -> Result<(), RaftError> {
        let covered = metadata.index;
        let mut snapshot = Snapshot::default();
        snapshot.set_metadata(metadata);
        let mut bytes = 0;
        let behind = self.entries.iter().rev().skip_while(|entry| entry.index > covered).take(tail);
        let kept = behind.take_while(|entry| {
            bytes += entry.data.len();
            bytes <= TAIL_BYTES
        });
        let first = covered + 1 - kept.count() as u64;
        self.write(
            |this, txn| {
                let mut log = txn.open_table(LOG).map_err(|e| this.failed(e))?;
                log.retain_in(..first, |_, _| false).map_err(|e| this.failed(e))?;
                this.write_image(txn, &snapshot, image)
            },
            Some(&hard_state),
        )?;
        while self.entries.front().is_some_and(|entry| entry.index < first) {
            self.entries.pop_front();
        }
        self.hard_state = hard_state;
        self.snapshot = snapshot;
        Ok(())
    }

    pub(super) fn write(
        &self,
        body: impl FnOnce(&Store, &WriteTransaction) -> Result<(), RaftError>,
        hard_state: Option<&HardState>,
    ) -> Result<(), RaftError> {
        let txn = self.database.begin_write().map_err(|e| self.failed(e))?;
        body(self, &txn)?;
        if let Some(hard_state) = hard_state {
            let bytes = hard_state.write_to_bytes().map_err(|e| self.failed(e))?;
            let mut meta = txn.open_table(META).map_err(|e| self.failed(e))?;
            meta.insert("hard_state", bytes.as_slice()).map_err(|e| self.failed(e))?;
        }
        #[cfg(test)]
        if self.commits_until_failure == Some(0) {
            return Err(self.failed("injected disk failure"));
        }
        txn.commit().map_err(|e| self.failed(e))
    }

    pub(super) fn write_snapshot(
        &self,
        txn: &WriteTransaction,
        snapshot: &Snapshot,
    ) -> Result<(), RaftError> {
        self.write_image(txn, snapshot, |body| {
            body.write_all(&snapshot.data).map_err(|e| self.failed(e))?;
            Ok(Vec::new())
        })
    }

    /// Writes the metadata of `snapshot`, and as its data what `image` writes, as in [`Store::compact`].
    fn write_image(
        &self,
        txn: &WriteTransaction,
        snapshot: &Snapshot,
        image: impl FnOnce(&mut dyn Write) -> Result<Vec<u8>, RaftError>,
    ) -> Result<(), RaftError> {
        let bytes = without_data(snapshot).write_to_bytes().map_err(|e| self.failed(e))?;
        let mut meta = txn.open_table(META).map_err(|e| self.failed(e))?;
        meta.insert("snapshot", bytes.as_slice()).map_err(|e| self.failed(e))?;
        txn.delete_table(PIECES).map_err(|e| self.failed(e))?;
        let table = txn.open_table(PIECES).map_err(|e| self.failed(e))?;
        let mut pieces = Pieces { table, last: 0, rest: Vec::with_capacity(PIECE_BYTES) };
        let head = image(&mut pieces)?;
        pieces.flush().map_err(|e| self.failed(e))?;
        pieces.table.insert(0, head.as_slice()).map_err(|e| self.failed(e))?;
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn count_commit(&mut self) {
        self.commits_until_failure = self.commits_until_failure.map(|left| left.saturating_sub(1));
    }

    pub(super) fn failed(&self, error: impl std::fmt::Display) -> RaftError {
        RaftError::Store { path: self.path.clone(), why: error.to_string() }
    }

    pub(super) fn corrupted(&self, why: String) -> RaftError {
        RaftError::Corrupted { path: self.path.clone(), why }
    }

    /// The index up to which the newest snapshot reaches.
    pub(super) fn covered(&self) -> u64 {
        self.snapshot.get_metadata().index
    }

    /// The newest snapshot, with its data.
    pub(super) fn read_snapshot(&self) -> Result<Snapshot, RaftError> {
        let read = self.database.begin_read().map_err(|e| self.failed(e))?;
        let pieces = read.open_table(PIECES).map_err(|e| self.failed(e))?;
        let mut data = Vec::new();
        for piece in pieces.iter().map_err(|e| self.failed(e))? {
            data.extend_from_slice(piece.map_err(|e| self.failed(e))?.1.value());
        }
        Ok(Snapshot { data: data.into(), ..self.snapshot.clone() })
    }

    /// The number of entries after the snapshot, and their bytes.
    pub(super) fn log_size(&self) -> (usize, usize) {
        let covered = self.snapshot.get_metadata().index;
        let after = self.entries.iter().rev().take_while(|entry| entry.index > covered);
        after.fold((0, 0), |(count, bytes), entry| (count + 1, bytes + entry.data.len()))
    }

    /// The identity of the data directory.
    pub(super) fn identity(&self) -> &str {
        &self.identity
    }

    fn first(&self) -> u64 {
        self.entries.front().map_or(self.snapshot.get_metadata().index + 1, |entry| entry.index)
    }
}

/// Writes a snapshot's data as pieces 1, 2 and so on. Piece 0 is for what comes before them.
struct Pieces<'t> {
    table: Table<'t, u64, &'static [u8]>,
    last: u64,
    rest: Vec<u8>,
}

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.rest.len() == PIECE_BYTES {
            self.flush()?;
        }
        let taken = bytes.len().min(PIECE_BYTES - self.rest.len());
        self.rest.extend_from_slice(bytes.get(..taken).unwrap_or_default());
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.rest.is_empty() {
            self.last += 1;
            self.table.insert(self.last, self.rest.as_slice()).map_err(io::Error::other)?;
            self.rest.clear();
        }
        Ok(())
    }
}

fn without_data(snapshot: &Snapshot) -> Snapshot {
    let mut bare = Snapshot::default();
    bare.set_metadata(snapshot.get_metadata().clone());
    bare
}

fn cannot_open(path: &Path, error: DatabaseError) -> RaftError {
    use redb::StorageError as S;
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch => {
            RaftError::Locked { path }
        }
        DatabaseError::Storage(S::Corrupted(why)) => RaftError::Corrupted { path, why },
        DatabaseError::Storage(S::Io(e)) if e.kind() == std::io::ErrorKind::InvalidData => {
            RaftError::Corrupted { path, why: e.to_string() }
        }
        other => RaftError::Store { path, why: other.to_string() },
    }
}

impl Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let conf_state = self.snapshot.get_metadata().get_conf_state().clone();
        Ok(RaftState::new(self.hard_state.clone(), conf_state))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let first = self.first();
        if low < first {
            return Err(raft::Error::Store(raft::StorageError::Compacted));
        }
        let (low, high) = ((low - first) as usize, (high - first) as usize);
        if high > self.entries.len() {
            return Err(raft::Error::Store(raft::StorageError::Unavailable));
        }
        let mut entries: Vec<Entry> = self.entries.range(low..high).cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let meta = self.snapshot.get_metadata();
        if index == meta.index {
            return Ok(meta.term);
        }
        let Some(offset) = index.checked_sub(self.first()) else {
            return Err(raft::Error::Store(raft::StorageError::Compacted));
        };
        let entry = self.entries.get(offset as usize);
        entry.map(|e| e.term).ok_or(raft::Error::Store(raft::StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.entries.back().map_or(self.snapshot.get_metadata().index, |entry| entry.index))
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let meta = self.snapshot.get_metadata();
        let conf = meta.get_conf_state();
        // A member refuses a configuration that does not contain it. The leader takes a snapshot that does
        // when it adds a member.
        let knows = conf.voters.contains(&to) || conf.learners.contains(&to);
        if meta.index < request_index || !knows {
            return Err(raft::Error::Store(raft::StorageError::SnapshotTemporarilyUnavailable));
        }
        self.read_snapshot().map_err(|error| raft::Error::Store(raft::StorageError::Other(Box::new(error))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_of_any_size_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log.redb");
        for size in [0, 1, PIECE_BYTES, 3 * PIECE_BYTES + 7, 5] {
            let mut store = Store::open(&path, &Member::alone(1)).unwrap();
            let data: Vec<u8> = (0..size).map(|n| (n % 251) as u8).collect();
            let mut snapshot = Snapshot { data: data.into(), ..Snapshot::default() };
            snapshot.mut_metadata().index = 9;
            snapshot.mut_metadata().term = 2;
            store.persist(Some(&snapshot), &[], None).unwrap();
            assert_eq!(store.read_snapshot().unwrap(), snapshot);
            drop(store);
            let store = Store::open(&path, &Member::alone(1)).unwrap();
            assert_eq!((store.covered(), store.read_snapshot().unwrap()), (9, snapshot));
        }
    }
}
