//! Stores Raft's log, hard state (term, vote and commit index) and snapshot in redb.
//!
//! Invariants:
//! - last truncated index ≤ snapshot index ≤ commit index ≤ last index, and the log has no gaps;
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
    KEY_CONF_STATE, KEY_SNAPSHOT, LOG, META, PEERS, RaftFolder, RaftFolderError, SNAPSHOT,
    SNAPSHOT_ROW, corruption_error,
};
use super::options::RaftOptions;
use super::snapshot;

const KEY_HARD_STATE: &str = "hard_state";
pub(super) const KEY_TRUNCATED: &str = "truncated";

/// Identifies a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPosition {
    /// The entry's index, or 0 for the position before the first entry.
    pub(super) index: u64,
    /// The term in which the entry was proposed.
    pub(super) term: u64,
}

/// The disk writes for one raft-rs `Ready`.
pub(super) struct WriteBatch<'a> {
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
struct EntryInfo {
    term: u64,
    bytes: u64,
}

/// The part of the stored data that is also in memory.
struct LogCache {
    /// The members as of the last applied entry. The disk holds the members as of the snapshot.
    conf_state: ConfState,
    /// The commit index on disk can be older.
    hard_state: HardState,
    /// The entry before the first one in the log.
    truncated: LogPosition,
    /// The snapshot's metadata, with index 0 if there is no snapshot yet.
    snapshot: SnapshotMetadata,
    entry_infos: VecDeque<EntryInfo>,
    log_bytes: u64,
    peers: BTreeMap<u64, u64>,
}

/// The stored log of one node.
pub(super) struct LogStore {
    folder: RaftFolder,
    cache: LogCache,
}

impl LogStore {
    /// Opens the folder, and returns it with the records of the last snapshot.
    pub(super) fn open(options: &RaftOptions) -> Result<(Self, Records), RaftFolderError> {
        let folder = RaftFolder::open(options)?;
        let (cache, snapshot_data) =
            load_cache(&folder.database).map_err(|cause| folder.wrap_error(cause))?;
        let records =
            snapshot_data.map(|snapshot_data| snapshot::unpack(&snapshot_data)).transpose();
        let records =
            records.map_err(|cause| folder.wrap_error(corruption_error(KEY_SNAPSHOT, &cause)))?;
        let records = records.unwrap_or_default();
        Ok((Self { folder, cache }, records))
    }

    /// Returns the random number that identifies this data folder. Peers use it to detect a
    /// replaced folder.
    pub(super) fn identity(&self) -> u64 {
        self.folder.identity
    }

    /// Returns the folder identity of each known peer.
    pub(super) fn peers(&self) -> &BTreeMap<u64, u64> {
        &self.cache.peers
    }

    /// Returns the position of the last entry that the snapshot covers.
    pub(super) fn snapshot_position(&self) -> LogPosition {
        LogPosition { index: self.cache.snapshot.index, term: self.cache.snapshot.term }
    }

    /// Returns the index of the oldest entry, or of the next one if the log is empty.
    pub(super) fn first_entry_index(&self) -> u64 {
        self.cache.truncated.index + 1
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.cache.log_bytes
    }

    /// Returns the members as of the last applied entry.
    pub(super) fn conf_state(&self) -> &ConfState {
        &self.cache.conf_state
    }

    /// Sets the members in memory only. They reach the disk with the next snapshot. A restart
    /// before then recovers them from the log.
    pub(super) fn set_conf_state(&mut self, conf_state: ConfState) {
        self.cache.conf_state = conf_state;
    }

    /// Stores the folder identity of a peer.
    pub(super) fn store_peer_identity(
        &mut self,
        peer: u64,
        identity: u64,
    ) -> Result<(), RaftFolderError> {
        let write = || -> Result<(), redb::Error> {
            let transaction = self.folder.database.begin_write()?;
            transaction.open_table(PEERS)?.insert(peer, identity)?;
            transaction.commit()?;
            Ok(())
        };
        write().map_err(|cause| self.folder.wrap_error(cause))?;
        self.cache.peers.insert(peer, identity);
        Ok(())
    }

    /// Advances the commit index in memory only.
    pub(super) fn advance_commit_index(&mut self, commit: u64) {
        let hard_state = &mut self.cache.hard_state;
        hard_state.commit = hard_state.commit.max(commit);
    }

    /// Writes one `Ready` to disk, in one transaction.
    pub(super) fn persist(&mut self, batch: &WriteBatch<'_>) -> Result<(), RaftFolderError> {
        if let Some(hard_state) = batch.hard_state {
            self.cache.hard_state = hard_state.clone();
        }
        if let Some(snapshot) = batch.snapshot {
            self.advance_commit_index(snapshot.get_metadata().index);
        }
        if batch.snapshot.is_none() && batch.entries.is_empty() && !batch.must_sync {
            return Ok(());
        }

        let rows = self.check_contiguous(batch).and_then(|()| encode_entries(batch.entries));
        let result = rows.and_then(|rows| self.write_to_disk(batch, &rows).map(|()| rows));
        let rows = result.map_err(|cause| self.folder.wrap_error(cause))?;
        self.update_cache(batch, &rows);
        Ok(())
    }

    /// Rejects entries after a gap or inside the snapshot. raft-rs never writes them, and a log
    /// with a gap would lose confirmed entries.
    fn check_contiguous(&self, batch: &WriteBatch<'_>) -> Result<(), redb::Error> {
        let (truncated, last_index) = match batch.snapshot {
            Some(snapshot) => (snapshot.get_metadata().index, snapshot.get_metadata().index),
            None => (self.cache.truncated.index, self.last_entry_index()),
        };

        let Some(first_entry) = batch.entries.first() else { return Ok(()) };
        let contiguous = batch.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index);
        if first_entry.index <= truncated || first_entry.index > last_index + 1 || !contiguous {
            return Err(redb::Error::Corrupted(format!(
                "raft-rs writes {} entries at {}, but the log goes from {} to {last_index}",
                batch.entries.len(),
                first_entry.index,
                truncated + 1,
            )));
        }
        Ok(())
    }

    fn write_to_disk(
        &self,
        batch: &WriteBatch<'_>,
        rows: &[(u64, Vec<u8>)],
    ) -> Result<(), redb::Error> {
        let transaction = self.folder.database.begin_write()?;
        {
            let mut meta = transaction.open_table(META)?;
            let mut log = transaction.open_table(LOG)?;
            if let Some(snapshot) = batch.snapshot {
                let metadata = snapshot.get_metadata();
                let position = LogPosition { index: metadata.index, term: metadata.term };
                log.retain(|_, _| false)?;
                transaction.open_table(SNAPSHOT)?.insert(SNAPSHOT_ROW, snapshot.get_data())?;
                meta.insert(KEY_SNAPSHOT, encode_message(KEY_SNAPSHOT, metadata)?.as_slice())?;
                meta.insert(KEY_TRUNCATED, encode_position(position).as_slice())?;
            }

            if let Some((first_index, _)) = rows.first() {
                log.retain_in(*first_index.., |_, _| false)?;
            }
            for (index, bytes) in rows {
                log.insert(index, bytes.as_slice())?;
            }

            let hard_state = encode_message(KEY_HARD_STATE, &self.cache.hard_state)?;
            meta.insert(KEY_HARD_STATE, hard_state.as_slice())?;
        }
        transaction.commit()?;
        Ok(())
    }

    /// Applies the same changes to the cache that [`Self::write_to_disk`] applies to the database.
    fn update_cache(&mut self, batch: &WriteBatch<'_>, rows: &[(u64, Vec<u8>)]) {
        let cache = &mut self.cache;
        if let Some(snapshot) = batch.snapshot {
            let metadata = snapshot.get_metadata();
            cache.truncated = LogPosition { index: metadata.index, term: metadata.term };
            cache.snapshot = metadata.clone();
            cache.conf_state = metadata.get_conf_state().clone();
            cache.entry_infos.clear();
        }

        if let Some(first_entry) = batch.entries.first() {
            cache.entry_infos.truncate((first_entry.index - cache.truncated.index - 1) as usize);
        }

        let new_entries = batch.entries.iter().zip(rows);
        let to_info = |(entry, (_, bytes)): (&Entry, &(u64, Vec<u8>))| EntryInfo {
            term: entry.term,
            bytes: bytes.len() as u64,
        };
        cache.entry_infos.extend(new_entries.map(to_info));
        cache.log_bytes = cache.entry_infos.iter().map(|info| info.bytes).sum();
    }

    /// Replaces the entries before `keep_from` by a snapshot of the records at `applied`.
    ///
    /// The commit index is written in the same transaction. If it were lower than the snapshot
    /// after a restart, raft-rs would reject the stored state.
    pub(super) fn compact(
        &mut self,
        applied: LogPosition,
        snapshot_data: &[u8],
        keep_from: u64,
    ) -> Result<(), RaftFolderError> {
        let truncated_index = keep_from.clamp(self.first_entry_index(), applied.index + 1) - 1;
        let truncated = LogPosition { index: truncated_index, term: self.term_at(truncated_index) };
        self.advance_commit_index(applied.index);

        let mut metadata = SnapshotMetadata { index: applied.index, ..SnapshotMetadata::default() };
        metadata.term = applied.term;
        metadata.set_conf_state(self.cache.conf_state.clone());

        let write = || -> Result<(), redb::Error> {
            let transaction = self.folder.database.begin_write()?;
            {
                let mut meta = transaction.open_table(META)?;
                let hard_state = encode_message(KEY_HARD_STATE, &self.cache.hard_state)?;
                meta.insert(KEY_HARD_STATE, hard_state.as_slice())?;
                meta.insert(KEY_SNAPSHOT, encode_message(KEY_SNAPSHOT, &metadata)?.as_slice())?;
                meta.insert(KEY_TRUNCATED, encode_position(truncated).as_slice())?;
                transaction.open_table(SNAPSHOT)?.insert(SNAPSHOT_ROW, snapshot_data)?;
                transaction.open_table(LOG)?.retain_in(..=truncated.index, |_, _| false)?;
            }
            transaction.commit()?;
            Ok(())
        };
        write().map_err(|cause| self.folder.wrap_error(cause))?;

        let cache = &mut self.cache;
        cache.entry_infos.drain(..(truncated.index - cache.truncated.index) as usize);
        cache.log_bytes = cache.entry_infos.iter().map(|info| info.bytes).sum();
        cache.truncated = truncated;
        cache.snapshot = metadata;
        Ok(())
    }

    /// Writes the commit index, so that the next start applies all committed entries at once.
    pub(super) fn flush(&mut self) -> Result<(), RaftFolderError> {
        self.persist(&WriteBatch {
            snapshot: None,
            entries: &[],
            hard_state: None,
            must_sync: true,
        })
    }

    fn last_entry_index(&self) -> u64 {
        self.cache.truncated.index + self.cache.entry_infos.len() as u64
    }

    /// Returns an entry's term, or 0 if `index` is before `truncated` or after the last entry.
    fn term_at(&self, index: u64) -> u64 {
        let cache = &self.cache;
        match index.checked_sub(cache.truncated.index) {
            Some(0) => cache.truncated.term,
            Some(offset) => cache.entry_infos.get(offset as usize - 1).map_or(0, |info| info.term),
            None => 0,
        }
    }

    fn read_entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, redb::Error> {
        let transaction = self.folder.database.begin_read()?;
        let log = transaction.open_table(LOG)?;

        let mut entries = Vec::new();
        let mut bytes = 0_u64;
        for row in log.range(low..high)? {
            let (index, value) = row?;
            bytes = bytes.saturating_add(value.value().len() as u64);
            // raft-rs needs at least one entry, even if it is larger.
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(decode_entry(index.value(), value.value())?);
        }
        Ok(entries)
    }

    fn read_snapshot(&self) -> Result<Snapshot, redb::Error> {
        let transaction = self.folder.database.begin_read()?;
        let snapshot_data = transaction.open_table(SNAPSHOT)?.get_owned(SNAPSHOT_ROW)?;
        let snapshot_data =
            snapshot_data.ok_or_else(|| corruption_error(KEY_SNAPSHOT, &"its data is missing"))?;

        let mut snapshot = Snapshot::default();
        snapshot.set_data(snapshot_data.value().to_vec().into());
        snapshot.set_metadata(self.cache.snapshot.clone());
        Ok(snapshot)
    }
}

/// Wraps a disk failure in an error that makes raft-rs stop the node.
fn fatal_storage_error(cause: redb::Error) -> raft::Error {
    raft::Error::Store(StorageError::Other(Box::new(cause)))
}

impl raft::Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let cache = &self.cache;
        Ok(RaftState::new(cache.hard_state.clone(), cache.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first_entry_index() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last_entry_index() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        self.read_entries(low, high, max_size.into().unwrap_or(u64::MAX))
            .map_err(fatal_storage_error)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.cache.truncated.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last_entry_index() {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        Ok(self.term_at(index))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first_entry_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_entry_index())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let index = self.cache.snapshot.index;
        if index == 0 || index < request_index {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        self.read_snapshot().map_err(fatal_storage_error)
    }
}

fn encode_message<M: protobuf::Message>(key: &str, message: &M) -> Result<Vec<u8>, redb::Error> {
    message.write_to_bytes().map_err(|cause| corruption_error(key, &cause))
}

pub(super) fn encode_entries(entries: &[Entry]) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
    entries.iter().map(|entry| Ok((entry.index, encode_message("log entry", entry)?))).collect()
}

fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, redb::Error> {
    let entry =
        Entry::parse_from_bytes(bytes).map_err(|cause| corruption_error("log entry", &cause))?;
    if entry.index != index {
        return Err(corruption_error(
            "log entry",
            &format!("entry {} is stored at {index}", entry.index),
        ));
    }
    Ok(entry)
}

pub(super) fn encode_position(position: LogPosition) -> Vec<u8> {
    [position.index.to_le_bytes(), position.term.to_le_bytes()].concat()
}

fn decode_position(key: &str, bytes: &[u8]) -> Result<LogPosition, redb::Error> {
    let (words, rest) = bytes.as_chunks::<8>();
    match (words, rest) {
        ([index, term], []) => {
            Ok(LogPosition { index: u64::from_le_bytes(*index), term: u64::from_le_bytes(*term) })
        }
        _ => Err(corruption_error(key, &format!("{} bytes instead of 16", bytes.len()))),
    }
}

/// The position of the snapshot, its data if there is one, and the entries after it.
pub(super) type LogContents = (LogPosition, Option<Vec<u8>>, Vec<Entry>);

/// Reads everything needed to rebuild the records.
pub(super) fn read_log(database: &redb::Database) -> Result<LogContents, redb::Error> {
    let (LogCache { snapshot, .. }, snapshot_data) = load_cache(database)?;
    let mut entries = Vec::new();
    for row in database.begin_read()?.open_table(LOG)?.range(snapshot.index + 1..)? {
        let (index, value) = row?;
        entries.push(decode_entry(index.value(), value.value())?);
    }
    Ok((LogPosition { index: snapshot.index, term: snapshot.term }, snapshot_data, entries))
}

/// Loads the cache and the snapshot data. Checks this module's invariants, because raft-rs would
/// panic if they were broken.
fn load_cache(database: &redb::Database) -> Result<(LogCache, Option<Vec<u8>>), redb::Error> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let read = |key| -> Result<Option<Vec<u8>>, redb::Error> {
        Ok(meta.get(key)?.map(|value| value.value().to_vec()))
    };

    let hard_state = parse_message::<HardState>(KEY_HARD_STATE, read(KEY_HARD_STATE)?)?;
    let snapshot = parse_message::<SnapshotMetadata>(KEY_SNAPSHOT, read(KEY_SNAPSHOT)?)?;
    let conf_state = match snapshot.get_conf_state() {
        snapshot_members if !snapshot_members.voters.is_empty() => snapshot_members.clone(),
        _ => parse_message::<ConfState>(KEY_CONF_STATE, read(KEY_CONF_STATE)?)?,
    };
    let truncated = match read(KEY_TRUNCATED)? {
        Some(bytes) => decode_position(KEY_TRUNCATED, &bytes)?,
        None => LogPosition::default(),
    };

    let mut entry_infos = VecDeque::new();
    for row in transaction.open_table(LOG)?.iter()? {
        let (index, value) = row?;
        let entry = decode_entry(index.value(), value.value())?;
        let expected = truncated.index + 1 + entry_infos.len() as u64;
        if entry.index != expected {
            let problem = format!("found entry {}, expected entry {expected}", entry.index);
            return Err(corruption_error("log", &problem));
        }
        entry_infos.push_back(EntryInfo { term: entry.term, bytes: value.value().len() as u64 });
    }

    let last_index = truncated.index + entry_infos.len() as u64;
    let order = [truncated.index, snapshot.index, hard_state.commit, last_index];
    if !order.is_sorted() {
        return Err(redb::Error::Corrupted(format!(
            "expected truncated ≤ snapshot ≤ commit ≤ last entry, found {order:?}"
        )));
    }

    let snapshot_data = match snapshot.index {
        0 => None,
        _ => {
            let snapshot_data = transaction.open_table(SNAPSHOT)?.get_owned(SNAPSHOT_ROW)?;
            let snapshot_data = snapshot_data
                .ok_or_else(|| corruption_error(KEY_SNAPSHOT, &"its data is missing"))?;
            Some(snapshot_data.value().to_vec())
        }
    };

    let mut peers = BTreeMap::new();
    for row in transaction.open_table(PEERS)?.iter()? {
        let (peer, identity) = row?;
        peers.insert(peer.value(), identity.value());
    }

    let log_bytes = entry_infos.iter().map(|info| info.bytes).sum();
    let cache =
        LogCache { conf_state, hard_state, truncated, snapshot, entry_infos, log_bytes, peers };
    Ok((cache, snapshot_data))
}

/// Decodes a stored message, or returns its default if it was never written.
fn parse_message<M: protobuf::Message>(
    key: &str,
    bytes: Option<Vec<u8>>,
) -> Result<M, redb::Error> {
    M::parse_from_bytes(&bytes.unwrap_or_default()).map_err(|cause| corruption_error(key, &cause))
}

#[cfg(test)]
#[path = "storage_tests.rs"]
mod tests;
