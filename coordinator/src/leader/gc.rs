//! Garbage collection for the object store. Deletes checkpoints that the job's policy does not
//! retain, checkpoints and models left behind by killed ranks, old flight logs (each rank's recent
//! operations), and old source folders (the uploaded code of *commands*, which are workloads that
//! run a user's program). A *generation* is one start of a job's ranks.
//!
//! Collections run in the background, one per job at a time, and may outlive the leader's term:
//! [`CheckpointRetention`] decides from the latest records what can be deleted, and that decision stays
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
use api::{Generation, Name, WorkloadSpec};
use checkpoint::{
    RetainedManifest, ShardReferences, StoredCheckpoint, delete_checkpoint, list_checkpoints,
};
use coordinator_core::kinds::KINDS;
use coordinator_core::kinds::model;
use coordinator_core::ownership::StoreOwnership;
use coordinator_core::{CheckpointRetention, RecordError, RecordKey, Records};
use store::{Store, StoreError, delete_old_sources, keys};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use self::contested::OwnCheckpoints;
use self::deletions::DeletionTracker;
pub(crate) use self::deletions::deletion_marker_write;
use crate::flight::delete_old_flight_logs;
use crate::leader::attempts::{StoreRequestError, retry, with_timeout};
use crate::leader::shared_store::ownership::{
    is_contested, is_owned_by_other_cluster, is_store_shared,
};

/// Limits concurrent collections, so that deletions do not slow down writes to the store.
const MAX_CONCURRENT_COLLECTIONS: usize = 4;
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for deleting one checkpoint.
const DELETE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for deleting a workload folder. The next attempt deletes the remainder.
const FOLDER_DELETE_TIMEOUT: Duration = Duration::from_secs(600);
/// A new leader collects the garbage of this many recently ended jobs, in case the previous leader
/// did not. Running jobs are collected after one of their next checkpoints.
const MAX_CATCH_UP_JOBS: usize = 16;
const SOURCE_CLEANUP_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The number of jobs whose shard references are cached. Beyond that, manifests are read again.
const MAX_CACHED_JOBS: usize = 256;

/// Returns the latest records.
type ReadRecords = Box<dyn Fn() -> Arc<Records> + Send + Sync>;

/// The merged collection requests for one job.
#[derive(Debug)]
struct CollectionRequest {
    /// Another collection is needed.
    is_pending: bool,
    /// The newest generation that is known to have ended.
    ended_generation: Option<Generation>,
}

/// Collects garbage on behalf of the leader. Clones share their state.
#[derive(Clone)]
pub(crate) struct GarbageCollector(Arc<CollectorState>);

struct CollectorState {
    store: Store,
    records: ReadRecords,
    /// The shards that kept checkpoints refer to, cached so that no manifest is read twice.
    reference_cache: Mutex<BTreeMap<Name, ShardReferences>>,
    own_checkpoints: Mutex<OwnCheckpoints>,
    /// The jobs with a running or pending collection. Each job has one task.
    requests_by_job: Mutex<BTreeMap<Name, CollectionRequest>>,
    collection_slots: Semaphore,
    /// Separate slots for deleted workloads, so that a large one does not delay checkpoint
    /// collection.
    deletion_slots: Semaphore,
    deletions: DeletionTracker,
    /// Whether the task that deletes old source folders has been started.
    source_cleanup_started: AtomicBool,
    tasks: TaskTracker,
    /// Cancelled when shutdown begins, which ends all sleeps and retry delays.
    shutdown: CancellationToken,
    /// Cancelled when shutdown times out, which aborts the running collections.
    abort: CancellationToken,
}

impl GarbageCollector {
    pub(crate) fn new(
        store: Store,
        records: impl Fn() -> Arc<Records> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(CollectorState {
            store,
            records: Box::new(records),
            reference_cache: Mutex::default(),
            own_checkpoints: Mutex::default(),
            requests_by_job: Mutex::default(),
            collection_slots: Semaphore::new(MAX_CONCURRENT_COLLECTIONS),
            deletion_slots: Semaphore::new(MAX_CONCURRENT_COLLECTIONS),
            deletions: DeletionTracker::default(),
            source_cleanup_started: AtomicBool::new(false),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
            abort: CancellationToken::new(),
        }))
    }

    /// Starts a collection, or schedules another after the one in progress. Call this inside a
    /// tokio runtime, after the commit that created the garbage.
    pub(crate) fn request_collection(&self, job: Name, ended_generation: Option<Generation>) {
        {
            let mut requests = lock(&self.0.requests_by_job);
            if let Some(request) = requests.get_mut(&job) {
                request.is_pending = true;
                request.ended_generation = request.ended_generation.max(ended_generation);
                return;
            }
            requests.insert(job.clone(), CollectionRequest { is_pending: true, ended_generation });
        }

        let state = Arc::clone(&self.0);
        self.0.tasks.spawn(async move {
            tokio::select! {
                () = state.abort.cancelled() => lock(&state.requests_by_job).clear(),
                () = state.process_requests(&job) => {}
            }
        });
    }

    /// Repeats the collections that the previous leader may have missed. Called at the start of a
    /// term.
    pub(crate) fn catch_up_after_election(&self) {
        if !self.0.source_cleanup_started.swap(true, Ordering::Relaxed) {
            self.0.tasks.spawn(Arc::clone(&self.0).run_source_cleanup());
        }

        let gc = self.clone();
        // There may be thousands of jobs to read, so stay off the threads that serve requests.
        self.0.tasks.spawn_blocking(move || {
            let records = (gc.0.records)();
            let end_time_and_id = |(key, _): (&RecordKey, _)| {
                let (_, job) =
                    records.read::<Workload<WorkloadSpec>>(&key.kind, &key.id).ok()??;
                let may_have_checkpoints = key.kind == KIND_JOB || job.status.checkpoint.is_some();
                may_have_checkpoints.then_some((job.status.ended_ms?, job.id))
            };

            let workloads =
                records.list_live(KIND_JOB, "").chain(records.list_live(KIND_COMMAND, ""));
            let mut jobs: Vec<(u64, Name)> = workloads.filter_map(end_time_and_id).collect();
            jobs.sort();
            for (_, job) in jobs.into_iter().rev().take(MAX_CATCH_UP_JOBS) {
                gc.request_collection(job, None);
            }
        });
    }

    /// Waits up to `timeout` for all collections to finish.
    pub(crate) async fn finish(&self, timeout: Duration) {
        self.0.shutdown.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(timeout, self.0.tasks.wait()).await.is_err() {
            let jobs: Vec<String> =
                lock(&self.0.requests_by_job).keys().map(ToString::to_string).collect();
            warn!(jobs = jobs.join(", "), "stopping before all old checkpoints are deleted");
            self.0.abort.cancel();
        }
    }
}

impl CollectorState {
    /// Collects the job's garbage until no request is pending.
    async fn process_requests(&self, job: &Name) {
        while let Some(ended_generation) = self.take_pending_request(job) {
            // The semaphore is never closed.
            let Ok(_slot) = self.collection_slots.acquire().await else { return };
            let description = format!("delete old checkpoints of `{job}`");
            // `retry` logs the error.
            let _ =
                retry(&description, &self.shutdown, || self.collect_garbage(job, ended_generation))
                    .await;
        }
    }

    /// Returns whether a recorded model has its files in this folder.
    async fn is_used_by_model(&self, folder: &str) -> Result<bool, StoreRequestError> {
        let records = (self.records)();
        let folder = folder.to_owned();
        let search = move || async move {
            let mut is_used = false;
            let ids = match model::may_be_shared_folder(&folder) {
                true => records.list(KIND_MODEL, "").map(|(key, _)| key.id).collect(),
                false => model::shared::versions(&records, &folder),
            };

            for id in ids {
                let record = records.read(KIND_MODEL, &id)?;
                is_used |=
                    record.is_some_and(|(_, it)| model::to_flat_record(&it).fact.key == folder);
            }

            records.check_archive_reads()?;
            Ok(is_used)
        };
        store::run_off_runtime(search).await
    }

    /// Source folders are grouped by week. Returns the weeks that records still refer to. Archived
    /// commands and pipelines count too, because they need their sources to run again.
    async fn referenced_source_weeks(&self) -> Result<BTreeSet<u64>, StoreRequestError> {
        let records = (self.records)();
        let search = move || async move {
            let live_records = records.live_only();
            let mut needed_weeks = BTreeSet::new();
            for kind in KINDS {
                let records_to_scan =
                    if kind.hooks().keeps_sources { &*records } else { &live_records };
                for (key, record) in records_to_scan.list(kind.name(), "") {
                    let sources = kind.sources(&record.json);
                    let version = record.version;
                    let sources = sources.map_err(|source| RecordError { key, version, source })?;
                    needed_weeks.extend(sources.iter().map(|id| id.week));
                }
            }

            records.check_archive_reads()?;
            Ok(needed_weeks)
        };
        store::run_off_runtime(search).await
    }

    /// Deletes old source folders of commands, once a day.
    async fn run_source_cleanup(self: Arc<Self>) {
        loop {
            let delete = || async {
                // In a shared store, we cannot know which folders the other clusters still need.
                let ownership = StoreOwnership::from_records(&(self.records)());
                if with_timeout(LIST_TIMEOUT, is_store_shared(&self.store, ownership.as_ref()))
                    .await?
                {
                    return Ok(());
                }

                let needed_weeks = self.referenced_source_weeks().await?;
                with_timeout(DELETE_TIMEOUT, delete_old_sources(&self.store, &needed_weeks)).await
            };

            // `retry` logs the error.
            let _ = retry("delete old source folders", &self.shutdown, delete).await;
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                () = tokio::time::sleep(SOURCE_CLEANUP_INTERVAL) => {}
            }
        }
    }

    /// Takes the job's pending request and returns its ended generation. Returns `None` if no
    /// request is pending, in which case the job's task exits.
    fn take_pending_request(&self, job: &Name) -> Option<Option<Generation>> {
        let mut requests = lock(&self.requests_by_job);
        match requests.get_mut(job) {
            Some(request) if request.is_pending => {
                request.is_pending = false;
                Some(request.ended_generation)
            }
            _ => {
                requests.remove(job);
                None
            }
        }
    }

    async fn collect_garbage(
        &self,
        job: &Name,
        ended_generation: Option<Generation>,
    ) -> Result<(), StoreRequestError> {
        // Read the records before listing the store, so that every recorded checkpoint is in the
        // listing. A checkpoint that is written later can only reuse shards of checkpoints that
        // these records retain.
        let records = (self.records)();
        let retention = CheckpointRetention::for_job(&records, job)?;
        let ownership = StoreOwnership::from_records(&records);
        drop(records);

        if with_timeout(
            LIST_TIMEOUT,
            is_owned_by_other_cluster(&self.store, ownership.as_ref(), job.as_str()),
        )
        .await?
        {
            return Ok(());
        }
        // A folder is contested if an earlier release wrote it and another cluster may use it too.
        let is_folder_contested =
            with_timeout(LIST_TIMEOUT, is_contested(&self.store, ownership.as_ref(), job.as_str()))
                .await?;
        if is_folder_contested && let Some(retention) = &retention {
            lock(&self.own_checkpoints).add_recorded(job, retention);
        }

        let checkpoints = with_timeout(LIST_TIMEOUT, list_checkpoints(&self.store, job)).await?;
        let is_deletable = |checkpoint: &StoredCheckpoint| {
            if is_folder_contested && !lock(&self.own_checkpoints).contains(job, checkpoint) {
                return false;
            }
            let StoredCheckpoint { step, generation, is_complete, .. } = *checkpoint;
            retention.as_ref().is_some_and(|retention| {
                retention.can_delete_checkpoint(step, generation, is_complete, ended_generation)
            })
        };
        let (to_delete, to_retain): (Vec<_>, Vec<_>) =
            checkpoints.into_iter().partition(is_deletable);

        let delete_error = match to_delete.is_empty() {
            true => None,
            false => {
                // A recorded checkpoint stays even if this listing lacks its manifest.
                let recorded_manifests =
                    retention.iter().flat_map(CheckpointRetention::manifests).collect();
                self.delete_checkpoints(job, to_delete, &to_retain, recorded_manifests).await?
            }
        };

        if is_folder_contested {
            let remaining_checkpoints =
                with_timeout(LIST_TIMEOUT, list_checkpoints(&self.store, job)).await?;
            lock(&self.own_checkpoints).forget_deleted(job, &remaining_checkpoints);
            // Unrecorded models and flight logs may be the other cluster's.
            return delete_error.map_or(Ok(()), Err);
        }

        if let Some(retention) = &retention {
            with_timeout(DELETE_TIMEOUT, self.delete_orphaned_models(job, retention)).await?;
        }
        // Flight logs are few and small, so one timeout covers all of them.
        with_timeout(DELETE_TIMEOUT, delete_old_flight_logs(&self.store, job)).await?;
        delete_error.map_or(Ok(()), Err)
    }

    /// Deletes the models of generations that died before their model was recorded.
    async fn delete_orphaned_models(
        &self,
        job: &Name,
        retention: &CheckpointRetention,
    ) -> Result<(), StoreError> {
        let is_orphaned = |key: &str| {
            keys::parse_model_generation(job, key).is_some_and(|generation| {
                retention.can_delete_model(&keys::model(job, generation), generation)
            })
        };

        let models = keys::models(job);
        let objects = self.store.list(&models).await?;
        let mut orphaned_keys: Vec<String> = objects.into_iter().map(|object| object.key).collect();
        orphaned_keys.retain(|key| is_orphaned(key));
        self.store.delete_all(orphaned_keys).await?;

        // In a local store, killed writers also leave partial shards, which no listing shows.
        let Some(root) = self.store.folder() else { return Ok(()) };
        let folder_names = store::local::subfolders(&root.join(&models))?;
        for name in folder_names {
            let folder = format!("{models}/{name}");
            if is_orphaned(&format!("{folder}/")) {
                self.store.delete_prefix(&folder, |_| false).await?;
            }
        }
        Ok(())
    }

    /// Deletes checkpoints, except for shards that kept checkpoints refer to. Returns
    /// `Ok(Some(error))` if a checkpoint could not be deleted. References read from manifests are
    /// cached even if this attempt fails.
    async fn delete_checkpoints(
        &self,
        job: &Name,
        to_delete: Vec<StoredCheckpoint>,
        to_retain: &[StoredCheckpoint],
        recorded_manifests: BTreeMap<&str, &str>,
    ) -> Result<Option<StoreRequestError>, StoreRequestError> {
        let is_recorded = |checkpoint: &&StoredCheckpoint| {
            recorded_manifests.contains_key(&*checkpoint.manifest_key)
        };
        let unrecorded_checkpoints = to_retain
            .iter()
            .filter(|checkpoint| checkpoint.is_complete && !is_recorded(checkpoint));
        let mut retained_manifests: Vec<RetainedManifest<'_>> = unrecorded_checkpoints
            .map(|checkpoint| checkpoint.manifest_key.as_str().into())
            .collect();
        let recorded_manifests = recorded_manifests.iter();
        retained_manifests.extend(
            recorded_manifests
                .map(|(key, digest)| RetainedManifest { manifest_key: key, digest: Some(digest) }),
        );

        let mut references = lock(&self.reference_cache).remove(job).unwrap_or_default();
        let result =
            self.delete_unreferenced(&mut references, job, to_delete, &retained_manifests).await;

        let mut cache = lock(&self.reference_cache);
        if cache.len() >= MAX_CACHED_JOBS {
            cache.clear();
        }
        cache.insert(job.clone(), references);
        result
    }

    async fn delete_unreferenced(
        &self,
        references: &mut ShardReferences,
        job: &Name,
        to_delete: Vec<StoredCheckpoint>,
        to_retain: &[RetainedManifest<'_>],
    ) -> Result<Option<StoreRequestError>, StoreRequestError> {
        let mut deleted_count = 0;
        let mut delete_error = None;
        with_timeout(LIST_TIMEOUT, references.read(&self.store, to_retain)).await?;

        // Newest first, so that a manifest is deleted before the shards it refers to.
        for checkpoint in to_delete.into_iter().rev() {
            let key = checkpoint.manifest_key.as_str();
            match with_timeout(DELETE_TIMEOUT, delete_checkpoint(&self.store, key, references))
                .await
            {
                Ok(existed) => deleted_count += usize::from(existed),
                Err(error) if error.is_retryable() => return Err(error),
                // Keep this checkpoint and the shards it refers to, but still delete the others.
                Err(error) => {
                    delete_error.get_or_insert(error);
                    with_timeout(LIST_TIMEOUT, references.add(&self.store, key)).await?;
                }
            }
        }

        if deleted_count > 0 {
            info!(%job, deleted = deleted_count, "deleted checkpoints that are no longer needed");
        }
        Ok(delete_error)
    }
}

/// Deletes this cluster's objects below a folder.
async fn delete_folder(state: &CollectorState, folder: &str) -> Result<(), StoreRequestError> {
    let store = &state.store;
    let ownership = StoreOwnership::from_records(&(state.records)());
    if let Some(id) = keys::workload_id(folder) {
        if with_timeout(LIST_TIMEOUT, is_owned_by_other_cluster(store, ownership.as_ref(), id))
            .await?
        {
            return Ok(());
        }
        if with_timeout(LIST_TIMEOUT, is_contested(store, ownership.as_ref(), id)).await? {
            warn!(
                "`{folder}` stays in the store, because an earlier release wrote it and another cluster may use the \
                 same folder: delete it by hand if none does"
            );
            return Ok(());
        }
    }

    let is_protected =
        move |key: &str| ownership.as_ref().is_some_and(|ownership| !ownership.may_delete(key));
    with_timeout(FOLDER_DELETE_TIMEOUT, store.delete_prefix(folder, is_protected)).await?;

    // Also remove the empty directories here, because users chose their names, which makes the
    // names user data.
    if folder.ends_with("/artifacts") || folder.starts_with("pipelines/") {
        store.remove_empty_folders(folder);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
