//! Keeps an up-to-date JSON *description* of each run in the store, so that another cluster can
//! resume the run.
//!
//! Descriptions are written after the commit, and no decision waits for them. A new leader rewrites
//! them for all runs in Raft, because the previous leader may not have finished.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::protocol::stored::StoredRun;
use api::records::{KIND_JOB, Workload};
use api::spec::command::KIND_COMMAND;
use api::{WorkloadSpec, lock};
use coordinator_core::ownership::StoreOwnership;
use coordinator_core::{Effect, RecordKey, RecordWrite, Records, stored_run};
use futures::future::join_all;
use serde::de::IgnoredAny;
use store::{Store, keys};
use tokio::sync::watch;
use tracing::warn;

use super::checkpoint_pages::{self, LAST_PAGE_FIELD};
use super::ownership::is_owned_by_other_cluster;
use crate::leader::attempts::{StoreRequestError, with_timeout};
use crate::raft_node::RaftHandle;

/// The record kinds that get a description.
pub(crate) const RUN_KINDS: [&str; 2] = [KIND_JOB, KIND_COMMAND];
/// The owner kind used in a description's deletion marker.
const KIND_DESCRIPTION: &str = "description";
const MAX_CONCURRENT_WRITES: usize = 16;
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a client request or a shutdown waits for descriptions to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes run descriptions during one leader term.
#[derive(Default)]
pub(crate) struct RunDescriptionWriter {
    /// The runs whose description may be outdated, each with the number of its changes.
    pending_runs: watch::Sender<BTreeMap<RecordKey, u64>>,
    /// The hash of each unfinished run's stored description, used to skip redundant writes. Most
    /// record changes do not affect the description.
    unfinished_run_hashes: Mutex<BTreeMap<RecordKey, blake3::Hash>>,
    /// Whether the latest writes failed or timed out. While this is set, `flush` does not wait.
    is_failing: AtomicBool,
}

/// Returns the keys of the runs that a transaction changes.
pub(crate) fn changed_runs(writes: &[RecordWrite]) -> Vec<RecordKey> {
    let keys = writes.iter().filter_map(|write| match write {
        RecordWrite::Put { key, .. } | RecordWrite::Delete { key } => Some(key),
        _ => None,
    });
    keys.filter(|key| RUN_KINDS.contains(&key.kind.as_str())).cloned().collect()
}

/// If `effect` deletes a run, returns the effect that deletes its description. `records` must still
/// contain the run.
pub(crate) fn description_deletion_for(records: &Records, effect: &Effect) -> Option<Effect> {
    let Effect::Delete { owner, workload, model: None } = effect else { return None };
    let (_, run) = records.read::<Workload<WorkloadSpec>>(&owner.kind, &owner.id).ok()??;
    stored_run::needs_description(&run.spec).then(|| Effect::Delete {
        owner: RecordKey::new(KIND_DESCRIPTION, &owner.id),
        workload: workload.clone(),
        // `model` names the one folder to delete, which here is the description's folder.
        model: Some(keys::run_folder(&stored_run::stored_name(&run), &run.id)),
    })
}

impl RunDescriptionWriter {
    /// Schedules these runs for an update. Call this after their changes are committed.
    pub(crate) fn mark_changed(&self, runs: Vec<RecordKey>) {
        self.pending_runs.send_modify(|pending_runs| {
            for run in runs {
                *pending_runs.entry(run).or_default() += 1;
            }
        });
    }

    /// Returns whether the store describes any run of this cluster as unfinished.
    pub(crate) fn has_unfinished_runs(&self) -> bool {
        !lock(&self.unfinished_run_hashes).is_empty()
    }

    /// If `record` shows that the run has ended, waits briefly for its description to be written.
    pub(crate) async fn flush_if_ended(&self, key: &RecordKey, record: &[u8]) {
        let is_pending = self.pending_runs.borrow().contains_key(key);
        let has_ended = |run: Workload<IgnoredAny>| run.status.phase.is_terminal();
        if is_pending && serde_json::from_slice(record).is_ok_and(has_ended) {
            self.flush(Some(key)).await;
        }
    }

    /// Waits briefly for one run's description to be written, or for all of them if `run` is
    /// `None`.
    pub(crate) async fn flush(&self, run: Option<&RecordKey>) {
        if self.is_failing.load(Ordering::Relaxed) {
            return;
        }

        let mut pending_runs = self.pending_runs.subscribe();
        let wait_for_write = pending_runs.wait_for(|pending_runs| match run {
            Some(run) => !pending_runs.contains_key(run),
            None => pending_runs.is_empty(),
        });
        let timed_out = tokio::time::timeout(FLUSH_TIMEOUT, wait_for_write).await.is_err();
        self.is_failing.fetch_or(timed_out, Ordering::Relaxed);
    }

    /// Writes descriptions for a whole term.
    pub(crate) async fn run(self: Arc<Self>, store: Store, raft: RaftHandle) {
        for kind in RUN_KINDS {
            self.mark_changed(
                raft.records().list_live(kind, "").map(|(key, _)| key.clone()).collect(),
            );
        }

        let mut changes = self.pending_runs.subscribe();
        while changes.wait_for(|pending_runs| !pending_runs.is_empty()).await.is_ok() {
            let pending_runs: Vec<_> = self.pending_runs.borrow().clone().into_iter().collect();
            let mut failure = None;
            for batch in pending_runs.chunks(MAX_CONCURRENT_WRITES) {
                let mut updates = Vec::new();
                for (run, change_count) in batch {
                    updates.push(self.update_description(&store, &raft, run, *change_count));
                }
                failure = join_all(updates).await.into_iter().find_map(Result::err).or(failure);
            }

            let was_failing = self.is_failing.swap(failure.is_some(), Ordering::Relaxed);
            if let Some(error) = failure {
                if !was_failing {
                    warn!(%error, "cannot write run descriptions to the store; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn update_description(
        &self,
        store: &Store,
        raft: &RaftHandle,
        key: &RecordKey,
        change_count: u64,
    ) -> Result<(), StoreRequestError> {
        match build_description(raft, key)? {
            Some(run) => self.write_description(store, raft, key, run).await?,
            None => drop(lock(&self.unfinished_run_hashes).remove(key)),
        }

        // A run that changed again during the write stays pending.
        self.pending_runs.send_modify(|pending_runs| {
            if pending_runs.get(key) == Some(&change_count) {
                pending_runs.remove(key);
            }
        });
        Ok(())
    }

    async fn write_description(
        &self,
        store: &Store,
        raft: &RaftHandle,
        key: &RecordKey,
        mut run: StoredRun,
    ) -> Result<(), StoreRequestError> {
        let pages = checkpoint_pages::split_off_run(&mut run);
        let mut document = serde_json::json!(run);
        if let Some(last_page) = pages.last() {
            document[LAST_PAGE_FIELD] = last_page.hash.as_str().into();
        }
        let json = document.to_string();
        let hash = blake3::hash(json.as_bytes());
        let stored_hash = lock(&self.unfinished_run_hashes).get(key).copied();
        if stored_hash == Some(hash) {
            return Ok(());
        }

        let ownership = StoreOwnership::from_records(&raft.records());
        if stored_hash.is_none()
            && with_timeout(
                WRITE_TIMEOUT,
                is_owned_by_other_cluster(store, ownership.as_ref(), &key.id),
            )
            .await?
        {
            return Ok(());
        }

        let pages_folder = checkpoint_pages::folder(&run);
        with_timeout(WRITE_TIMEOUT, checkpoint_pages::write_missing(store, &pages_folder, &pages))
            .await?;
        let object_key = keys::run_description(&run.name, &run.id);
        with_timeout(WRITE_TIMEOUT, store.put(&object_key, json.into())).await?;

        // The run may have been deleted during the write.
        let is_in_raft = raft.records().get_live(&key.kind, &key.id).is_some();
        if !is_in_raft && build_description(raft, key)?.is_none() {
            with_timeout(WRITE_TIMEOUT, store.delete(&object_key)).await?;
            with_timeout(WRITE_TIMEOUT, store.delete_prefix(&pages_folder, |_| false)).await?;
        }

        let mut unfinished_run_hashes = lock(&self.unfinished_run_hashes);
        match run.state.is_terminal() {
            true => unfinished_run_hashes.remove(key),
            false => unfinished_run_hashes.insert(key.clone(), hash),
        };
        Ok(())
    }
}

/// Returns a run's current description, or `None` if the run needs none or was deleted.
fn build_description(
    raft: &RaftHandle,
    key: &RecordKey,
) -> Result<Option<StoredRun>, StoreRequestError> {
    // `Records` remembers failed reads of archived records. A clone starts without such errors, so
    // the check below reports only those from this call.
    let records = Records::clone(&raft.records());
    let record = records.read::<Workload<WorkloadSpec>>(&key.kind, &key.id)?;
    let run = record.and_then(|(_, run)| stored_run::describe_run(&records, run));
    records.check_archive_reads()?;
    Ok(run)
}
