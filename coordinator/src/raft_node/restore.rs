//! The records in a backup, and the Raft folder of a new cluster that begins with them.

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

/// Terms, entries and changes of the members continue this far after the backup. The former cluster may have used the next
/// ones. Objects in its store are named after terms, and the ids of workloads after entries.
const JUMP: u64 = 1_000_000;

/// The records as a backup has them.
pub(crate) fn pack_records(records: &Records) -> Result<Vec<u8>, String> {
    snapshot::pack(records).map_err(|error| error.to_string())
}

/// Reads the records of a backup.
///
/// # Errors
/// If they are damaged, or a newer release wrote them.
pub fn unpack_records(packed: &[u8]) -> Result<Records, String> {
    let records = snapshot::unpack(packed).map_err(|error| error.to_string())?;
    coordinator_core::upgrade::check(&records).map_err(|error| error.to_string())?;
    Ok(records)
}

/// Creates the folder, which must not exist, for the members in `options`. All of them get the same log. `term` is that in
/// which the backup was made, and `token_id` that of its token.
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
    // They would at once delete again what the backup brings back.
    transaction.writes.extend(cleanup::switch_off(&records));
    transaction.writes.extend(backup::stop_all(&records));
    // So that coordinators notice another token, with which no key or secret would work.
    if super::stored_keys(&records).is_none() {
        transaction.writes.extend(super::store_keys(Ring::of_first_token(token_id)).writes);
    }
    records.apply(index, &transaction);
    let data = pack_records(&records)
        .map_err(|cause| FolderError::Unreadable { path: options.dir.clone(), cause })?;

    // Under another name, so that no coordinator starts with half of it.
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
