//! Stores Raft's log, hard state and snapshot in redb.
//!
//! Invariants:
//! - truncated ≤ snapshot ≤ commit ≤ last entry, and no entry after truncated is missing;
//! - a [`WriteBatch`] (one raft-rs `Ready`) is fully on disk before the node acknowledges any part
//!   of it;
//! - the records are not stored, but rebuilt from the snapshot and the committed entries after it.
//!
//! A change to the commit index alone is not written immediately, which saves one sync per commit.
//! After a restart, the node learns the index from the leader.

use std::collections::{BTreeMap, VecDeque};

use coordinator_core::Records;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, StorageError};
use redb::{ReadableDatabase, ReadableTable};

use super::folder::{
    Folder, FolderError, KEY_CONF_STATE, KEY_SNAPSHOT, LOG, META, PEERS, SNAPSHOT, SNAPSHOT_ROW,
    damaged,
};
use super::options::RaftOptions;
use super::snapshot;

const KEY_HARD_STATE: &str = "hard_state";
pub(super) const KEY_TRUNCATED: &str = "truncated";

/// Identifies a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The entry's index, or 0 for the position before the first entry.
    pub(super) index: u64,
    /// The term in which the entry was proposed.
    pub(super) term: u64,
}

/// The disk writes for one raft-rs `Ready`.
pub(super) struct Batch<'a> {
    /// Replaces the log and the records.
    pub(super) snapshot: Option<&'a Snapshot>,
    /// New entries. They replace entries with the same and higher indexes.
    pub(super) entries: &'a [Entry],
    /// Term, vote and commit index.
    pub(super) hard_state: Option<&'a HardState>,
    /// False if only the commit index has changed.
    pub(super) must_sync: bool,
}

/// The metadata of a stored entry, cached because raft-rs reads it often.
#[derive(Clone, Copy)]
struct Slot {
    term: u64,
    bytes: u64,
}

/// The part of the stored data that is also in memory.
struct Mirror {
    /// The members as of the last applied entry. The disk holds the members as of the snapshot.
    conf_state: ConfState,
    /// The commit index on disk can be older.
    hard_state: HardState,
    /// The entry before the first one in the log.
    truncated: Position,
    /// The snapshot's metadata, with index 0 if there is no snapshot yet.
    snapshot: SnapshotMetadata,
    slots: VecDeque<Slot>,
    log_bytes: u64,
    peers: BTreeMap<u64, u64>,
}

/// The stored log of one node.
pub(super) struct LogStore {
    folder: Folder,
    mirror: Mirror,
}

impl LogStore {
    /// Opens the folder, and returns it with the records of the last snapshot.
    pub(super) fn open(options: &RaftOptions) -> Result<(Self, Records), FolderError> {
        let folder = Folder::open(options)?;
        let (mirror, data) = load(&folder.database).map_err(|cause| folder.fault(cause))?;
        let records = data.map(|data| snapshot::unpack(&data)).transpose();
        let records = records.map_err(|cause| folder.fault(damaged(KEY_SNAPSHOT, &cause)))?;
        let records = records.unwrap_or_default();
        Ok((Self { folder, mirror }, records))
    }

    /// Returns this folder's identity.
    pub(super) fn identity(&self) -> u64 {
        self.folder.identity
    }

    /// Returns the folder identity of each known peer.
    pub(super) fn peers(&self) -> &BTreeMap<u64, u64> {
        &self.mirror.peers
    }

    /// Returns the position of the last entry that the snapshot covers.
    pub(super) fn snapshot_position(&self) -> Position {
        Position { index: self.mirror.snapshot.index, term: self.mirror.snapshot.term }
    }

    /// Returns the index of the oldest entry, or of the next one if the log is empty.
    pub(super) fn first(&self) -> u64 {
        self.mirror.truncated.index + 1
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.mirror.log_bytes
    }

    /// Returns the members as of the last applied entry.
    pub(super) fn conf_state(&self) -> &ConfState {
        &self.mirror.conf_state
    }

    /// Sets the members in memory. They are stored with the next snapshot, and until then recovered
    /// from the log.
    pub(super) fn note_conf_state(&mut self, conf_state: ConfState) {
        self.mirror.conf_state = conf_state;
    }

    /// Stores the folder identity of a peer.
    pub(super) fn remember_peer(&mut self, peer: u64, identity: u64) -> Result<(), FolderError> {
        let write = || -> Result<(), redb::Error> {
            let transaction = self.folder.database.begin_write()?;
            transaction.open_table(PEERS)?.insert(peer, identity)?;
            transaction.commit()?;
            Ok(())
        };
        write().map_err(|cause| self.folder.fault(cause))?;
        self.mirror.peers.insert(peer, identity);
        Ok(())
    }

    /// Advances the commit index in memory only.
    pub(super) fn note_commit(&mut self, commit: u64) {
        let hard_state = &mut self.mirror.hard_state;
        hard_state.commit = hard_state.commit.max(commit);
    }

    /// Writes one `Ready` to disk, in one transaction.
    pub(super) fn persist(&mut self, batch: &Batch<'_>) -> Result<(), FolderError> {
        if let Some(hard_state) = batch.hard_state {
            self.mirror.hard_state = hard_state.clone();
        }
        if let Some(snapshot) = batch.snapshot {
            self.note_commit(snapshot.get_metadata().index);
        }
        if batch.snapshot.is_none() && batch.entries.is_empty() && !batch.must_sync {
            return Ok(());
        }

        let rows = self.check(batch).and_then(|()| encode(batch.entries));
        let written = rows.and_then(|rows| self.write(batch, &rows).map(|()| rows));
        let rows = written.map_err(|cause| self.folder.fault(cause))?;
        self.reflect(batch, &rows);
        Ok(())
    }

    /// Refuses entries after a gap or inside the snapshot. raft-rs never writes them, and a log with a gap
    /// would lose confirmed entries.
    fn check(&self, batch: &Batch<'_>) -> Result<(), redb::Error> {
        let (truncated, last) = match batch.snapshot {
            Some(snapshot) => (snapshot.get_metadata().index, snapshot.get_metadata().index),
            None => (self.mirror.truncated.index, self.last()),
        };

        let Some(first) = batch.entries.first() else { return Ok(()) };
        let contiguous = batch.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index);
        if first.index <= truncated || first.index > last + 1 || !contiguous {
            return Err(redb::Error::Corrupted(format!(
                "raft-rs writes {} entries at {}, but the log goes from {} to {last}",
                batch.entries.len(),
                first.index,
                truncated + 1,
            )));
        }
        Ok(())
    }

    fn write(&self, batch: &Batch<'_>, rows: &[(u64, Vec<u8>)]) -> Result<(), redb::Error> {
        let transaction = self.folder.database.begin_write()?;
        {
            let mut meta = transaction.open_table(META)?;
            let mut log = transaction.open_table(LOG)?;
            if let Some(snapshot) = batch.snapshot {
                let metadata = snapshot.get_metadata();
                let position = Position { index: metadata.index, term: metadata.term };
                log.retain(|_, _| false)?;
                transaction.open_table(SNAPSHOT)?.insert(SNAPSHOT_ROW, snapshot.get_data())?;
                meta.insert(KEY_SNAPSHOT, message_bytes(KEY_SNAPSHOT, metadata)?.as_slice())?;
                meta.insert(KEY_TRUNCATED, position_bytes(position).as_slice())?;
            }

            if let Some((first, _)) = rows.first() {
                log.retain_in(*first.., |_, _| false)?;
            }
            for (index, bytes) in rows {
                log.insert(index, bytes.as_slice())?;
            }

            let hard_state = message_bytes(KEY_HARD_STATE, &self.mirror.hard_state)?;
            meta.insert(KEY_HARD_STATE, hard_state.as_slice())?;
        }
        transaction.commit()?;
        Ok(())
    }

    /// Applies the same changes to the cache that [`Self::write_to_disk`] applies to the database.
    fn reflect(&mut self, batch: &Batch<'_>, rows: &[(u64, Vec<u8>)]) {
        let mirror = &mut self.mirror;
        if let Some(snapshot) = batch.snapshot {
            let metadata = snapshot.get_metadata();
            mirror.truncated = Position { index: metadata.index, term: metadata.term };
            mirror.snapshot = metadata.clone();
            mirror.conf_state = metadata.get_conf_state().clone();
            mirror.slots.clear();
        }

        if let Some(first) = batch.entries.first() {
            mirror.slots.truncate((first.index - mirror.truncated.index - 1) as usize);
        }

        let slots = batch.entries.iter().zip(rows);
        let slot = |(entry, (_, bytes)): (&Entry, &(u64, Vec<u8>))| Slot {
            term: entry.term,
            bytes: bytes.len() as u64,
        };
        mirror.slots.extend(slots.map(slot));
        mirror.log_bytes = mirror.slots.iter().map(|slot| slot.bytes).sum();
    }

    /// Replaces the entries before `keep_from` by a snapshot of the records at `applied`.
    ///
    /// The commit index is written in the same transaction. If it were lower than the snapshot after a
    /// restart, raft-rs would refuse the stored state.
    pub(super) fn compact(
        &mut self,
        applied: Position,
        data: &[u8],
        keep_from: u64,
    ) -> Result<(), FolderError> {
        let truncated_index = keep_from.clamp(self.first(), applied.index + 1) - 1;
        let truncated = Position { index: truncated_index, term: self.term_at(truncated_index) };
        self.note_commit(applied.index);

        let mut metadata = SnapshotMetadata { index: applied.index, ..SnapshotMetadata::default() };
        metadata.term = applied.term;
        metadata.set_conf_state(self.mirror.conf_state.clone());

        let write = || -> Result<(), redb::Error> {
            let transaction = self.folder.database.begin_write()?;
            {
                let mut meta = transaction.open_table(META)?;
                let hard_state = message_bytes(KEY_HARD_STATE, &self.mirror.hard_state)?;
                meta.insert(KEY_HARD_STATE, hard_state.as_slice())?;
                meta.insert(KEY_SNAPSHOT, message_bytes(KEY_SNAPSHOT, &metadata)?.as_slice())?;
                meta.insert(KEY_TRUNCATED, position_bytes(truncated).as_slice())?;
                transaction.open_table(SNAPSHOT)?.insert(SNAPSHOT_ROW, data)?;
                transaction.open_table(LOG)?.retain_in(..=truncated.index, |_, _| false)?;
            }
            transaction.commit()?;
            Ok(())
        };
        write().map_err(|cause| self.folder.fault(cause))?;

        let mirror = &mut self.mirror;
        mirror.slots.drain(..(truncated.index - mirror.truncated.index) as usize);
        mirror.log_bytes = mirror.slots.iter().map(|slot| slot.bytes).sum();
        mirror.truncated = truncated;
        mirror.snapshot = metadata;
        Ok(())
    }

    /// Writes the commit index, so that the next start applies all committed entries at once.
    pub(super) fn flush(&mut self) -> Result<(), FolderError> {
        self.persist(&Batch { snapshot: None, entries: &[], hard_state: None, must_sync: true })
    }

    fn last(&self) -> u64 {
        self.mirror.truncated.index + self.mirror.slots.len() as u64
    }

    /// Returns an entry's term, or 0 if `index` is before `truncated` or after the last entry.
    fn term_at(&self, index: u64) -> u64 {
        let mirror = &self.mirror;
        match index.checked_sub(mirror.truncated.index) {
            Some(0) => mirror.truncated.term,
            Some(offset) => mirror.slots.get(offset as usize - 1).map_or(0, |slot| slot.term),
            None => 0,
        }
    }

    fn read_entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, redb::Error> {
        let transaction = self.folder.database.begin_read()?;
        let log = transaction.open_table(LOG)?;

        let mut entries = Vec::new();
        let mut bytes = 0_u64;
        for row in log.range(low..high)? {
            let (index, value) = row?;
            bytes = bytes.saturating_add(value.value().len() as u64);
            // raft-rs needs at least one entry, even if it is larger.
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(decode_entry(index.value(), value.value())?);
        }
        Ok(entries)
    }

    fn read_snapshot(&self) -> Result<Snapshot, redb::Error> {
        let transaction = self.folder.database.begin_read()?;
        let data = transaction.open_table(SNAPSHOT)?.get(SNAPSHOT_ROW)?;
        let data = data.ok_or_else(|| damaged(KEY_SNAPSHOT, &"its data is missing"))?;

        let mut snapshot = Snapshot::default();
        snapshot.set_data(data.value().to_vec().into());
        snapshot.set_metadata(self.mirror.snapshot.clone());
        Ok(snapshot)
    }
}

/// Wraps a disk failure in an error that makes raft-rs stop the node.
fn fatal(cause: redb::Error) -> raft::Error {
    raft::Error::Store(StorageError::Other(Box::new(cause)))
}

impl raft::Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mirror = &self.mirror;
        Ok(RaftState::new(mirror.hard_state.clone(), mirror.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        self.read_entries(low, high, max_size.into().unwrap_or(u64::MAX)).map_err(fatal)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.mirror.truncated.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last() {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        Ok(self.term_at(index))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let index = self.mirror.snapshot.index;
        if index == 0 || index < request_index {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        self.read_snapshot().map_err(fatal)
    }
}

fn message_bytes<M: protobuf::Message>(key: &str, message: &M) -> Result<Vec<u8>, redb::Error> {
    message.write_to_bytes().map_err(|cause| damaged(key, &cause))
}

pub(super) fn encode(entries: &[Entry]) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
    entries.iter().map(|entry| Ok((entry.index, message_bytes("log entry", entry)?))).collect()
}

fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, redb::Error> {
    let entry = Entry::parse_from_bytes(bytes).map_err(|cause| damaged("log entry", &cause))?;
    if entry.index != index {
        return Err(damaged("log entry", &format!("entry {} is stored at {index}", entry.index)));
    }
    Ok(entry)
}

pub(super) fn position_bytes(position: Position) -> Vec<u8> {
    [position.index.to_le_bytes(), position.term.to_le_bytes()].concat()
}

fn decode_position(key: &str, bytes: &[u8]) -> Result<Position, redb::Error> {
    let (words, rest) = bytes.as_chunks::<8>();
    match (words, rest) {
        ([index, term], []) => {
            Ok(Position { index: u64::from_le_bytes(*index), term: u64::from_le_bytes(*term) })
        }
        _ => Err(damaged(key, &format!("{} bytes instead of 16", bytes.len()))),
    }
}

/// The position of the snapshot, its data if there is one, and the entries after it.
pub(super) type Log = (Position, Option<Vec<u8>>, Vec<Entry>);

/// Reads everything needed to rebuild the records.
pub(super) fn read_log(database: &redb::Database) -> Result<Log, redb::Error> {
    let (Mirror { snapshot, .. }, data) = load(database)?;
    let mut entries = Vec::new();
    for row in database.begin_read()?.open_table(LOG)?.range(snapshot.index + 1..)? {
        let (index, value) = row?;
        entries.push(decode_entry(index.value(), value.value())?);
    }
    Ok((Position { index: snapshot.index, term: snapshot.term }, data, entries))
}

/// Loads the cache and the snapshot data. Checks this module's invariants, because raft-rs would
/// panic if they were broken.
fn load(database: &redb::Database) -> Result<(Mirror, Option<Vec<u8>>), redb::Error> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let read = |key| -> Result<Option<Vec<u8>>, redb::Error> {
        Ok(meta.get(key)?.map(|value| value.value().to_vec()))
    };

    let hard_state = parse::<HardState>(KEY_HARD_STATE, read(KEY_HARD_STATE)?)?;
    let snapshot = parse::<SnapshotMetadata>(KEY_SNAPSHOT, read(KEY_SNAPSHOT)?)?;
    let conf_state = match snapshot.get_conf_state() {
        later if !later.voters.is_empty() => later.clone(),
        _ => parse::<ConfState>(KEY_CONF_STATE, read(KEY_CONF_STATE)?)?,
    };
    let truncated = match read(KEY_TRUNCATED)? {
        Some(bytes) => decode_position(KEY_TRUNCATED, &bytes)?,
        None => Position::default(),
    };

    let mut slots = VecDeque::new();
    for row in transaction.open_table(LOG)?.iter()? {
        let (index, value) = row?;
        let entry = decode_entry(index.value(), value.value())?;
        let expected = truncated.index + 1 + slots.len() as u64;
        if entry.index != expected {
            let found = format!("found entry {}, expected entry {expected}", entry.index);
            return Err(damaged("log", &found));
        }
        slots.push_back(Slot { term: entry.term, bytes: value.value().len() as u64 });
    }

    let last = truncated.index + slots.len() as u64;
    let order = [truncated.index, snapshot.index, hard_state.commit, last];
    if !order.is_sorted() {
        return Err(redb::Error::Corrupted(format!(
            "expected truncated ≤ snapshot ≤ commit ≤ last entry, found {order:?}"
        )));
    }

    let data = match snapshot.index {
        0 => None,
        _ => {
            let data = transaction.open_table(SNAPSHOT)?.get(SNAPSHOT_ROW)?;
            let data = data.ok_or_else(|| damaged(KEY_SNAPSHOT, &"its data is missing"))?;
            Some(data.value().to_vec())
        }
    };

    let mut peers = BTreeMap::new();
    for row in transaction.open_table(PEERS)?.iter()? {
        let (peer, identity) = row?;
        peers.insert(peer.value(), identity.value());
    }

    let log_bytes = slots.iter().map(|slot| slot.bytes).sum();
    let mirror = Mirror { conf_state, hard_state, truncated, snapshot, slots, log_bytes, peers };
    Ok((mirror, data))
}

/// Decodes a stored message, or returns its default if it was never written.
fn parse<M: protobuf::Message>(key: &str, bytes: Option<Vec<u8>>) -> Result<M, redb::Error> {
    M::parse_from_bytes(&bytes.unwrap_or_default()).map_err(|cause| damaged(key, &cause))
}

#[cfg(test)]
#[path = "storage_tests.rs"]
mod tests;
