//! The archive's manifest (its *head*), and the trait for reading archived records. Finished
//! records leave Raft in numbered batches, which are stored in segment objects. Each coordinator
//! loads the segments into a local *index* for lookups.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::transaction::RecordKey;

/// The record kind of the [`ArchiveHead`].
pub const KIND_ARCHIVE: &str = "archive";
/// The id of the single archive head record.
pub const ARCHIVE_HEAD_ID: &str = "head";

/// Segments are merged up to this size, before compression.
const MAX_MERGED_BYTES: u64 = 32 << 20;
/// The newest segments are merged once there are this many.
const MIN_TAIL_SEGMENTS_TO_MERGE: usize = 8;

/// The archive's manifest. A segment is part of the archive only if it is listed here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveHead {
    /// The folder that holds the segments. Clusters that share a store use different folders.
    pub folder: String,
    /// The segments, oldest first. Records in later segments override earlier ones.
    pub segments: Vec<ArchiveSegment>,
    /// Batches up to this number have been evicted from Raft. Later batches are still in Raft too.
    #[serde(rename = "needed")]
    pub evicted_through: u64,
    /// Batches up to this number have had their tombstones purged. An index that loaded only some
    /// of them must be rebuilt.
    #[serde(rename = "purged")]
    pub purged_through: u64,
    /// The kinds that have archived records.
    pub kinds: BTreeSet<String>,
    /// Whether a user has given up on a lost segment. Its records are gone, so the absence of a
    /// record no longer proves that a name was never used.
    #[serde(rename = "has_lost")]
    pub has_lost_segments: bool,
    /// How often the store has moved. An index that has seen fewer moves holds stale URIs, and must
    /// be rebuilt.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "moved")]
    pub move_count: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// An object in the store with the records of consecutive batches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveSegment {
    /// The number of the segment's last batch, starting at 1.
    #[serde(rename = "last")]
    pub last_batch: u64,
    /// A part of the object key that no other writer chooses.
    pub nonce: String,
    /// The nonce with which the last batch was first written, used to detect an index built from a
    /// different history.
    #[serde(rename = "mark")]
    pub origin_nonce: String,
    /// The total size of the segment's records.
    pub bytes: u64,
    /// When the oldest tombstone was written, if there is one.
    #[serde(rename = "deleted_ms")]
    pub oldest_tombstone_ms: Option<u64>,
    /// The store moves since the segment was written, oldest first. Its records still hold the old
    /// URIs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<StoreMove>,
}

/// A move between two stores, given as URIs without a trailing slash. See `store_move.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreMove {
    /// The previous store's URI.
    pub from: String,
    /// The new store's URI.
    pub to: String,
}

impl ArchiveHead {
    /// Returns the number of the newest batch, or 0 if there is none.
    pub fn last_batch(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.last_batch)
    }

    /// Returns a range of segments worth merging. Its first segment is no larger than the rest
    /// combined, so each record is rewritten only a few times.
    pub fn next_merge_range(&self) -> Option<Range<usize>> {
        (0..self.segments.len()).find_map(|start| {
            let cumulative_bytes = self.segments[start..].iter().scan(0, |sum, segment| {
                *sum += segment.bytes;
                Some(*sum)
            });
            let (last_offset, merged_bytes) =
                cumulative_bytes.take_while(|sum| *sum <= MAX_MERGED_BYTES).enumerate().last()?;

            let range = start..start + last_offset + 1;
            let min_segments =
                if range.end == self.segments.len() { MIN_TAIL_SEGMENTS_TO_MERGE } else { 2 };
            (range.len() >= min_segments && 2 * self.segments[start].bytes <= merged_bytes)
                .then_some(range)
        })
    }
}

/// A change to the archive. The caller must wait for each update to commit before requesting the
/// next.
#[derive(Clone, Debug)]
pub enum ArchiveUpdate {
    /// Registers newly written segments.
    CommitSegments {
        /// The new head, which lists the segments.
        head: ArchiveHead,
        /// The records of the new batch, if there is one.
        batch: Vec<RecordKey>,
    },
    /// Evicts these record versions from Raft. They must be in the head's segments, and the
    /// leader's index must have loaded all segments.
    Evict(Vec<(RecordKey, u64)>),
}

/// Read access to the archived records that a coordinator has loaded. Errors explain why they
/// cannot be read.
#[allow(clippy::missing_errors_doc, reason = "said above")]
pub trait Archive: fmt::Debug + Send + Sync {
    /// Checks that all batches up to this number are loaded.
    fn check_loaded_through(&self, batch_number: u64) -> Result<(), String>;
    /// Returns a record's version and content.
    fn get(&self, kind: &str, id: &str) -> Result<Option<super::VersionedRecord>, String>;
    /// Returns up to `limit` records whose ids start with `prefix`, beginning at `start_id`.
    fn list(
        &self,
        kind: &str,
        prefix: &str,
        start_id: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, super::VersionedRecord)>, String>;
    /// Returns up to `limit` children of a record.
    fn children(&self, parent: &RecordKey, limit: usize) -> Result<Vec<RecordKey>, String>;
    /// Returns up to `limit` records that belong to the experiment with this id.
    fn experiment_members(&self, experiment: &str, limit: usize) -> Result<Vec<RecordKey>, String>;
    /// Returns up to `limit` records that finished before `cutoff_ms`, oldest first.
    fn ended_before(
        &self,
        kind: &str,
        cutoff_ms: u64,
        limit: usize,
    ) -> Result<Vec<RecordKey>, String>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_bounds_segment_count_and_write_amplification() {
        for batch_bytes in [300, 50 << 10, 3 << 20, 8 << 20] {
            let mut head = ArchiveHead::default();
            let mut rewritten_bytes = 0;
            let batches = 2_000;
            for last_batch in 1..=batches {
                let (nonce, origin_nonce, oldest_tombstone_ms, moves) = Default::default();
                head.segments.push(ArchiveSegment {
                    last_batch,
                    nonce,
                    origin_nonce,
                    bytes: batch_bytes,
                    oldest_tombstone_ms,
                    moves,
                });
                while let Some(range) = head.next_merge_range() {
                    let bytes = head.segments[range.clone()].iter().map(|it| it.bytes).sum();
                    assert!(bytes <= MAX_MERGED_BYTES);
                    rewritten_bytes += bytes;
                    let merged = ArchiveSegment { bytes, ..head.segments[range.end - 1].clone() };
                    head.segments.splice(range, [merged]);
                }
            }

            let total_bytes = batch_bytes * batches;
            let count = head.segments.len() as u64;
            assert!(
                count <= 3 * total_bytes / MAX_MERGED_BYTES + 24,
                "{count} segments of {batch_bytes}"
            );
            assert!(rewritten_bytes <= 8 * total_bytes, "{rewritten_bytes} of {total_bytes}");
        }
    }
}
