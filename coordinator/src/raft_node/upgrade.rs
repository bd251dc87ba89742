//! Detects a Raft folder's format version, and upgrades folders from earlier releases.
//!
//! Invariants:
//! - A database is first read into memory, because redb writes to every file that it opens or repairs. A folder that is
//!   refused is therefore not changed.
//! - The upgraded database is written under a temporary name, read back and verified, and only then
//!   renamed. After a crash at any point, the folder holds either the old database or the complete
//!   new one.
//! - Entries keep their indexes and terms, and the node keeps its vote and its identity. So the upgraded folders of a
//!   group are still a group.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use coordinator_core::upgrade::{FormerRecords, check};
use coordinator_core::{Records, Transaction};
use raft::eraftpb::Entry;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend};

use super::entry::payload;
use super::folder::{
    DATABASE_FILE, FORMAT, FolderError, KEY_FORMAT, LOG, META, PEERS, SNAPSHOT, SNAPSHOT_ROW,
    UNFINISHED_FILE, builder, check_identity, damaged, database_fault, io, number, open_database,
    sync_folder,
};
use super::options::RaftOptions;
use super::snapshot;
use super::storage::{KEY_TRUNCATED, Position, encode, position_bytes, read_log};

/// The format of release ffd6ef9. Format 2 was never released.
const FIRST_FORMAT: u64 = 1;
/// The format of release 2e51e9c. The upgrade changes only the version number, so that 2e51e9c
/// refuses a folder with archived records.
const FORMER_FORMAT: u64 = 3;

/// Checks that this release supports a Raft folder's format, without modifying the folder.
///
/// # Errors
/// Returns only [`FolderError::UnsupportedFormat`]. Other problems are reported when the
/// coordinator starts.
pub fn check_format(path: &Path) -> Result<(), FolderError> {
    match read_copy(path) {
        Err(error @ FolderError::Format { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Upgrades the database in a locked folder if needed, and checks that all its records can be read.
pub(super) fn prepare(path: &Path, options: &RaftOptions) -> Result<(), FolderError> {
    let (copy, format) = read_copy(path)?;
    check_identity(&copy, path, options)?;
    if format == FORMAT {
        return replay(&copy, path).map(drop);
    }

    let unfinished = path.join(UNFINISHED_FILE);
    // The original database is kept here until a user deletes it.
    let former = path.join(format!("{DATABASE_FILE}.format{format}"));
    if let Err(cause) = upgrade(&copy, format, path, &unfinished, &former) {
        // The partial file may be filling the disk. If this fails, the next start removes it.
        let _ = remove(&unfinished);
        return Err(FolderError::Upgrade { found: format, cause: Box::new(cause) });
    }

    sync_folder(path)?;
    tracing::warn!(former = %former.display(), "upgraded the Raft folder from format {format} to {FORMAT}");
    Ok(())
}

/// Returns an in-memory copy of the database, and its format.
fn read_copy(path: &Path) -> Result<(Database, u64), FolderError> {
    let file = path.join(DATABASE_FILE);
    let memory = read_file(&file).map_err(io("read", &file))?;
    let open = || -> Result<_, redb::Error> {
        let copy = builder().create_with_backend(memory)?;
        let found = copy.begin_read()?.open_table(META)?.get(KEY_FORMAT)?;
        let format = number(KEY_FORMAT, found.as_ref().map(|found| found.value()))?;
        Ok((copy, format))
    };

    match open().map_err(|cause| database_fault(path, cause))? {
        known @ (_, FIRST_FORMAT | FORMER_FORMAT | FORMAT) => Ok(known),
        (_, found) => Err(FolderError::Format { path: path.to_owned(), found }),
    }
}

fn read_file(path: &Path) -> std::io::Result<InMemoryBackend> {
    let (mut file, memory) = (File::open(path)?, InMemoryBackend::new());
    memory.set_len(file.metadata()?.len())?;

    let (mut buffer, mut offset) = (vec![0; 1 << 20], 0);
    loop {
        let length = file.read(&mut buffer)?;
        if length == 0 {
            return Ok(memory);
        }
        memory.write(offset, &buffer[..length])?;
        offset += length as u64;
    }
}

fn unreadable(path: &Path, cause: impl ToString) -> FolderError {
    FolderError::Unreadable { path: path.to_owned(), cause: cause.to_string() }
}

/// Replays the whole log of a format 3 or 4 database, and checks that the resulting records can be
/// read.
fn replay(database: &Database, path: &Path) -> Result<Records, FolderError> {
    let (_, data, entries) = read_log(database).map_err(|cause| database_fault(path, cause))?;
    let records = data.map(|data| snapshot::unpack(&data)).transpose();
    let mut records = records.map_err(|cause| unreadable(path, cause))?.unwrap_or_default();
    apply(&mut records, &entries, path)?;
    check(&records).map_err(|cause| unreadable(path, cause))?;
    Ok(records)
}

fn apply(records: &mut Records, entries: &[Entry], path: &Path) -> Result<(), FolderError> {
    // The first entry of each leader is empty.
    for entry in entries.iter().filter(|entry| !payload(entry).is_empty()) {
        let fault = |cause| unreadable(path, format!("log entry {}: {cause}", entry.index));
        records.apply(entry.index, &Transaction::decode(payload(entry)).map_err(fault)?);
    }
    Ok(())
}

fn upgrade(
    copy: &Database,
    format: u64,
    path: &Path,
    unfinished: &Path,
    former: &Path,
) -> Result<(), FolderError> {
    let fault = |cause| database_fault(path, cause);
    let (position, data, mut entries) = read_log(copy).map_err(fault)?;
    let (data, expected) = match format {
        FIRST_FORMAT => translate(data, &mut entries, path)?,
        _ => (data, replay(copy, path)?),
    };

    remove(unfinished)?;
    write(copy, unfinished, position, data, &entries).map_err(fault)?;

    let written = open_database(unfinished).map_err(fault)?;
    if replay(&written, path)? != expected {
        return Err(fault(damaged("log", &"its translation gives other records")));
    }
    written.close().map_err(|cause| fault(cause.into()))?;

    let file = path.join(DATABASE_FILE);
    remove(former)?;
    // A hard link takes no space, but not every file system supports them.
    let copy = |_| fs::copy(&file, former).and_then(|_| File::open(former)?.sync_all());
    fs::hard_link(&file, former).or_else(copy).map_err(io("create", former))?;
    sync_folder(path)?;
    fs::rename(unfinished, &file).map_err(io("rename", unfinished))
}

/// Converts format 1 entries in place. Returns the converted snapshot, and the records that
/// replaying both must produce.
fn translate(
    data: Option<Vec<u8>>,
    entries: &mut [Entry],
    path: &Path,
) -> Result<(Option<Vec<u8>>, Records), FolderError> {
    let records = |former: &FormerRecords| former.translate().map_err(|e| unreadable(path, e));
    let (mut former, mut packed) = (FormerRecords::default(), None);
    if let Some(data) = data {
        let plain = snapshot::decompress(&data).map_err(|cause| unreadable(path, cause))?;
        former = FormerRecords::restore(&plain).map_err(|cause| unreadable(path, cause))?;
        packed = Some(snapshot::pack(&records(&former)?).map_err(|cause| unreadable(path, cause))?);
    }

    // A coordinator that was upgraded late may already have stored entries from an upgraded leader.
    let is_former = |entry: &&Entry| entry.data.is_empty() || FormerRecords::wrote(&entry.data);
    let (old, new) = entries.split_at_mut(entries.iter().take_while(is_former).count());
    for entry in old.iter_mut().filter(|entry| !entry.data.is_empty()) {
        let fault = |cause| unreadable(path, format!("log entry {}: {cause}", entry.index));
        entry.data = former.apply(entry.index, &entry.data).map_err(fault)?.encode().into();
    }

    let mut expected = records(&former)?;
    apply(&mut expected, new, path)?;
    Ok((packed, expected))
}

/// Writes a database with this snapshot and these entries, copying everything else from `source`.
fn write(
    former: &Database,
    file: &Path,
    snapshot: Position,
    data: Option<Vec<u8>>,
    entries: &[Entry],
) -> Result<(), redb::Error> {
    let (former, database) = (former.begin_read()?, open_database(file)?);
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        for row in former.open_table(META)?.iter()? {
            let (key, value) = row?;
            meta.insert(key.value(), value.value())?;
        }
        meta.insert(KEY_FORMAT, FORMAT.to_le_bytes().as_slice())?;
        // Entries inside the snapshot cannot be translated without the records before them. A follower that needs
        // them gets the snapshot.
        meta.insert(KEY_TRUNCATED, position_bytes(snapshot).as_slice())?;

        let mut peers = transaction.open_table(PEERS)?;
        for row in former.open_table(PEERS)?.iter()? {
            let (peer, identity) = row?;
            peers.insert(peer.value(), identity.value())?;
        }

        let mut snapshots = transaction.open_table(SNAPSHOT)?;
        if let Some(data) = data {
            snapshots.insert(SNAPSHOT_ROW, data.as_slice())?;
        }

        let mut log = transaction.open_table(LOG)?;
        for (index, bytes) in encode(entries)? {
            log.insert(index, bytes.as_slice())?;
        }
    }
    transaction.commit()?;
    Ok(database.close()?)
}

fn remove(file: &Path) -> Result<(), FolderError> {
    match fs::remove_file(file) {
        Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
            Err(io("remove", file)(cause))
        }
        _ => Ok(()),
    }
}
