//! Deletes the stored objects of removed records.
//!
//! The transaction that removes a record also writes a *deletion marker*, which is kept until the
//! objects are gone. A deletion therefore survives leader changes and store outages.
//!
//! An imported model's folder is named after its content. A client that imports the same model
//! again may therefore upload to a folder that is being deleted. To handle this, registration and
//! deletion both lock the folder, and after registering, the client checks that its files still
//! exist ([`store::complete_import`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use api::{Name, lock};
use coordinator_core::{Effect, RecordKey, RecordWrite};
use serde_json::json;
use store::keys;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};

use super::{CollectorState, GarbageCollector, delete_folder};
use crate::leader::attempts::{StoreRequestError, retry};
use crate::leader::leadership::LeaderHandle;

/// The record kind of deletion markers. A marker's id is the key of the removed record.
const KIND_DELETION: &str = "deletion";
/// How often failed deletions are retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// The maximum number of markers that one transaction removes.
const MAX_MARKERS_PER_TRANSACTION: usize = 1_000;

/// Tracks this process's deletions by the key of the removed record.
#[derive(Default)]
pub(super) struct DeletionTracker {
    running: Mutex<BTreeSet<RecordKey>>,
    /// Finished deletions, whose markers can be removed.
    finished: Mutex<BTreeSet<RecordKey>>,
    deletion_finished: Notify,
    /// One lock for each folder in use.
    folder_locks: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
}

impl DeletionTracker {
    async fn lock_folder(&self, folder: &str) -> OwnedMutexGuard<()> {
        let folder_lock = {
            let mut folder_locks = lock(&self.folder_locks);
            folder_locks.retain(|_, folder_lock| folder_lock.strong_count() > 0);
            let folder_lock = folder_locks.get(folder).and_then(Weak::upgrade).unwrap_or_default();
            folder_locks.insert(folder.to_owned(), Arc::downgrade(&folder_lock));
            folder_lock
        };
        folder_lock.lock_owned().await
    }
}

fn marker_key(owner: &RecordKey) -> RecordKey {
    RecordKey::new(KIND_DELETION, owner.to_string())
}

/// Returns the write that creates a deletion marker, if the effect is a deletion.
pub(crate) fn deletion_marker_write(effect: &Effect) -> Option<RecordWrite> {
    let Effect::Delete { owner, workload, model } = effect else { return None };
    Some(RecordWrite::Put {
        key: marker_key(owner),
        json: json!([workload, model]).to_string().into_bytes(),
    })
}

impl GarbageCollector {
    /// Carries out an [`Effect::Delete`]. `owner` is the key of the removed record.
    pub(crate) fn delete_objects(
        &self,
        owner: RecordKey,
        workload: Name,
        model_folder: Option<String>,
    ) {
        // `false`: this is the first attempt.
        self.spawn_deletion(owner, workload, model_folder, false);
    }

    /// Waits for any running deletion of the folder, and blocks new ones until the guard is
    /// dropped.
    pub(crate) async fn lock_folder(&self, folder: &str) -> OwnedMutexGuard<()> {
        self.0.deletions.lock_folder(folder).await
    }

    /// Retries unfinished deletions and removes the markers of finished ones. Runs for the whole
    /// term.
    pub(crate) async fn run_deletion_loop(self, leadership: LeaderHandle) {
        let tracker = &self.0.deletions;
        let mut retry_timer = tokio::time::interval(RETRY_INTERVAL);
        loop {
            tokio::select! {
                _ = retry_timer.tick() => self.retry_unfinished(),
                () = tracker.deletion_finished.notified() => {}
            }

            let finished_owners = Vec::from_iter(std::mem::take(&mut *lock(&tracker.finished)));
            for owners in finished_owners.chunks(MAX_MARKERS_PER_TRANSACTION) {
                // If this fails, the deletions run again, which is harmless.
                let _ = leadership
                    .remove_deletion_markers(owners.iter().map(marker_key).collect())
                    .await;
            }
        }
    }

    fn retry_unfinished(&self) {
        let records = (self.0.records)();
        for (key, marker) in records.list_live(KIND_DELETION, "") {
            let Some((kind, id)) = key.id.split_once('/') else { continue };
            let owner = RecordKey::new(kind, id);
            let is_running = lock(&self.0.deletions.running).contains(&owner);
            if !is_running
                && let Ok((workload, model_folder)) = serde_json::from_slice(&marker.json)
            {
                // `true`: this is a retry.
                self.spawn_deletion(owner, workload, model_folder, true);
            }
        }
    }

    fn spawn_deletion(
        &self,
        owner: RecordKey,
        workload: Name,
        model_folder: Option<String>,
        is_retry: bool,
    ) {
        let state = Arc::clone(&self.0);
        lock(&state.deletions.running).insert(owner.clone());

        self.0.tasks.spawn(async move {
            let is_model = model_folder.is_some();
            let mut folders = model_folder
                .map_or_else(|| keys::non_model_folders(&workload).to_vec(), |it| vec![it]);
            // An empty prefix would delete the whole store.
            folders.retain(|folder| !folder.trim_matches('/').is_empty());

            // The semaphore is never closed.
            let Ok(_slot) = state.deletion_slots.acquire().await else { return };
            let mut all_deleted = true;
            for folder in folders {
                let description = format!("delete `{folder}` of a deleted workload");
                let delete = || async {
                    let _guard = state.deletions.lock_folder(&folder).await;
                    let is_used = is_retry && state.is_id_reused(&owner).await?
                        || is_model && state.is_used_by_model(&folder).await?;
                    if is_used { Ok(()) } else { delete_folder(&state, &folder).await }
                };
                // `retry` logs the error.
                all_deleted &= retry(&description, &state.shutdown, delete).await.is_ok();
            }

            lock(&state.deletions.running).remove(&owner);
            lock(&state.deletions.finished).extend(all_deleted.then_some(owner));
            state.deletions.deletion_finished.notify_one();
        });
    }
}

impl CollectorState {
    /// Returns whether a new record has the removed record's id. If so, the folders now belong to
    /// the new record, and stay until that record is removed.
    async fn is_id_reused(&self, owner: &RecordKey) -> Result<bool, StoreRequestError> {
        let records = (self.records)();
        let owner = owner.clone();
        let search = move || async move {
            let is_found = records.get(&owner.kind, &owner.id).is_some();
            records.check_archive_reads()?;
            Ok(is_found)
        };
        store::run_off_runtime(search).await
    }
}
