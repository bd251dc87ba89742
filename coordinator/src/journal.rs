//! A write-ahead journal for the metric points that runs log. The points never enter Raft.
//!
//! The leader writes all queued requests to the store as one journal object, and then acknowledges
//! them (`append.rs`). The points stay in memory, where reads find them (`pending.rs`). Every few
//! seconds the leader writes them to their runs' *segments* (the permanent metric files), and
//! commits each metric's latest value to the run's record. Only then does it delete the journal
//! objects (`flush.rs`). A new leader replays the remaining objects. Duplicate points count once,
//! so every step is safe to repeat.

mod append;
mod flush;
mod objects;
mod pending;
mod runs;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::protocol::command::Command;
use api::tracking::{KIND_RUN, Measurement, RUN_KINDS};
use coordinator_core::{RecordKey, VersionedRecord};
use history::metrics::logged::PointsByMetric;
use store::Store;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use self::append::AppendRequest;
pub(crate) use self::objects::{assign_folder, folder_name};
pub(crate) use self::pending::MAX_BUFFER_MS;
use self::pending::PendingPoints;
use crate::leader::leadership::LeaderHandle;
use crate::raft_node::RaftHandle;
use crate::rpc::reply::get_record;

/// Maximum number of requests queued for the next write. Further requests are rejected.
const MAX_QUEUED_APPENDS: usize = 64;
/// How long after the start of a term reads wait for the journal to be replayed.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on record bytes in a transaction that commits latest values. A single record may
/// exceed it.
const TARGET_TRANSACTION_BYTES: usize = 1 << 20;

/// Each metric's latest point, compared by step, then time, then value.
pub(crate) type LatestMetrics = BTreeMap<String, Measurement>;

/// The metrics journal for one leader term.
pub(crate) struct MetricsJournal {
    store: Store,
    raft: RaftHandle,
    /// The Raft term.
    term: u64,
    term_started_at: Instant,
    /// The result of replaying previous leaders' objects. `None` until it is known.
    replay_result: watch::Sender<Option<Result<(), String>>>,
    pending: Mutex<PendingPoints>,
    /// The keys of the objects that cannot be read.
    damaged_keys: Mutex<BTreeSet<String>>,
    appends: mpsc::Sender<AppendRequest>,
    /// Triggers an early flush.
    flush_requested: Notify,
    /// Lets concurrent reads share one commit.
    commit_lock: tokio::sync::Mutex<()>,
}

/// The receiving end of the append queue, to be passed to `tasks::start`.
pub(crate) struct AppendReceiver(mpsc::Receiver<AppendRequest>);

impl MetricsJournal {
    pub(crate) fn new(store: Store, raft: RaftHandle) -> (Arc<Self>, AppendReceiver) {
        let (appends, receiver) = mpsc::channel(MAX_QUEUED_APPENDS);
        let term = raft.status().term;

        let journal = Self {
            store,
            raft,
            term,
            term_started_at: Instant::now(),
            replay_result: watch::Sender::new(None),
            pending: Mutex::default(),
            damaged_keys: Mutex::default(),
            appends,
            flush_requested: Notify::new(),
            commit_lock: tokio::sync::Mutex::default(),
        };
        (Arc::new(journal), AppendReceiver(receiver))
    }

    /// Returns a record. A run's record includes the latest values of all acknowledged points.
    pub(crate) async fn get_record(&self, key: &RecordKey) -> Result<VersionedRecord, Status> {
        let is_run = self.prepare_read(&[&key.kind]).await?;

        // Read the pending values before the record. In the other order, a concurrent flush could
        // move them into the record between the two reads, and they would be missed.
        let latest =
            if is_run { lock(&self.pending).latest_of(&key.id) } else { LatestMetrics::new() };
        let mut record = get_record(&self.raft.records(), key)?;
        if !latest.is_empty() {
            let json = runs::merge_latest_metrics(&record.json, latest);
            record.json = json.map_err(|error| Status::internal(error.to_string()))?.into();
        }
        Ok(record)
    }

    /// Updates the records of these kinds to reflect all acknowledged points.
    pub(crate) async fn prepare_list(
        &self,
        leadership: &LeaderHandle,
        kinds: &[impl AsRef<str> + Sync],
    ) -> Result<(), Status> {
        if self.prepare_read(kinds).await? {
            // The result `false` (the archive is unreadable) can be ignored, because any list that
            // needs the affected runs will fail for the same reason.
            self.commit_latest(leadership).await?;
        }
        Ok(())
    }

    /// Returns a run's points that may not be in its segments yet. Call this after
    /// [`Self::wait_for_replay`], and before listing the segments.
    pub(crate) fn unflushed_points(&self, run: &str) -> PointsByMetric {
        lock(&self.pending).points_of(run)
    }

    /// Returns the warning to show with metric curves while a journal object is damaged. It applies
    /// to all runs, because there is no way to tell whose points the object held.
    pub(crate) fn damage_warning(&self) -> Option<String> {
        let key = lock(&self.damaged_keys).first()?.clone();
        Some(format!(
            "metric points for this or other runs may be missing: `{key}` in the store is \
             damaged, or a newer release wrote it; restore or delete it"
        ))
    }

    /// Waits briefly until previous leaders' objects have been replayed.
    pub(crate) async fn wait_for_replay(&self) -> Result<(), Status> {
        let mut replay_result = self.replay_result.subscribe();
        // The match below handles a timeout.
        let _ = timeout_at(
            self.term_started_at + REPLAY_TIMEOUT,
            replay_result.wait_for(Option::is_some),
        )
        .await;

        let reason = match &*replay_result.borrow() {
            Some(Ok(())) => return Ok(()),
            Some(Err(reason)) => reason.clone(),
            None => "try again".to_owned(),
        };
        Err(Status::unavailable(format!(
            "the leader has not read the logged metrics yet: {reason}"
        )))
    }

    /// Returns whether these record kinds can include runs, and if so waits for the replay. A
    /// failed replay is an error only for `KIND_RUN`, so that workloads stay readable while the
    /// store is down.
    async fn prepare_read(&self, kinds: &[impl AsRef<str> + Sync]) -> Result<bool, Status> {
        if !kinds.iter().any(|kind| RUN_KINDS.contains(&kind.as_ref())) {
            return Ok(false);
        }

        match self.wait_for_replay().await {
            Err(status) if kinds.iter().any(|kind| kind.as_ref() == KIND_RUN) => Err(status),
            _ => Ok(true),
        }
    }

    /// Commits the latest values to the records. Returns `false` if some must wait because the
    /// archive is unreadable.
    async fn commit_latest(&self, leadership: &LeaderHandle) -> Result<bool, Status> {
        let _commit_guard = self.commit_lock.lock().await;
        let mut updates = lock(&self.pending).all_latest();
        if updates.is_empty() {
            return Ok(true);
        }

        let update_count = updates.len();
        let records = self.raft.records();
        let mut transactions = Vec::<BTreeMap<_, _>>::new();
        let mut transaction_bytes = 0;
        // Keep the updates that will be marked as committed. An unreadable run stays pending.
        // Deleted runs and serving replicas need no commit.
        updates.retain(|(run, latest)| {
            let Ok(record) = runs::find(&records, run.as_str()) else { return false };
            let is_run = records.get_live(api::records::KIND_REPLICAS, run.as_str()).is_none();
            let Some(record) = record.filter(|_| is_run) else { return true };

            let size = record.json.len() + runs::max_json_bytes(latest);
            transaction_bytes += size;
            let entry = (run.to_string(), latest.clone());
            match transactions.last_mut().filter(|_| transaction_bytes <= TARGET_TRANSACTION_BYTES)
            {
                Some(runs) => runs.extend([entry]),
                None => {
                    transactions.push([entry].into());
                    transaction_bytes = size;
                }
            }
            true
        });

        for runs in transactions {
            let id = format!("journal-{}", store::nonce());
            match leadership
                .request(api::caller::Caller::with_cluster_token(""), Command::Measure { runs }, id)
                .await
            {
                // The runs may have been deleted meanwhile.
                Err(status) if status.code() != Code::NotFound => return Err(status),
                _ => {}
            }
        }

        lock(&self.pending).mark_committed(&updates);
        Ok(updates.len() == update_count)
    }
}
