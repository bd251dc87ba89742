//! The one record that names the segments of the archive, and the index through which they are read.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::transaction::RecordKey;

/// Kind of the [`Head`].
pub const KIND_ARCHIVE: &str = "archive";
/// Its id.
pub const HEAD: &str = "head";

/// Segments are merged up to this size, before compression.
const MERGED_BYTES_MAX: u64 = 32 << 20;
/// The newest segments are merged when there are so many.
const MERGED_AT: usize = 8;

/// What the archive consists of. A segment counts only when the head names it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Head {
    /// The folder of the segments. Clusters that share a store have different ones.
    pub folder: String,
    /// From the oldest to the newest. A later one replaces records of earlier ones.
    pub segments: Vec<Segment>,
    /// The records of the batches up to this number have left Raft. Those of later ones are still in it.
    pub needed: u64,
    /// The batches up to this number have lost their tombstones. An index that has only some of them must begin again.
    pub purged: u64,
    /// The kinds that have archived records.
    pub kinds: BTreeSet<String>,
    /// Whether a user has given up a segment. Then a name without a record may have been used.
    pub has_lost: bool,
    /// How often the store has moved. An index that has seen fewer moves has former addresses, and must begin again.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moved: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// An object in the store with the records of consecutive batches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Segment {
    /// The number of its last batch, counted from 1.
    pub last: u64,
    /// A part of its key that no other writer chooses.
    pub nonce: String,
    /// The nonce with which its last batch was first written. It tells the index of another history.
    pub mark: String,
    /// The size of its records.
    pub bytes: u64,
    /// When its oldest tombstone was written, if it has one.
    pub deleted_ms: Option<u64>,
    /// The moves to another store since it was written, the oldest first. Its records still have the former addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<Move>,
}

/// The addresses of two stores, without a slash at the end. `moved.rs` carries it out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The former store.
    pub from: String,
    /// The new one.
    pub to: String,
}

impl Head {
    /// The number of the newest batch; 0 before the first.
    pub fn last(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.last)
    }

    /// Segments that are worth merging. The first is not larger than the others together, so a record is rewritten only
    /// a few times.
    pub fn to_merge(&self) -> Option<Range<usize>> {
        (0..self.segments.len()).find_map(|from| {
            let sums = self.segments[from..].iter().scan(0, |sum, segment| {
                *sum += segment.bytes;
                Some(*sum)
            });
            let (more, sum) = sums.take_while(|sum| *sum <= MERGED_BYTES_MAX).enumerate().last()?;
            let run = from..from + more + 1;
            let least = if run.end == self.segments.len() { MERGED_AT } else { 2 };
            (run.len() >= least && 2 * self.segments[from].bytes <= sum).then_some(run)
        })
    }
}

/// A change of the archive. The caller waits for the commit of one before it asks for the next.
#[derive(Clone, Debug)]
pub enum Archiving {
    /// Segments were written.
    Record {
        /// The head that names them.
        head: Head,
        /// The records of the new batch, if there is one.
        batch: Vec<RecordKey>,
    },
    /// The segments of the head have these versions of these records, and the leader's index has loaded all segments.
    Evict(Vec<(RecordKey, u64)>),
}

/// The archived records, as far as a coordinator has loaded them. An error says why they cannot be read.
#[allow(clippy::missing_errors_doc, reason = "said above")]
pub trait Archive: fmt::Debug + Send + Sync {
    /// Whether it has all batches up to this number.
    fn has(&self, number: u64) -> Result<(), String>;
    /// The version and the content of a record.
    fn get(&self, kind: &str, id: &str) -> Result<Option<super::Versioned>, String>;
    /// The first records whose ids begin with `prefix`, from the id `from` on.
    fn list(
        &self,
        kind: &str,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, super::Versioned)>, String>;
    /// The first children of a record.
    fn children(&self, parent: &RecordKey, limit: usize) -> Result<Vec<RecordKey>, String>;
    /// The first records that belong to the experiment with this id.
    fn members(&self, experiment: &str, limit: usize) -> Result<Vec<RecordKey>, String>;
    /// The oldest records that have ended before a time.
    fn ended_before(&self, kind: &str, ms: u64, limit: usize) -> Result<Vec<RecordKey>, String>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_the_segments_few_and_rewrites_little() {
        for batch in [300, 50 << 10, 3 << 20, 8 << 20] {
            let (mut head, mut rewritten, batches) = (Head::default(), 0, 2_000);
            for last in 1..=batches {
                let (nonce, mark, deleted_ms, moves) = Default::default();
                head.segments.push(Segment { last, nonce, mark, bytes: batch, deleted_ms, moves });
                while let Some(run) = head.to_merge() {
                    let bytes = head.segments[run.clone()].iter().map(|it| it.bytes).sum();
                    assert!(bytes <= MERGED_BYTES_MAX);
                    rewritten += bytes;
                    let merged = Segment { bytes, ..head.segments[run.end - 1].clone() };
                    head.segments.splice(run, [merged]);
                }
            }
            let (all, count) = (batch * batches, head.segments.len() as u64);
            assert!(count <= 3 * all / MERGED_BYTES_MAX + 24, "{count} segments of {batch}");
            assert!(rewritten <= 8 * all, "{rewritten} of {all}");
        }
    }
}
