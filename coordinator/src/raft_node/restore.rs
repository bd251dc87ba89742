//! Encodes the records for a backup, and creates a new cluster's Raft folder from them on restore.

use std::fs;

use coordinator_core::kinds::backup;
use coordinator_core::members::Members;
use coordinator_core::restored::Restored;
use coordinator_core::{Records, cleanup};
use raft::eraftpb::{HardState, Snapshot};
use store::signing::Ring;

use super::folder::{FolderError, io, sync_folder};
use super::options::RaftOptions;
use super::snapshot;
use super::storage::{Batch, LogStore};

/// A restore advances the term, log index and membership counter by this much, because the previous
/// cluster may have used the values that follow the backup. Store objects are named after terms,
/// and workload ids after log indexes.
const JUMP: u64 = 1_000_000;

/// Encodes the records in the backup format.
pub(crate) fn pack_records(records: &Records) -> Result<Vec<u8>, String> {
    snapshot::pack(records).map_err(|error| error.to_string())
}

/// Reads the records of a backup.
///
/// # Errors
/// Fails if the records are damaged, or a newer release wrote them.
pub fn unpack_records(packed: &[u8]) -> Result<Records, UnpackError> {
    let records = snapshot::unpack(packed).map_err(|error| UnpackError::Snapshot(error.into()))?;
    coordinator_core::upgrade::check(&records)?;
    Ok(records)
}

/// Creates a Raft folder, which must not exist yet, from a backup's records. Every member in
/// `options` gets the same log. `term` and `token_id` are those at the time of the backup.
pub(crate) fn restore(
    options: &RaftOptions,
    mut records: Records,
    term: u64,
    origin: &Restored,
    token_id: &str,
) -> Result<(), FolderError> {
    let changes = Members::of(&records).map_or(0, |former| former.changes) + JUMP;
    let members = Members {
        changes,
        origin: origin.backup.clone(),
        ..Members::first(&options.section.members)
    };
    let (index, term) = (records.applied() + JUMP, term + JUMP);

    let mut transaction = members.transaction();
    transaction.writes.push(origin.set());
    // Disable cleanup rules, which would immediately delete the restored data again.
    transaction.writes.extend(cleanup::switch_off(&records));
    transaction.writes.extend(backup::stop_all(&records));
    // Record the backup's token, so that coordinators detect a different one, with which no key or
    // secret would work.
    if super::stored_keys(&records).is_none() {
        transaction.writes.extend(super::store_keys(Ring::of_first_token(token_id)).writes);
    }

    records.apply(index, &transaction);
    let data = pack_records(&records)
        .map_err(|cause| FolderError::Unreadable { path: options.dir.clone(), cause })?;

    // Build the folder under a temporary name, so that no coordinator starts with a partial one.
    let mut unfinished = options.clone();
    unfinished.section.join = false;
    unfinished.dir.set_extension("restoring");
    if unfinished.dir.exists() {
        fs::remove_dir_all(&unfinished.dir).map_err(io("remove", &unfinished.dir))?;
    }

    let (mut store, _) = LogStore::open(&unfinished)?;
    let mut snapshot = Snapshot::default();
    snapshot.set_data(data.into());
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (index, term);
    metadata.set_conf_state(store.conf_state().clone());

    let hard_state = HardState { term, commit: index, ..HardState::default() };
    let (snapshot, hard_state) = (Some(&snapshot), Some(&hard_state));
    store.persist(&Batch { snapshot, entries: &[], hard_state, must_sync: true })?;
    drop(store);

    fs::rename(&unfinished.dir, &options.dir).map_err(io("create", &options.dir))?;
    options.dir.parent().into_iter().try_for_each(sync_folder)
}

/// The records of a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The snapshot cannot be decoded.
    #[error(transparent)]
    Snapshot(Box<dyn std::error::Error + Send + Sync>),
    /// A record has a form that this release cannot read.
    #[error(transparent)]
    Record(#[from] coordinator_core::records::RecordError),
}

api::error_into_message!(UnpackError);
