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
use api::{Spec, lock};
use coordinator_core::ownership::Ownership;
use coordinator_core::{Effect, RecordKey, Records, Write, stored_run};
use futures::future::join_all;
use serde::de::IgnoredAny;
use store::{Store, keys};
use tokio::sync::watch;
use tracing::warn;

use super::ownership::is_foreign;
use crate::leader::attempts::{AttemptError, in_time};
use crate::raft_node::RaftHandle;

/// The record kinds that get a description.
pub(crate) const RUN_KINDS: [&str; 2] = [KIND_JOB, KIND_COMMAND];
/// The owner kind used in a description's deletion marker.
const KIND_DESCRIPTION: &str = "description";
const WRITES_AT_ONCE: usize = 16;
const WRITE_WAIT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a client request or a shutdown waits for descriptions to be written.
const FLUSH_WAIT: Duration = Duration::from_secs(5);

/// Writes run descriptions during one leader term.
#[derive(Default)]
pub(crate) struct Descriptions {
    /// The runs whose description may be outdated, each with the number of its changes.
    pending: watch::Sender<BTreeMap<RecordKey, u64>>,
    /// The hash of each unfinished run's stored description. Saves writes, since most record
    /// changes do not affect the description.
    unfinished: Mutex<BTreeMap<RecordKey, blake3::Hash>>,
    is_failing: AtomicBool,
}

/// Returns the keys of the runs that a transaction changes.
pub(crate) fn changed_runs(writes: &[Write]) -> Vec<RecordKey> {
    let keys = writes.iter().filter_map(|write| match write {
        Write::Put { key, .. } | Write::Delete { key } => Some(key),
        _ => None,
    });
    keys.filter(|key| RUN_KINDS.contains(&key.kind.as_str())).cloned().collect()
}

/// If `effect` deletes a run, returns the effect that deletes its description. `records` must still
/// contain the run.
pub(crate) fn deletion_for(records: &Records, effect: &Effect) -> Option<Effect> {
    let Effect::Delete { owner, workload, model: None } = effect else { return None };
    let (_, run) = records.read::<Workload<Spec>>(&owner.kind, &owner.id).ok()??;
    stored_run::is_described(&run.spec).then(|| Effect::Delete {
        owner: RecordKey::new(KIND_DESCRIPTION, &owner.id),
        workload: workload.clone(),
        model: Some(keys::run_folder(&stored_run::stored_name(&run), &run.id)),
    })
}

impl Descriptions {
    /// Schedules these runs for an update. Call this after their changes are committed.
    pub(crate) fn mark_changed(&self, runs: Vec<RecordKey>) {
        self.pending.send_modify(|pending| {
            for run in runs {
                *pending.entry(run).or_default() += 1;
            }
        });
    }

    /// Returns whether the store describes any run of this cluster as unfinished.
    pub(crate) fn has_unfinished(&self) -> bool {
        !lock(&self.unfinished).is_empty()
    }

    /// If `record` shows that the run has ended, waits briefly for its description to be written.
    pub(crate) async fn flush_if_ended(&self, key: &RecordKey, record: &[u8]) {
        let is_pending = self.pending.borrow().contains_key(key);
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

        let mut pending = self.pending.subscribe();
        let written = pending.wait_for(|pending| match run {
            Some(run) => !pending.contains_key(run),
            None => pending.is_empty(),
        });
        let is_late = tokio::time::timeout(FLUSH_WAIT, written).await.is_err();
        self.is_failing.fetch_or(is_late, Ordering::Relaxed);
    }

    /// Writes descriptions for a whole term.
    pub(crate) async fn run(self: Arc<Self>, store: Store, raft: RaftHandle) {
        for kind in RUN_KINDS {
            self.mark_changed(raft.records().live(kind, "").map(|(key, _)| key.clone()).collect());
        }

        let mut changes = self.pending.subscribe();
        while changes.wait_for(|pending| !pending.is_empty()).await.is_ok() {
            let pending: Vec<_> = self.pending.borrow().clone().into_iter().collect();
            let mut failure = None;
            for batch in pending.chunks(WRITES_AT_ONCE) {
                let mut updates = Vec::new();
                for (run, change_count) in batch {
                    updates.push(self.update(&store, &raft, run, *change_count));
                }
                failure = join_all(updates).await.into_iter().find_map(Result::err).or(failure);
            }

            let was_failing = self.is_failing.swap(failure.is_some(), Ordering::Relaxed);
            if let Some(error) = failure {
                if !was_failing {
                    warn!(%error, "cannot describe runs in the store; trying again");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn update(
        &self,
        store: &Store,
        raft: &RaftHandle,
        key: &RecordKey,
        change_count: u64,
    ) -> Result<(), AttemptError> {
        match describe(raft, key)? {
            Some(run) => self.write(store, raft, key, &run).await?,
            None => drop(lock(&self.unfinished).remove(key)),
        }

        self.pending.send_modify(|pending| {
            if pending.get(key) == Some(&change_count) {
                pending.remove(key);
            }
        });
        Ok(())
    }

    async fn write(
        &self,
        store: &Store,
        raft: &RaftHandle,
        key: &RecordKey,
        run: &StoredRun,
    ) -> Result<(), AttemptError> {
        let json = serde_json::json!(run).to_string();
        let hash = blake3::hash(json.as_bytes());
        let stored_hash = lock(&self.unfinished).get(key).copied();
        if stored_hash == Some(hash) {
            return Ok(());
        }

        let own = Ownership::of(&raft.records());
        if stored_hash.is_none()
            && in_time(WRITE_WAIT, is_foreign(store, own.as_ref(), &key.id)).await?
        {
            return Ok(());
        }

        let object = keys::run_description(&run.name, &run.id);
        in_time(WRITE_WAIT, store.put(&object, json.into())).await?;

        // The run may have been deleted during the write.
        let is_in_raft = raft.records().get_live(&key.kind, &key.id).is_some();
        if !is_in_raft && describe(raft, key)?.is_none() {
            in_time(WRITE_WAIT, store.delete(&object)).await?;
        }

        let mut unfinished = lock(&self.unfinished);
        match run.state.is_terminal() {
            true => unfinished.remove(key),
            false => unfinished.insert(key.clone(), hash),
        };
        Ok(())
    }
}

/// Returns a run's current description, or `None` if the run needs none or was deleted.
fn describe(raft: &RaftHandle, key: &RecordKey) -> Result<Option<StoredRun>, AttemptError> {
    // Use a clone, so that the check below reports only archive errors from this call.
    let records = Records::clone(&raft.records());
    let found = records.read::<Workload<Spec>>(&key.kind, &key.id)?;
    let run = found.and_then(|(_, run)| stored_run::describe(&records, run));
    records.sound()?;
    Ok(run)
}
