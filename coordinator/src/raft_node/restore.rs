//! Encodes the records for a backup, and creates a new cluster's Raft folder from them on restore.

use std::fs;

use coordinator_core::kinds::backup;
use coordinator_core::members::RaftMembership;
use coordinator_core::restored::RestoreMarker;
use coordinator_core::{Records, cleanup};
use raft::eraftpb::{HardState, Snapshot};
use store::signing::SecretRing;

use super::folder::{RaftFolderError, io_error, sync_folder};
use super::options::RaftOptions;
use super::snapshot;
use super::storage::{LogStore, WriteBatch};

/// A restore advances the term, log index and membership counter by this much, because the previous
/// cluster kept counting after the backup. Reusing its values would cause name collisions: store
/// objects are named after terms, and workload ids after log indexes.
const RESTORE_OFFSET: u64 = 1_000_000;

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
    coordinator_core::upgrade::check_records_readable(&records)?;
    Ok(records)
}

/// Creates a Raft folder, which must not exist yet, from a backup's records. Every member in
/// `options` gets the same log. `term` and `token_id` are those at the time of the backup.
pub(crate) fn restore(
    options: &RaftOptions,
    mut records: Records,
    term: u64,
    restore_marker: &RestoreMarker,
    token_id: &str,
) -> Result<(), RaftFolderError> {
    let change_count = RaftMembership::from_records(&records)
        .map_or(0, |previous| previous.change_count)
        + RESTORE_OFFSET;
    let members = RaftMembership {
        change_count,
        restored_from: restore_marker.backup_id.clone(),
        ..RaftMembership::bootstrap(&options.section.members)
    };
    let index = records.applied_index() + RESTORE_OFFSET;
    let term = term + RESTORE_OFFSET;

    let mut transaction = members.to_transaction();
    transaction.writes.push(restore_marker.to_write());
    // Disable cleanup rules, which would immediately delete the restored data again.
    transaction.writes.extend(cleanup::disable_all_rules(&records));
    transaction.writes.extend(backup::stop_all(&records));
    // Record which token the backup was made with, so that a coordinator notices if it is started
    // with another token. None of the restored keys or secrets would work with that token.
    if super::keys_record(&records).is_none() {
        transaction
            .writes
            .extend(super::replace_keys_transaction(SecretRing::encode_initial(token_id)).writes);
    }

    records.apply(index, &transaction);
    let data = pack_records(&records)
        .map_err(|cause| RaftFolderError::Unreadable { path: options.dir.clone(), cause })?;

    // Build the folder under a temporary name, so that no coordinator starts with a partial one.
    let mut temp_options = options.clone();
    temp_options.section.join = false;
    temp_options.dir.set_extension("restoring");
    if temp_options.dir.exists() {
        fs::remove_dir_all(&temp_options.dir).map_err(io_error("remove", &temp_options.dir))?;
    }

    let (mut store, _) = LogStore::open(&temp_options)?;
    let mut snapshot = Snapshot::default();
    snapshot.set_data(data.into());
    let metadata = snapshot.mut_metadata();
    metadata.index = index;
    metadata.term = term;
    metadata.set_conf_state(store.conf_state().clone());

    let hard_state = HardState { term, commit: index, ..HardState::default() };
    let snapshot = Some(&snapshot);
    let hard_state = Some(&hard_state);
    store.persist(&WriteBatch { snapshot, entries: &[], hard_state, must_sync: true })?;
    drop(store);

    fs::rename(&temp_options.dir, &options.dir).map_err(io_error("create", &options.dir))?;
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
