//! Detects a Raft folder's format version, and upgrades folders from earlier releases.
//!
//! Invariants:
//! - A rejected folder is never changed. Its database is inspected as an in-memory copy, because
//!   redb writes to every file that it opens or repairs.
//! - The upgraded database is written under a temporary name, read back and verified, and only then
//!   renamed. After a crash at any point, the folder holds either the old database or the complete
//!   new one.
//! - Entries keep their indexes and terms, and the node keeps its vote and its identity. Nodes that
//!   are upgraded separately therefore still form one Raft group.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use coordinator_core::upgrade::{LegacyRecords, check_records_readable};
use coordinator_core::{Records, Transaction};
use raft::eraftpb::Entry;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend};

use super::entry::payload;
use super::folder::{
    DATABASE_FILE, FORMAT_VERSION, KEY_FORMAT, LOG, META, PEERS, RaftFolderError, SNAPSHOT,
    SNAPSHOT_ROW, TEMP_DATABASE_FILE, check_identity, corruption_error, database_builder,
    database_error, decode_u64, io_error, open_database, sync_folder,
};
use super::options::RaftOptions;
use super::snapshot;
use super::storage::{KEY_TRUNCATED, LogPosition, encode_entries, encode_position, read_log};

/// The format of release ffd6ef9. Format 2 was never released.
const FORMAT_1: u64 = 1;
/// The format of release 2e51e9c. Upgrading from it changes only the version number. The new number
/// makes that release reject the folder, which may now refer to archived records.
const FORMAT_3: u64 = 3;

/// Checks that this release supports a Raft folder's format, without modifying the folder.
///
/// # Errors
/// Returns only [`RaftFolderError::UnsupportedFormat`]. Other problems are reported when the
/// coordinator starts.
pub fn check_format(path: &Path) -> Result<(), RaftFolderError> {
    match open_in_memory(path) {
        Err(error @ RaftFolderError::UnsupportedFormat { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Upgrades the database in a locked folder if needed, and checks that all its records can be read.
pub(super) fn upgrade_if_needed(path: &Path, options: &RaftOptions) -> Result<(), RaftFolderError> {
    let (in_memory_copy, format) = open_in_memory(path)?;
    check_identity(&in_memory_copy, path, options)?;
    if format == FORMAT_VERSION {
        return replay_log(&in_memory_copy, path).map(drop);
    }

    let temp_path = path.join(TEMP_DATABASE_FILE);
    // The original database is kept here until a user deletes it.
    let backup_path = path.join(format!("{DATABASE_FILE}.format{format}"));
    if let Err(cause) = upgrade_database(&in_memory_copy, format, path, &temp_path, &backup_path) {
        // The partial file may be filling the disk. If this fails, the next start removes it.
        let _ = remove_if_exists(&temp_path);
        return Err(RaftFolderError::Upgrade { found: format, cause: Box::new(cause) });
    }

    sync_folder(path)?;
    tracing::warn!(former = %backup_path.display(), "upgraded the Raft folder from format {format} to {FORMAT_VERSION}");
    Ok(())
}

/// Returns an in-memory copy of the database, and its format.
fn open_in_memory(path: &Path) -> Result<(Database, u64), RaftFolderError> {
    let file = path.join(DATABASE_FILE);
    let memory = read_file(&file).map_err(io_error("read", &file))?;
    let open = || -> Result<_, redb::Error> {
        let in_memory_copy = database_builder().create_with_backend(memory)?;
        let value = in_memory_copy.begin_read()?.open_table(META)?.get_owned(KEY_FORMAT)?;
        let format = decode_u64(KEY_FORMAT, value.as_ref().map(|found| found.value()))?;
        Ok((in_memory_copy, format))
    };

    match open().map_err(|cause| database_error(path, cause))? {
        supported @ (_, FORMAT_1 | FORMAT_3 | FORMAT_VERSION) => Ok(supported),
        (_, found) => Err(RaftFolderError::UnsupportedFormat { path: path.to_owned(), found }),
    }
}

fn read_file(path: &Path) -> std::io::Result<InMemoryBackend> {
    let mut file = File::open(path)?;
    let memory = InMemoryBackend::new();
    memory.set_len(file.metadata()?.len())?;

    let mut buffer = vec![0; 1 << 20];
    let mut offset = 0;
    loop {
        let length = file.read(&mut buffer)?;
        if length == 0 {
            return Ok(memory);
        }
        memory.write(offset, &buffer[..length])?;
        offset += length as u64;
    }
}

fn unreadable_error(path: &Path, cause: impl ToString) -> RaftFolderError {
    RaftFolderError::Unreadable { path: path.to_owned(), cause: cause.to_string() }
}

/// Replays the whole log of a format 3 or 4 database, and checks that the resulting records can be
/// read.
fn replay_log(database: &Database, path: &Path) -> Result<Records, RaftFolderError> {
    let (_, snapshot_data, entries) =
        read_log(database).map_err(|cause| database_error(path, cause))?;
    let records = snapshot_data.map(|snapshot_data| snapshot::unpack(&snapshot_data)).transpose();
    let mut records = records.map_err(|cause| unreadable_error(path, cause))?.unwrap_or_default();
    apply_entries(&mut records, &entries, path)?;
    check_records_readable(&records).map_err(|cause| unreadable_error(path, cause))?;
    Ok(records)
}

fn apply_entries(
    records: &mut Records,
    entries: &[Entry],
    path: &Path,
) -> Result<(), RaftFolderError> {
    // The first entry of each leader is empty.
    for entry in entries.iter().filter(|entry| !payload(entry).is_empty()) {
        let wrap_error =
            |cause| unreadable_error(path, format!("log entry {}: {cause}", entry.index));
        records.apply(entry.index, &Transaction::decode(payload(entry)).map_err(wrap_error)?);
    }
    Ok(())
}

fn upgrade_database(
    in_memory_copy: &Database,
    format: u64,
    path: &Path,
    temp_path: &Path,
    backup_path: &Path,
) -> Result<(), RaftFolderError> {
    let wrap_error = |cause| database_error(path, cause);
    let (position, snapshot_data, mut entries) = read_log(in_memory_copy).map_err(wrap_error)?;
    let (snapshot_data, expected_records) = match format {
        FORMAT_1 => convert_format_1(snapshot_data, &mut entries, path)?,
        _ => (snapshot_data, replay_log(in_memory_copy, path)?),
    };

    remove_if_exists(temp_path)?;
    write_database(in_memory_copy, temp_path, position, snapshot_data, &entries)
        .map_err(wrap_error)?;

    let new_database = open_database(temp_path).map_err(wrap_error)?;
    if replay_log(&new_database, path)? != expected_records {
        return Err(wrap_error(corruption_error(
            "log",
            &"migrating it produces different records",
        )));
    }
    new_database.close().map_err(|cause| wrap_error(cause.into()))?;

    let file = path.join(DATABASE_FILE);
    remove_if_exists(backup_path)?;
    // A hard link takes no space, but not every file system supports them.
    let copy_file =
        |_| fs::copy(&file, backup_path).and_then(|_| File::open(backup_path)?.sync_all());
    fs::hard_link(&file, backup_path)
        .or_else(copy_file)
        .map_err(io_error("create", backup_path))?;
    sync_folder(path)?;
    fs::rename(temp_path, &file).map_err(io_error("rename", temp_path))
}

/// Converts format 1 entries in place. Returns the converted snapshot, and the records that
/// replaying both must produce.
fn convert_format_1(
    snapshot_data: Option<Vec<u8>>,
    entries: &mut [Entry],
    path: &Path,
) -> Result<(Option<Vec<u8>>, Records), RaftFolderError> {
    let convert_records = |legacy_records: &LegacyRecords| {
        legacy_records.translate().map_err(|e| unreadable_error(path, e))
    };
    let mut legacy_records = LegacyRecords::default();
    let mut new_snapshot = None;
    if let Some(snapshot_data) = snapshot_data {
        let encoded_records =
            snapshot::decompress(&snapshot_data).map_err(|cause| unreadable_error(path, cause))?;
        legacy_records = LegacyRecords::restore(&encoded_records)
            .map_err(|cause| unreadable_error(path, cause))?;
        new_snapshot = Some(
            snapshot::pack(&convert_records(&legacy_records)?)
                .map_err(|cause| unreadable_error(path, cause))?,
        );
    }

    // A coordinator that was upgraded late may already have stored entries from an upgraded leader.
    let is_legacy =
        |entry: &&Entry| entry.data.is_empty() || LegacyRecords::is_legacy_entry(&entry.data);
    let (legacy_entries, current_entries) =
        entries.split_at_mut(entries.iter().take_while(is_legacy).count());
    for entry in legacy_entries.iter_mut().filter(|entry| !entry.data.is_empty()) {
        let wrap_error =
            |cause| unreadable_error(path, format!("log entry {}: {cause}", entry.index));
        entry.data =
            legacy_records.apply(entry.index, &entry.data).map_err(wrap_error)?.encode().into();
    }

    let mut expected_records = convert_records(&legacy_records)?;
    apply_entries(&mut expected_records, current_entries, path)?;
    Ok((new_snapshot, expected_records))
}

/// Writes a database with this snapshot and these entries, copying everything else from `source`.
fn write_database(
    source: &Database,
    file: &Path,
    snapshot: LogPosition,
    snapshot_data: Option<Vec<u8>>,
    entries: &[Entry],
) -> Result<(), redb::Error> {
    let source = source.begin_read()?;
    let database = open_database(file)?;
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        for row in source.open_table(META)?.iter()? {
            let (key, value) = row?;
            meta.insert(key.value(), value.value())?;
        }
        meta.insert(KEY_FORMAT, FORMAT_VERSION.to_le_bytes().as_slice())?;
        // Drop the entries that the snapshot covers, since they cannot be converted without the
        // earlier state of the records. A follower that needs those entries gets the snapshot
        // instead.
        meta.insert(KEY_TRUNCATED, encode_position(snapshot).as_slice())?;

        let mut peers = transaction.open_table(PEERS)?;
        for row in source.open_table(PEERS)?.iter()? {
            let (peer, identity) = row?;
            peers.insert(peer.value(), identity.value())?;
        }

        let mut snapshots = transaction.open_table(SNAPSHOT)?;
        if let Some(snapshot_data) = snapshot_data {
            snapshots.insert(SNAPSHOT_ROW, snapshot_data.as_slice())?;
        }

        let mut log = transaction.open_table(LOG)?;
        for (index, bytes) in encode_entries(entries)? {
            log.insert(index, bytes.as_slice())?;
        }
    }
    transaction.commit()?;
    Ok(database.close()?)
}

fn remove_if_exists(file: &Path) -> Result<(), RaftFolderError> {
    match fs::remove_file(file) {
        Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
            Err(io_error("remove", file)(cause))
        }
        _ => Ok(()),
    }
}
