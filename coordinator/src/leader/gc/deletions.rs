//! Deletes the stored objects of removed records.
//!
//! The transaction that removes a record also writes a *deletion marker*, which is kept until the
//! objects are gone. A deletion therefore survives leader changes and store outages.
//!
//! An imported model's folder is named after its content, so a client may upload to it during a
//! deletion. Registration and deletion therefore lock the folder, and the client then checks that
//! its files still exist ([`store::complete_import`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use api::{Name, lock};
use coordinator_core::{Effect, RecordKey, Write};
use serde_json::json;
use store::keys;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};

use super::{GarbageCollector, Shared, delete_folder};
use crate::leader::attempts::{AttemptError, retry};
use crate::leader::leadership::Leadership;

/// The record kind of deletion markers. A marker's id is the key of the removed record.
const KIND: &str = "deletion";
/// How often failed deletions are retried.
const REPEAT: Duration = Duration::from_secs(300);
/// The maximum number of markers that one transaction removes.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// Tracks this process's deletions by the key of the removed record.
#[derive(Default)]
pub(super) struct Deletions {
    running: Mutex<BTreeSet<RecordKey>>,
    /// Finished deletions, whose markers can be removed.
    done: Mutex<BTreeSet<RecordKey>>,
    has_ended: Notify,
    /// One lock for each folder in use.
    turns: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
}

impl Deletions {
    async fn turn(&self, folder: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock(&self.turns);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(folder).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(folder.to_owned(), Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}

fn key(owner: &RecordKey) -> RecordKey {
    RecordKey::new(KIND, owner.to_string())
}

/// Returns the write that creates a deletion marker, if the effect is a deletion.
pub(crate) fn note_of(effect: &Effect) -> Option<Write> {
    let Effect::Delete { owner, workload, model } = effect else { return None };
    Some(Write::Put { key: key(owner), json: json!([workload, model]).to_string().into_bytes() })
}

impl GarbageCollector {
    /// Carries out an [`Effect::Delete`].
    pub(crate) fn delete(&self, owner: RecordKey, workload: Name, model: Option<String>) {
        self.begin(owner, workload, model, false);
    }

    /// Waits for any running deletion of the folder, and blocks new ones until the guard is
    /// dropped.
    pub(crate) async fn hold(&self, folder: &str) -> OwnedMutexGuard<()> {
        self.0.deletions.turn(folder).await
    }

    /// Retries unfinished deletions and removes the markers of finished ones. Runs for the whole
    /// term.
    pub(crate) async fn finish_deletions(self, leadership: Leadership) {
        let (own, mut repeat) = (&self.0.deletions, tokio::time::interval(REPEAT));
        loop {
            tokio::select! {
                _ = repeat.tick() => self.repeat(),
                () = own.has_ended.notified() => {}
            }

            let done = Vec::from_iter(std::mem::take(&mut *lock(&own.done)));
            for owners in done.chunks(FORGOTTEN_AT_ONCE) {
                // If this fails, the deletions run again, which is harmless.
                let _ = leadership.forget(owners.iter().map(key).collect()).await;
            }
        }
    }

    fn repeat(&self) {
        let records = (self.0.records)();
        for (key, found) in records.live(KIND, "") {
            let Some((kind, id)) = key.id.split_once('/') else { continue };
            let owner = RecordKey::new(kind, id);
            let is_running = lock(&self.0.deletions.running).contains(&owner);
            if !is_running && let Ok((workload, model_folder)) = serde_json::from_slice(&found.json) {
                self.begin(owner, workload, model_folder, true);
            }
        }
    }

    fn begin(&self, owner: RecordKey, workload: Name, model: Option<String>, is_late: bool) {
        let shared = Arc::clone(&self.0);
        lock(&shared.deletions.running).insert(owner.clone());

        self.0.tasks.spawn(async move {
            let is_model = model.is_some();
            let mut folders = model.map_or_else(|| keys::owned(&workload).to_vec(), |it| vec![it]);
            // An empty prefix would delete the whole store.
            folders.retain(|folder| !folder.trim_matches('/').is_empty());

            // The semaphore is never closed.
            let Ok(_slot) = shared.deletion_slots.acquire().await else { return };
            let mut is_done = true;
            for folder in folders {
                let what = format!("delete `{folder}` of a deleted workload");
                let delete = || async {
                    let _turn = shared.deletions.turn(&folder).await;
                    let is_used = is_late && shared.exists(&owner).await?
                        || is_model && shared.is_of_a_model(&folder).await?;
                    if is_used { Ok(()) } else { delete_folder(&shared, &folder).await }
                };
                // `retry` logs the error.
                is_done &= retry(&what, &shared.closing, delete).await.is_ok();
            }

            lock(&shared.deletions.running).remove(&owner);
            lock(&shared.deletions.done).extend(is_done.then_some(owner));
            shared.deletions.has_ended.notify_one();
        });
    }
}

impl Shared {
    /// Returns whether a new record has taken the removed record's id, and with it its folders. The
    /// folders are then deleted with the new record.
    async fn exists(&self, owner: &RecordKey) -> Result<bool, AttemptError> {
        let (records, owner) = ((self.records)(), owner.clone());
        let search = move || async move {
            let is_found = records.get(&owner.kind, &owner.id).is_some();
            records.sound()?;
            Ok(is_found)
        };
        store::off_runtime(search).await
    }
}
