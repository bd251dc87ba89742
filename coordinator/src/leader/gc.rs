//! Garbage collection for the object store. Deletes checkpoints that the job's policy does not
//! keep, checkpoints and models left behind by killed ranks, old flight logs, and old command
//! source folders.
//!
//! Collections run in the background, one per job at a time, and may outlive the leader's term:
//! [`Retention`] decides from the latest records what can be deleted, and that decision stays
//! valid. Shards that a kept checkpoint refers to are not deleted. If a collection fails, the job's
//! next one catches up, because it scans the whole folder again.

mod contested;
mod deletions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::records::{KIND_JOB, KIND_MODEL, Workload};
use api::spec::command::KIND_COMMAND;
use api::{Generation, Name, Spec};
use checkpoint::{References, Stays, StoredCheckpoint, delete_checkpoint, list_checkpoints};
use coordinator_core::kinds::KINDS;
use coordinator_core::kinds::model;
use coordinator_core::ownership::Ownership;
use coordinator_core::{RecordError, RecordKey, Records, Retention};
use store::{Store, StoreError, delete_old_sources, keys};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use self::contested::OwnCheckpoints;
use self::deletions::Deletions;
pub(crate) use self::deletions::note_of;
use crate::flight::drop_old_flights;
use crate::leader::attempts::{AttemptError, in_time, retry};
use crate::leader::shared_store::ownership::{is_contested, is_foreign, is_shared};

/// Limits concurrent collections, so that deletions do not slow down writes to the store.
const COLLECTIONS_AT_ONCE: usize = 4;
const LIST_WAIT: Duration = Duration::from_secs(30);
/// Time limit for deleting one checkpoint.
const DELETE_WAIT: Duration = Duration::from_secs(120);
/// Time limit for deleting a workload folder. The next attempt deletes the remainder.
const FOLDER_WAIT: Duration = Duration::from_secs(600);
/// A new leader collects the garbage of this many recently ended jobs, in case the previous leader
/// did not. Running jobs are collected after one of their next checkpoints.
const REPEATED_MAX: usize = 16;
const SOURCES_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The number of jobs whose shard references are cached. Beyond that, manifests are read again.
const REFERENCES_MAX: usize = 256;

/// Returns the latest records.
type ReadRecords = Box<dyn Fn() -> Arc<Records> + Send + Sync>;

/// The merged collection requests for one job.
#[derive(Debug)]
struct Asked {
    /// Another collection is needed.
    is_waiting: bool,
    /// The newest generation that is known to have ended.
    ended: Option<Generation>,
}

/// Collects garbage on behalf of the leader. Clones share their state.
#[derive(Clone)]
pub(crate) struct GarbageCollector(Arc<Shared>);

struct Shared {
    store: Store,
    records: ReadRecords,
    /// The shards that kept checkpoints refer to, cached so that no manifest is read twice.
    references: Mutex<BTreeMap<Name, References>>,
    own_checkpoints: Mutex<OwnCheckpoints>,
    /// The jobs with a running or pending collection. Each job has one task.
    jobs: Mutex<BTreeMap<Name, Asked>>,
    slots: Semaphore,
    /// Separate slots for deleted workloads, so that a large one does not delay checkpoint
    /// collection.
    deletion_slots: Semaphore,
    deletions: Deletions,
    /// Whether the task that deletes old source folders has been started.
    collects_sources: AtomicBool,
    tasks: TaskTracker,
    /// Cancelled when shutdown begins, which ends all sleeps and retry delays.
    closing: CancellationToken,
    /// Cancelled when shutdown times out, which aborts the running collections.
    over: CancellationToken,
}

impl GarbageCollector {
    pub(crate) fn new(
        store: Store,
        records: impl Fn() -> Arc<Records> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            store,
            records: Box::new(records),
            references: Mutex::default(),
            own_checkpoints: Mutex::default(),
            jobs: Mutex::default(),
            slots: Semaphore::new(COLLECTIONS_AT_ONCE),
            deletion_slots: Semaphore::new(COLLECTIONS_AT_ONCE),
            deletions: Deletions::default(),
            collects_sources: AtomicBool::new(false),
            tasks: TaskTracker::new(),
            closing: CancellationToken::new(),
            over: CancellationToken::new(),
        }))
    }

    /// Starts a collection, or schedules another after the one in progress. Call this inside a
    /// tokio runtime, after the commit that created the garbage.
    pub(crate) fn ask(&self, job: Name, ended: Option<Generation>) {
        {
            let mut jobs = lock(&self.0.jobs);
            if let Some(asked) = jobs.get_mut(&job) {
                asked.is_waiting = true;
                asked.ended = asked.ended.max(ended);
                return;
            }
            jobs.insert(job.clone(), Asked { is_waiting: true, ended });
        }

        let shared = Arc::clone(&self.0);
        self.0.tasks.spawn(async move {
            tokio::select! {
                () = shared.over.cancelled() => lock(&shared.jobs).clear(),
                () = shared.run(&job) => {}
            }
        });
    }

    /// Repeats the collections that the previous leader may have missed. Called at the start of a
    /// term.
    pub(crate) fn take_over(&self) {
        if !self.0.collects_sources.swap(true, Ordering::Relaxed) {
            self.0.tasks.spawn(Arc::clone(&self.0).collect_sources());
        }

        let gc = self.clone();
        // There may be thousands of jobs to read, so stay off the threads that serve requests.
        self.0.tasks.spawn_blocking(move || {
            let records = (gc.0.records)();
            let ended = |(key, _): (&RecordKey, _)| {
                let (_, job) = records.read::<Workload<Spec>>(&key.kind, &key.id).ok()??;
                let has_some = key.kind == KIND_JOB || job.status.checkpoint.is_some();
                has_some.then_some((job.status.ended_ms?, job.id))
            };

            let all = records.live(KIND_JOB, "").chain(records.live(KIND_COMMAND, ""));
            let mut jobs: Vec<(u64, Name)> = all.filter_map(ended).collect();
            jobs.sort();
            for (_, job) in jobs.into_iter().rev().take(REPEATED_MAX) {
                gc.ask(job, None);
            }
        });
    }

    /// Waits up to `timeout` for all collections to finish.
    pub(crate) async fn finish(&self, wait: Duration) {
        self.0.closing.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(wait, self.0.tasks.wait()).await.is_err() {
            let jobs: Vec<String> = lock(&self.0.jobs).keys().map(ToString::to_string).collect();
            warn!(jobs = jobs.join(", "), "stopping before all old checkpoints are deleted");
            self.0.over.cancel();
        }
    }
}

impl Shared {
    /// Collects the job's garbage until no request is pending.
    async fn run(&self, job: &Name) {
        while let Some(ended) = self.next(job) {
            // The semaphore is never closed.
            let Ok(_slot) = self.slots.acquire().await else { return };
            let what = format!("delete old checkpoints of `{job}`");
            // `retry` logs the error.
            let _ = retry(&what, &self.closing, || self.collect_garbage(job, ended)).await;
        }
    }

    /// Returns whether a recorded model has its files in this folder.
    async fn is_of_a_model(&self, folder: &str) -> Result<bool, AttemptError> {
        let (records, folder) = ((self.records)(), folder.to_owned());
        let search = move || async move {
            let mut is_found = false;
            let ids = match model::may_be_shared(&folder) {
                true => records.list(KIND_MODEL, "").map(|(key, _)| key.id).collect(),
                false => model::shared::versions(&records, &folder),
            };

            for id in ids {
                let found = records.read(KIND_MODEL, &id)?;
                is_found |= found.is_some_and(|(_, it)| model::flat(&it).fact.key == folder);
            }

            records.sound()?;
            Ok(is_found)
        };
        store::off_runtime(search).await
    }

    /// Returns the weeks whose source folders are still referenced by records. Archived commands
    /// and pipelines count too, because they need their sources to run again.
    async fn weeks_of_sources(&self) -> Result<BTreeSet<u64>, AttemptError> {
        let records = (self.records)();
        let search = move || async move {
            let (live, mut needed) = (records.live_only(), BTreeSet::new());
            for kind in KINDS {
                let read = if kind.hooks().keeps_sources { &*records } else { &live };
                for (key, found) in read.list(kind.name(), "") {
                    let (sources, version) = (kind.sources(&found.json), found.version);
                    let sources = sources.map_err(|source| RecordError { key, version, source })?;
                    needed.extend(sources.iter().map(|id| id.week));
                }
            }

            records.sound()?;
            Ok(needed)
        };
        store::off_runtime(search).await
    }

    /// Deletes old source folders of commands, once a day.
    async fn collect_sources(self: Arc<Self>) {
        loop {
            let delete = || async {
                // In a shared store, we cannot know which folders the other clusters still need.
                let own = Ownership::of(&(self.records)());
                if in_time(LIST_WAIT, is_shared(&self.store, own.as_ref())).await? {
                    return Ok(());
                }

                let needed = self.weeks_of_sources().await?;
                in_time(DELETE_WAIT, delete_old_sources(&self.store, &needed)).await
            };

            // `retry` logs the error.
            let _ = retry("delete old source folders", &self.closing, delete).await;
            tokio::select! {
                () = self.closing.cancelled() => return,
                () = tokio::time::sleep(SOURCES_INTERVAL) => {}
            }
        }
    }

    /// Takes the job's pending request and returns its ended generation. Returns `None` if no
    /// request is pending, in which case the job's task exits.
    fn next(&self, job: &Name) -> Option<Option<Generation>> {
        let mut jobs = lock(&self.jobs);
        match jobs.get_mut(job) {
            Some(asked) if asked.is_waiting => {
                asked.is_waiting = false;
                Some(asked.ended)
            }
            _ => {
                jobs.remove(job);
                None
            }
        }
    }

    async fn collect_garbage(
        &self,
        job: &Name,
        ended: Option<Generation>,
    ) -> Result<(), AttemptError> {
        // Read the records before listing the store. Every recorded checkpoint is then in the
        // listing, and later checkpoints refer only to ones that these records keep.
        let records = (self.records)();
        let retention = Retention::of(&records, job)?;
        let own = Ownership::of(&records);
        drop(records);

        if in_time(LIST_WAIT, is_foreign(&self.store, own.as_ref(), job.as_str())).await? {
            return Ok(());
        }
        let is_folder_contested =
            in_time(LIST_WAIT, is_contested(&self.store, own.as_ref(), job.as_str())).await?;
        if is_folder_contested && let Some(retention) = &retention {
            lock(&self.own_checkpoints).remember(job, retention);
        }

        let found = in_time(LIST_WAIT, list_checkpoints(&self.store, job)).await?;
        let may_go = |found: &StoredCheckpoint| {
            if is_folder_contested && !lock(&self.own_checkpoints).contains(job, found) {
                return false;
            }
            let StoredCheckpoint { step, generation, is_complete, .. } = *found;
            retention.as_ref().is_some_and(|r| r.may_go(step, generation, is_complete, ended))
        };
        let (go, stay): (Vec<_>, Vec<_>) = found.into_iter().partition(may_go);

        let refused = match go.is_empty() {
            true => None,
            false => {
                // A recorded checkpoint stays even if this listing lacks its manifest.
                let recorded = retention.iter().flat_map(Retention::manifests).collect();
                self.delete(job, go, &stay, recorded).await?
            }
        };

        if is_folder_contested {
            let remaining = in_time(LIST_WAIT, list_checkpoints(&self.store, job)).await?;
            lock(&self.own_checkpoints).forget_deleted(job, &remaining);
            // Unrecorded models and flight logs may be the other cluster's.
            return refused.map_or(Ok(()), Err);
        }

        if let Some(retention) = &retention {
            in_time(DELETE_WAIT, self.drop_left_models(job, retention)).await?;
        }
        // Flight logs are few and small, so one timeout covers all of them.
        in_time(DELETE_WAIT, drop_old_flights(&self.store, job)).await?;
        refused.map_or(Ok(()), Err)
    }

    /// Deletes models of generations that were lost before their model was recorded.
    async fn drop_left_models(&self, job: &Name, retention: &Retention) -> Result<(), StoreError> {
        let mut left = Vec::new();
        for object in self.store.list(&keys::models(job)).await? {
            let generation = keys::parse_model(job, &object.key);
            let is_left =
                |generation| retention.model_may_go(&keys::model(job, generation), generation);
            if generation.is_some_and(is_left) {
                left.push(object.key);
            }
        }

        self.store.delete_all(left).await
    }

    /// Deletes checkpoints, except for shards that kept checkpoints refer to. Returns
    /// `Ok(Some(error))` if a checkpoint could not be deleted. References read from manifests are
    /// cached even if this attempt fails.
    async fn delete(
        &self,
        job: &Name,
        go: Vec<StoredCheckpoint>,
        stay: &[StoredCheckpoint],
        recorded: BTreeMap<&str, &str>,
    ) -> Result<Option<AttemptError>, AttemptError> {
        let is_recorded = |found: &&StoredCheckpoint| recorded.contains_key(&*found.manifest_key);
        let others = stay.iter().filter(|stays| stays.is_complete && !is_recorded(stays));
        let mut needed: Vec<Stays<'_>> =
            others.map(|stays| stays.manifest_key.as_str().into()).collect();
        let recorded = recorded.iter();
        needed.extend(
            recorded.map(|(key, digest)| Stays { manifest_key: key, digest: Some(digest) }),
        );

        let mut references = lock(&self.references).remove(job).unwrap_or_default();
        let done = self.delete_by(&mut references, job, go, &needed).await;

        let mut known = lock(&self.references);
        if known.len() >= REFERENCES_MAX {
            known.clear();
        }
        known.insert(job.clone(), references);
        done
    }

    async fn delete_by(
        &self,
        references: &mut References,
        job: &Name,
        go: Vec<StoredCheckpoint>,
        stay: &[Stays<'_>],
    ) -> Result<Option<AttemptError>, AttemptError> {
        let (mut deleted, mut refused) = (0, None);
        in_time(LIST_WAIT, references.read(&self.store, stay)).await?;

        // Newest first, so that a manifest is deleted before the shards it refers to.
        for found in go.into_iter().rev() {
            let key = found.manifest_key.as_str();
            match in_time(DELETE_WAIT, delete_checkpoint(&self.store, key, references)).await {
                Ok(was_there) => deleted += usize::from(was_there),
                Err(error) if error.is_retryable() => return Err(error),
                // Keep this checkpoint and the shards it refers to, but still delete the others.
                Err(error) => {
                    refused.get_or_insert(error);
                    in_time(LIST_WAIT, references.add(&self.store, key)).await?;
                }
            }
        }

        if deleted > 0 {
            info!(%job, deleted, "deleted checkpoints that are no longer needed");
        }
        Ok(refused)
    }
}

/// Deletes this cluster's objects below a folder.
async fn delete_folder(shared: &Shared, folder: &str) -> Result<(), AttemptError> {
    let store = &shared.store;
    let own = Ownership::of(&(shared.records)());
    if let Some(id) = keys::workload_id(folder) {
        if in_time(LIST_WAIT, is_foreign(store, own.as_ref(), id)).await? {
            return Ok(());
        }
        if in_time(LIST_WAIT, is_contested(store, own.as_ref(), id)).await? {
            warn!(
                "`{folder}` stays in the store, because an earlier release wrote it and another cluster may use the \
                 same folder: delete it by hand if none does"
            );
            return Ok(());
        }
    }

    let stays = move |key: &str| own.as_ref().is_some_and(|own| !own.may_delete(key));
    in_time(FOLDER_WAIT, store.delete_below(folder, stays)).await?;

    // These subfolders have user-chosen names, which are user data too.
    if folder.ends_with("/artifacts") || folder.starts_with("pipelines/") {
        store.remove_empty_folders(folder);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
