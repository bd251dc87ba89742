//! Moves ended records to the archive, and keeps the number of segments low. The archiver runs
//! alongside the leader, for one term.
//!
//! The archive consists of *segments* (objects in the store), which each coordinator loads into a
//! local *index*. Only this task changes the archive's *head* (its list of segments), one change at
//! a time. Segments are rewritten from other segments, never from the index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::NodeId;
use coordinator_core::records::{ArchiveHead, ArchiveSegment, ArchiveUpdate};
use coordinator_core::{RecordKey, VersionedRecord};
use history::records::RecordEntry;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::loader::ArchiveLoader;
use super::segments::{ArchiveError, SegmentStore, next_batch, run_blocking};
use crate::leader::leadership::{LeaderHandle, LeaderLoopEvent};
use crate::raft_node::RaftHandle;

/// How often the archiver checks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the archiver checks whether the index has loaded a segment.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A round starts without waiting for `archive_after` once there have been this many transactions
/// since the last round, or Raft has gained this many entries.
const EARLY_ARCHIVE_THRESHOLD: u64 = 5_000;
/// How long the other coordinators get to load a batch before it leaves Raft, so that a new leader
/// already has it.
const FOLLOWER_LOAD_GRACE: Duration = Duration::from_secs(2);
/// Deleted records stay in the store for this multiple of `archive_after`, because purging them
/// reads all segments.
const PURGE_DELAY_FACTOR: u32 = 288;
/// While nothing is being archived, the segments are checked at this multiple of `archive_after`.
const MAINTENANCE_INTERVAL_FACTOR: u32 = 12;

/// The leader's background task that archives records.
#[derive(Clone)]
pub(crate) struct Archiver {
    pub(crate) raft: RaftHandle,
    pub(crate) loader: Arc<ArchiveLoader>,
    /// How long a finished record stays in Raft (`coordinator.archive_after`).
    pub(crate) archive_after: Duration,
}

impl Archiver {
    /// Runs until the term ends.
    pub(crate) async fn run(self, leadership: LeaderHandle) {
        leadership.term_ended.run_until_cancelled(self.archive_loop(&leadership)).await;
    }

    async fn archive_loop(&self, leadership: &LeaderHandle) {
        let applied_index = || self.raft.records().applied_index();
        let mut last_round_at = Instant::now();
        let mut last_round_index = applied_index();
        let mut count_after_last_round = 0;
        let mut needs_retry = false;
        let mut last_warning = String::new();
        let mut maintained_at = None::<Instant>;

        loop {
            let recent_index = applied_index();
            let record_count = self.raft.records().count_all();
            tokio::time::sleep(CHECK_INTERVAL.min(self.archive_after).max(LOAD_POLL_INTERVAL))
                .await;
            let is_over_threshold = recent_index - last_round_index >= EARLY_ARCHIVE_THRESHOLD
                || record_count >= count_after_last_round + EARLY_ARCHIVE_THRESHOLD as usize;
            if !(needs_retry
                || is_over_threshold
                || last_round_at.elapsed() >= self.archive_after
                || self.loader.has_failed())
            {
                continue;
            }

            // Normally archive only records that have not changed since the previous round started.
            let version = if is_over_threshold { recent_index } else { last_round_index };
            last_round_at = Instant::now();
            last_round_index = applied_index();
            let round_result = self.archive_round(leadership, version).await;
            // Retry early only if archiving failed, not if maintenance did. While merging fails,
            // extra rounds would just add more unmerged segments.
            needs_retry = round_result.is_err();
            count_after_last_round = self.raft.records().count_all();

            let maintenance_interval =
                self.archive_after.saturating_mul(MAINTENANCE_INTERVAL_FACTOR);
            // `Ok(false)` means that the round wrote no segment.
            if matches!(round_result, Ok(false))
                && maintained_at.is_some_and(|time| time.elapsed() < maintenance_interval)
            {
                continue;
            }

            let result = async { self.maintain(leadership, round_result?).await }.await;
            maintained_at = result.is_ok().then(Instant::now);
            let failure = result.err().map(|error| error.to_string()).unwrap_or_default();
            if !failure.is_empty() {
                if failure != last_warning {
                    warn!("cannot read or write the archive of finished work: {failure}");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            last_warning = failure;
        }
    }

    /// Archives the ended records that have not changed since `version`. Returns whether a segment
    /// was written.
    async fn archive_round(
        &self,
        leadership: &LeaderHandle,
        version: u64,
    ) -> Result<bool, ArchiveError> {
        self.wait_until_loaded(leadership).await?;
        let records = self.raft.records();
        let finished_records =
            run_blocking(move || coordinator_core::archive::archivable_records(&records, version))
                .await?;
        let mut entries = finished_records.into_iter().filter_map(to_segment_entry);

        let mut has_written = false;
        let mut batches_to_evict = Vec::new();
        loop {
            let batch = next_batch(&mut entries);
            if batch.is_empty() {
                break;
            }
            batches_to_evict.push(batch.iter().map(|it| (entry_key(it), it.version)).collect());
            has_written |= self.append(leadership, batch).await?;
        }

        if has_written && !self.peer_ids().is_empty() {
            tokio::time::sleep(FOLLOWER_LOAD_GRACE).await;
        }
        for batch in batches_to_evict {
            commit(leadership, ArchiveUpdate::Evict(batch)).await?;
        }
        Ok(has_written)
    }

    /// Compacts the segments and checks that all exist. A missing segment would otherwise go
    /// unnoticed until the index is rebuilt.
    async fn maintain(
        &self,
        leadership: &LeaderHandle,
        has_grown: bool,
    ) -> Result<(), ArchiveError> {
        if self.head().segments.is_empty() {
            return Ok(());
        }
        while self.replace_lost_segment(leadership).await? {}
        self.compact(leadership, has_grown).await?;
        self.segments().check_present(&self.head()).await
    }

    /// Writes the records that the archive does not have yet, and returns whether there were any.
    async fn append(
        &self,
        leadership: &LeaderHandle,
        mut batch: Vec<RecordEntry>,
    ) -> Result<bool, ArchiveError> {
        let index = self.loader.index.clone();
        let batch = run_blocking(move || {
            let archived_version =
                |it: &RecordEntry| Some(index.get(&it.kind, &it.id).ok()??.version);
            batch.retain(|entry| archived_version(entry) != Some(entry.version));
            batch
        });
        let batch = batch.await?;
        if batch.is_empty() {
            return Ok(false);
        }

        if !self.loader.index.has_disk_space() {
            return Err(ArchiveError::other("not enough disk space for the index"));
        }
        // Each peer writes a witness object to prove that it uses the same store.
        for node in self.peer_ids() {
            self.segments().check_witness(node).await?;
        }

        let keys = batch.iter().map(entry_key).collect();
        let head = self.segments().append(&self.head(), batch).await?;
        commit(leadership, ArchiveUpdate::CommitSegments { head, batch: keys }).await?;
        self.wait_until_loaded(leadership).await.map(|()| true)
    }

    /// Waits until the index has all segments.
    async fn wait_until_loaded(&self, leadership: &LeaderHandle) -> Result<(), ArchiveError> {
        while self.loader.index.position() < self.head().last_batch() {
            if self.loader.has_failed() {
                if !self.replace_lost_segment(leadership).await? {
                    return Err(ArchiveError::other("the index is incomplete"));
                }
                tokio::time::sleep(2 * CHECK_INTERVAL).await;
            }
            tokio::time::sleep(LOAD_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Replaces a segment that a user has marked as lost with an empty one. Returns `false` if
    /// there is no such segment.
    async fn replace_lost_segment(&self, leadership: &LeaderHandle) -> Result<bool, ArchiveError> {
        let mut head = self.head();
        let Some((segment_index, cause)) = self.segments().find_lost_segment(&head).await? else {
            return Ok(false);
        };
        warn!("a user has marked a segment as lost: {cause}");
        head.segments[segment_index] =
            self.segments().write(&head, &head.segments[segment_index], Vec::new()).await?;
        head.has_lost_segments = true;
        commit(leadership, ArchiveUpdate::CommitSegments { head, batch: Vec::new() })
            .await
            .map(|()| true)
    }

    /// Merges small segments, and removes deleted records and the objects that the head no longer
    /// lists.
    async fn compact(
        &self,
        leadership: &LeaderHandle,
        has_grown: bool,
    ) -> Result<(), ArchiveError> {
        let previous_head = self.head();
        let mut head = previous_head.clone();
        let oldest_tombstone_ms =
            head.segments.iter().filter_map(|segment| segment.oldest_tombstone_ms).min();
        let age =
            oldest_tombstone_ms.map(|ms| Duration::from_millis(api::now_ms().saturating_sub(ms)));
        // Wait longer right after a new batch, which another coordinator may still be loading.
        let purge_delay =
            self.archive_after.saturating_mul(PURGE_DELAY_FACTOR * (1 + u32::from(has_grown)));
        if age.is_some_and(|age| age >= purge_delay) {
            self.purge(&mut head).await?;
        }

        while let Some(range) = head.next_merge_range() {
            let merged = self.merge(&head, range.clone()).await?;
            head.segments.splice(range, [merged]);
        }
        if head == previous_head {
            return Ok(());
        }

        let listed_keys = self.segments().list(&head).await?;
        commit(leadership, ArchiveUpdate::CommitSegments { head: head.clone(), batch: Vec::new() })
            .await?;
        self.segments().delete_unreferenced(&head, listed_keys).await
    }

    async fn merge(
        &self,
        head: &ArchiveHead,
        range: Range<usize>,
    ) -> Result<ArchiveSegment, ArchiveError> {
        let mut latest_entries = BTreeMap::new();
        for segment in &head.segments[range.clone()] {
            let entries = self.segments().read(head, segment).await?;
            latest_entries.extend(entries.into_iter().map(|entry| (entry_key(&entry), entry)));
        }

        let earliest_tombstone_ms =
            head.segments[range.clone()].iter().filter_map(|it| it.oldest_tombstone_ms).min();
        let template = ArchiveSegment {
            oldest_tombstone_ms: earliest_tombstone_ms,
            ..head.segments[range.end - 1].clone()
        };
        self.segments().write(head, &template, latest_entries.into_values().collect()).await
    }

    /// Rewrites the segments without tombstones and the records that they delete.
    async fn purge(&self, head: &mut ArchiveHead) -> Result<(), ArchiveError> {
        let mut deleted_keys = BTreeSet::new();
        for segment_index in (0..head.segments.len()).rev() {
            let segment = &head.segments[segment_index];
            if deleted_keys.is_empty() && segment.oldest_tombstone_ms.is_none() {
                continue;
            }

            let mut entries = self.segments().read(head, segment).await?;
            let original_len = entries.len();
            deleted_keys
                .extend(entries.iter().filter(|entry| entry.record.is_none()).map(entry_key));
            entries.retain(|entry| !deleted_keys.contains(&entry_key(entry)));
            if entries.len() < original_len {
                let rewritten_segment = self.segments().write(head, segment, entries).await?;
                head.purged_through = head.purged_through.max(rewritten_segment.last_batch);
                head.segments[segment_index] = rewritten_segment;
            }
        }

        info!(records = deleted_keys.len(), "removed deleted records from the archive");
        Ok(())
    }

    fn peer_ids(&self) -> Vec<NodeId> {
        self.raft.members().peer_ids(self.raft.status().node)
    }

    fn head(&self) -> ArchiveHead {
        ArchiveHead::clone(self.raft.records().archive_head())
    }

    fn segments(&self) -> &SegmentStore {
        &self.loader.segments
    }
}

/// Commits an archiving step. There is no timeout, because the next change must not begin while
/// this one may still be committed.
async fn commit(leadership: &LeaderHandle, step: ArchiveUpdate) -> Result<(), ArchiveError> {
    let (reply, committed) = oneshot::channel();
    let _ = leadership.inputs.send(LeaderLoopEvent::Archive { step, reply }).await;
    committed.await.map_err(|_| ArchiveError::other("the leader term has ended"))
}

fn entry_key(entry: &RecordEntry) -> RecordKey {
    RecordKey::new(&entry.kind, &entry.id)
}

/// Converts a record to a segment entry. Returns `None` for a record that is not JSON, which stays
/// in Raft.
fn to_segment_entry(
    (RecordKey { kind, id }, stored_record): (RecordKey, VersionedRecord),
) -> Option<RecordEntry> {
    let record =
        (!stored_record.is_tombstone()).then(|| serde_json::from_slice(&stored_record.json));
    Some(RecordEntry { kind, id, version: stored_record.version, record: record.transpose().ok()? })
}
