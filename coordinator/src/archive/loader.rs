//! Loads the archive of finished records into this coordinator's local index, and serves the
//! decision core's archive reads from that index.
//!
//! The archive's *head* lists its *segments*, which are objects holding numbered batches of
//! records. The index's *position* is the last batch that it has loaded.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;
use coordinator_core::records::{Archive, ArchiveHead, ArchiveSegment, KIND_ARCHIVE};
use coordinator_core::{RecordKey, VersionedRecord};
use history::records::RecordEntry;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::segments::{ArchiveError, SegmentStore, run_blocking};
use crate::index::RecordIndex;
use crate::raft_node::RaftHandle;

/// How often the loader checks the head for new segments.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The id of the [`LoadState`] record in the index.
const LOAD_STATE_ID: &str = "loaded";

/// The index's record of the last segment that it loaded.
#[derive(Serialize, Deserialize)]
struct LoadState {
    #[serde(rename = "mark")]
    origin_nonce: String,
    /// The head's purge position when the segment was loaded.
    #[serde(rename = "purged")]
    purged_through: u64,
    /// The head's store move counter when the segment was loaded.
    #[serde(default)]
    #[serde(rename = "moved")]
    move_count: u64,
}

/// A coordinator's local copy of the archive.
pub(crate) struct ArchiveLoader {
    pub(super) index: RecordIndex,
    pub(super) segments: SegmentStore,
    /// Whether the index is known to belong to this cluster's history.
    is_verified: Mutex<bool>,
    /// The error from the last load attempt. Empty if that attempt succeeded.
    last_error: Mutex<String>,
}

impl ArchiveLoader {
    pub(crate) fn new(index: RecordIndex, segments: SegmentStore) -> Arc<Self> {
        Arc::new(Self {
            index,
            segments,
            is_verified: Mutex::default(),
            last_error: Mutex::default(),
        })
    }

    /// Runs until `shutdown`. With `writes_witness`, it also writes an object that shows the other
    /// coordinators that this one shares their store.
    pub(crate) async fn run(
        self: Arc<Self>,
        raft: RaftHandle,
        writes_witness: bool,
        shutdown: CancellationToken,
    ) {
        let write_witness = async {
            // The only coordinator of a cluster needs no witness. A coordinator that is waiting to
            // be added has an empty member list, and does write one.
            let _ = raft.watch_members().wait_for(|members| members.members.len() != 1).await;
            // Errors are not logged here, because the leader reports a missing witness.
            while writes_witness && self.segments.write_witness(raft.status().node).await.is_err() {
                tokio::time::sleep(10 * RETRY_DELAY).await;
            }
        };

        shutdown
            .run_until_cancelled(async { tokio::join!(write_witness, self.load_loop(&raft)) })
            .await;
    }

    async fn load_loop(self: &Arc<Self>, raft: &RaftHandle) {
        // When the index began to lack needed records.
        let mut behind_since: Option<Instant> = None;
        let mut last_warning = String::new();
        loop {
            let head = Arc::clone(raft.records().archive_head());
            let position = self.index.position();
            if position < head.evicted_through {
                behind_since.get_or_insert_with(Instant::now);
            } else if let Some(since) = behind_since.take() {
                let seconds = format!("{:.1}", since.elapsed().as_secs_f64());
                info!(%seconds, "the index has all archived records");
            }

            let result = self.load_next(&head).await;
            // If the head has changed, the segment may just have been merged away. Retry with the
            // new head.
            if result.is_err() && *raft.records().archive_head() != head {
                continue;
            }

            let failure = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
            let previous_failure = std::mem::replace(&mut *lock(&self.last_error), failure.clone());
            // Warn only about persistent errors. A starting coordinator has an old head at first,
            // and fails to read segments that have since been merged.
            let status = raft.status();
            let is_persistent =
                status.is_leader || (previous_failure == failure && status.leader.is_some());
            if result.is_ok() {
                last_warning.clear();
            } else if is_persistent && last_warning != failure {
                warn!("cannot load archived records: {failure}");
                last_warning.clone_from(&failure);
                self.index.report_stall(failure);
            }

            match result {
                Ok(true) if behind_since.is_some() => {
                    let position = self.index.position();
                    let last_batch_number = head.last_batch();
                    info!("building the index: batch {position} of {last_batch_number}");
                }
                Ok(true) => {}
                Ok(false) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Loads the next segment. Returns `false` if there is nothing to load.
    async fn load_next(self: &Arc<Self>, head: &Arc<ArchiveHead>) -> Result<bool, ArchiveError> {
        // `false`: this coordinator's head may be outdated.
        if !self.verify_index(head, false).await? {
            return Ok(false);
        }

        let from_position = self.index.position();
        let Some(segment) = head.segments.iter().find(|segment| segment.last_batch > from_position)
        else {
            return Ok(false);
        };

        let entries = self.segments.read(head, segment).await?;
        let loader = Arc::clone(self);
        let segment = segment.clone();
        let head = Arc::clone(head);
        run_blocking(move || loader.load_segment(from_position, segment, &head, entries))
            .await?
            .map(|()| true)
    }

    fn load_segment(
        &self,
        from_position: u64,
        ArchiveSegment { last_batch: last_batch_number, origin_nonce, .. }: ArchiveSegment,
        &ArchiveHead { purged_through, move_count, .. }: &ArchiveHead,
        entries: Vec<RecordEntry>,
    ) -> Result<(), ArchiveError> {
        // A purge removes deleted records and their tombstones from the segments. An index that was
        // partly loaded before the purge would never see those tombstones, so rebuild it.
        if (1..purged_through).contains(&from_position)
            && self.load_state().is_none_or(|it| it.purged_through != purged_through)
        {
            return self.index.clear().map_err(ArchiveError::other);
        }

        let json = serde_json::to_vec(&LoadState { origin_nonce, purged_through, move_count })
            .map_err(ArchiveError::other)?;
        let state_record = VersionedRecord { version: last_batch_number, json: json.into() };
        let entries = entries.into_iter().map(|RecordEntry { kind, id, version, record }| {
            let record =
                record.map(|it| VersionedRecord { version, json: it.get().as_bytes().into() });
            (RecordKey { kind, id }, record)
        });
        let entries =
            entries.chain([(RecordKey::new(KIND_ARCHIVE, LOAD_STATE_ID), Some(state_record))]);
        self.index.load(from_position, last_batch_number, entries).map_err(ArchiveError::other)
    }

    fn load_state(&self) -> Option<LoadState> {
        serde_json::from_slice(&self.index.get(KIND_ARCHIVE, LOAD_STATE_ID).ok()??.json).ok()
    }

    /// Clears the index unless the last segment that it loaded is in `head`. They can differ after
    /// a backup is restored.
    ///
    /// Returns `false` if it is too early to tell: the index is ahead of `head`, which may be
    /// outdated on a starting coordinator. Pass `is_head_current` to rule that out.
    pub(crate) async fn verify_index(
        self: &Arc<Self>,
        head: &Arc<ArchiveHead>,
        is_head_current: bool,
    ) -> Result<bool, ArchiveError> {
        if head.move_count > 0 {
            let loader = Arc::clone(self);
            let move_count = head.move_count;
            run_blocking(move || loader.clear_index_if_store_moved(move_count)).await??;
        }

        if self.is_verified.try_lock().is_ok_and(|is_verified| *is_verified) {
            return Ok(true);
        }

        let loader = Arc::clone(self);
        let head = Arc::clone(head);
        let verify = move || {
            let mut is_verified = lock(&loader.is_verified);
            let position = loader.index.position();
            if *is_verified || (position > head.last_batch() && !is_head_current) {
                return Ok(*is_verified);
            }

            let origin_nonce = loader.load_state().map(|state| state.origin_nonce);
            let is_last_loaded = |it: &ArchiveSegment| {
                it.last_batch == position && origin_nonce.as_ref() == Some(&it.origin_nonce)
            };
            if position > 0 && !head.segments.iter().any(is_last_loaded) {
                info!(
                    "the index does not end with a segment of the archive, so it is being rebuilt"
                );
                loader.index.clear().map_err(ArchiveError::other)?;
            }

            *is_verified = true;
            Ok(true)
        };
        run_blocking(verify).await?
    }

    fn clear_index_if_store_moved(&self, move_count: u64) -> Result<(), ArchiveError> {
        if self.load_state().is_some_and(|state| state.move_count < move_count) {
            info!("the store has moved, so the index is being rebuilt");
            self.index.clear().map_err(ArchiveError::other)?;
        }
        Ok(())
    }

    pub(super) fn has_failed(&self) -> bool {
        !lock(&self.last_error).is_empty()
    }
}

impl fmt::Debug for ArchiveLoader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Loader({})", self.index.position())
    }
}

impl Archive for ArchiveLoader {
    fn check_loaded_through(&self, batch_number: u64) -> Result<(), String> {
        let position = self.index.position();
        if position >= batch_number {
            return Ok(());
        }
        Err(match &*lock(&self.last_error) {
            failure if failure.is_empty() => {
                format!("the index is being built (batch {position} of {batch_number}): try again")
            }
            failure => failure.clone(),
        })
    }

    fn get(&self, kind: &str, id: &str) -> Result<Option<VersionedRecord>, String> {
        self.index.get(kind, id).map_err(|error| error.to_string())
    }

    fn list(
        &self,
        kind: &str,
        prefix: &str,
        start_id: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, VersionedRecord)>, String> {
        self.index.list(kind, prefix, start_id, limit).map_err(|error| error.to_string())
    }

    fn children(&self, parent: &RecordKey, limit: usize) -> Result<Vec<RecordKey>, String> {
        self.index
            .keys_where("parent", &parent.to_string(), limit)
            .map_err(|error| error.to_string())
    }

    fn experiment_members(&self, experiment: &str, limit: usize) -> Result<Vec<RecordKey>, String> {
        self.index.keys_where("experiment", experiment, limit).map_err(|error| error.to_string())
    }

    fn ended_before(
        &self,
        kind: &str,
        cutoff_ms: u64,
        limit: usize,
    ) -> Result<Vec<RecordKey>, String> {
        self.index.ended_before(kind, cutoff_ms, limit).map_err(|error| error.to_string())
    }
}
