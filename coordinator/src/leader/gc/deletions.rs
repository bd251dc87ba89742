//! Deletes what a removed record has in the store.
//!
//! The transaction that removes the record leaves a note, which stays until the objects are gone. So a new leader finishes what the
//! former one has not, and a deletion outlasts an outage of the store.
//!
//! The folder of an import is named after its content, so a client may fill it again meanwhile. A registration and a deletion of
//! one folder therefore take turns, and the client then checks that its files are still there ([`store::complete_import`]).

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

/// The kind of the notes. Their ids are the keys of the removed records.
const KIND: &str = "deletion";
/// Pause before a deletion that has failed is tried again.
const REPEAT: Duration = Duration::from_secs(300);
/// Notes that one transaction removes.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// The deletions of this process, by their owners.
#[derive(Default)]
pub(super) struct Deletions {
    running: Mutex<BTreeSet<RecordKey>>,
    /// Those whose notes can go.
    done: Mutex<BTreeSet<RecordKey>>,
    has_ended: Notify,
    /// By the folders.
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

/// The note for an effect, if that is a deletion.
pub(crate) fn note_of(effect: &Effect) -> Option<Write> {
    let Effect::Delete { owner, workload, model } = effect else { return None };
    Some(Write::Put { key: key(owner), json: json!([workload, model]).to_string().into_bytes() })
}

impl GarbageCollector {
    /// Carries out an [`Effect::Delete`].
    pub(crate) fn delete(&self, owner: RecordKey, workload: Name, model: Option<String>) {
        self.begin(owner, (workload, model), false);
    }

    /// Waits while a folder is being deleted. No deletion of it begins until the result is dropped.
    pub(crate) async fn hold(&self, folder: &str) -> OwnedMutexGuard<()> {
        self.0.deletions.turn(folder).await
    }

    /// For a whole term: repeats the deletions that are still noted, and removes the notes of those that have ended.
    pub(crate) async fn finish_deletions(self, leadership: Leadership) {
        let (own, mut repeat) = (&self.0.deletions, tokio::time::interval(REPEAT));
        loop {
            tokio::select! {
                _ = repeat.tick() => self.repeat(),
                () = own.has_ended.notified() => {}
            }
            let done = Vec::from_iter(std::mem::take(&mut *lock(&own.done)));
            for owners in done.chunks(FORGOTTEN_AT_ONCE) {
                // Otherwise they are repeated, which does no harm.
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
            if !is_running && let Ok(noted) = serde_json::from_slice(&found.json) {
                self.begin(owner, noted, true);
            }
        }
    }

    fn begin(&self, owner: RecordKey, (workload, model): (Name, Option<String>), is_late: bool) {
        let shared = Arc::clone(&self.0);
        lock(&shared.deletions.running).insert(owner.clone());
        self.0.tasks.spawn(async move {
            let is_model = model.is_some();
            let mut folders = model.map_or_else(|| keys::owned(&workload).to_vec(), |it| vec![it]);
            // That would be the whole store.
            folders.retain(|folder| !folder.trim_matches('/').is_empty());
            // Never closed.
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
                // The reason is logged.
                is_done &= retry(&what, &shared.closing, delete).await.is_ok();
            }
            lock(&shared.deletions.running).remove(&owner);
            lock(&shared.deletions.done).extend(is_done.then_some(owner));
            shared.deletions.has_ended.notify_one();
        });
    }
}

impl Shared {
    /// Whether a new record has the id of the removed one, and so its folders. They go when that is deleted.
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
