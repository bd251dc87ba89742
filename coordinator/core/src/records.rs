//! The replicated state: the cluster's records and the results of recent requests.
//!
//! Records are JSON documents, keyed by kind (record type) and id. This module interprets only the
//! archive's head and the titles of model groups. Invariant: applying the same transactions at the
//! same log indexes always produces the same records.
//!
//! Finished records move from Raft to the *archive* in the object store. `records/tiers.rs` reads
//! both.

mod group_titles;
mod head;
mod reader;
mod shared_map;
mod tiers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use api::records::project_name;
use bincode::{Decode, Encode};
use serde::Deserialize;

use self::group_titles::GroupTitles;
pub(crate) use self::group_titles::KIND_MODEL_GROUP;
pub use self::head::{
    ARCHIVE_HEAD_ID, Archive, ArchiveHead, ArchiveSegment, ArchiveUpdate, KIND_ARCHIVE, StoreMove,
};
pub use self::reader::ArchiveUnavailable;
use self::reader::ReadContext;
use self::shared_map::SharedMap;
pub(crate) use self::tiers::ARCHIVE_DELETE_BATCH_SIZE;
use crate::transaction::{
    DecodeError, ENCODING_VERSION, MAX_REQUEST_ID_BYTES, Precondition, RecordKey, RecordWrite,
    SUPPORTED_VERSIONS, Transaction, decode_from, encode_into, expect_end, expect_version,
};

/// Minimum number of request results retained for deduplication.
pub const MIN_REMEMBERED_REQUESTS: usize = 10_000;

/// Number of request results per segment. Clones of the records share segments, so a write after a
/// clone copies at most one segment.
const REQUESTS_PER_SEGMENT: usize = 250;

/// Maximum size of a snapshot.
pub const MAX_SNAPSHOT_BYTES: usize = 1 << 30;

const SNAPSHOT_DESCRIPTION: &str = "snapshot of the records";

/// A record's content and version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedRecord {
    /// The index of the log entry that wrote the record. Versions are never reused, even after a
    /// deletion.
    pub version: u64,
    /// The JSON document. Empty for a tombstone.
    pub json: Arc<[u8]>,
}

impl VersionedRecord {
    /// Returns whether this entry marks a deleted record.
    pub fn is_tombstone(&self) -> bool {
        self.json.is_empty()
    }
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TransactionOutcome {
    /// All changes were made.
    Committed,
    /// A precondition did not hold. Nothing was changed.
    Conflict {
        /// The record that the precondition refers to.
        key: RecordKey,
        /// The required state.
        expected: String,
        /// The actual state.
        found: String,
    },
}

/// A record that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read record `{key}`, version {version}: {source}")]
pub struct RecordError {
    /// The record's key.
    pub key: RecordKey,
    /// The record's version.
    pub version: u64,
    /// The underlying error.
    pub source: serde_json::Error,
}

/// The records and tombstones of one kind, by id.
type KindRecords = SharedMap<(Arc<RecordKey>, VersionedRecord)>;

/// A request's outcome, and the key of the record to return in the response.
type RequestResult = (TransactionOutcome, Option<RecordKey>);

/// Recent request results keyed by request id, in segments that clones share, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RecentRequests {
    segments: VecDeque<Arc<BTreeMap<String, RequestResult>>>,
}

impl RecentRequests {
    fn get(&self, id: &str) -> Option<&RequestResult> {
        self.segments.iter().rev().find_map(|segment| segment.get(id))
    }

    fn remember(&mut self, id: String, result: RequestResult) {
        if self.segments.back().is_none_or(|segment| segment.len() >= REQUESTS_PER_SEGMENT) {
            self.segments.push_back(Arc::default());
        }
        if self.segments.len() > 1 + MIN_REMEMBERED_REQUESTS / REQUESTS_PER_SEGMENT {
            self.segments.pop_front();
        }

        if let Some(newest) = self.segments.back_mut() {
            Arc::make_mut(newest).insert(id, result);
        }
    }
}

/// All records of the cluster. Clones share their data, and are cheap enough for every request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    applied_index: u64,
    kinds: Arc<BTreeMap<String, KindRecords>>,
    group_titles: GroupTitles,
    requests: Arc<RecentRequests>,
    /// The record [`ARCHIVE_HEAD_ID`], parsed.
    head: Arc<ArchiveHead>,
    reader: ReadContext,
}

impl Records {
    /// Applies the log entry at `index`. A repeated request id changes nothing and returns the first result.
    ///
    /// # Panics
    /// If `index` was already applied, because the records would then differ from those of other nodes.
    pub fn apply(&mut self, index: u64, transaction: &Transaction) -> TransactionOutcome {
        assert!(
            index > self.applied_index,
            "log entry {index} was already applied (up to {}): the stored state is inconsistent",
            self.applied_index
        );
        self.applied_index = index;

        let request_id = &transaction.request_id;
        if request_id.len() > MAX_REQUEST_ID_BYTES {
            return TransactionOutcome::Conflict {
                key: RecordKey::new("request", request_id.chars().take(32).collect::<String>()),
                expected: format!("a request id of at most {MAX_REQUEST_ID_BYTES} bytes"),
                found: format!("{} bytes", request_id.len()),
            };
        }
        if let Some(outcome) = self.request_outcome(request_id) {
            return outcome.clone();
        }

        let conflict = transaction
            .preconditions
            .iter()
            .find_map(|precondition| self.find_conflict(precondition));
        let outcome = conflict.unwrap_or_else(|| {
            transaction.writes.iter().for_each(|write| self.apply_write(index, write));
            TransactionOutcome::Committed
        });

        if !request_id.is_empty() {
            Arc::make_mut(&mut self.requests)
                .remember(request_id.clone(), (outcome.clone(), transaction.subject.clone()));
        }
        outcome
    }

    /// Returns the outcome of an earlier request, if it is still remembered.
    pub fn request_outcome(&self, request_id: &str) -> Option<&TransactionOutcome> {
        self.requests.get(request_id).map(|(outcome, _)| outcome)
    }

    /// Returns the key of the record that an earlier request responded with, if it is still
    /// remembered.
    pub fn request_subject(&self, request_id: &str) -> Option<&RecordKey> {
        self.requests.get(request_id)?.1.as_ref()
    }

    /// Returns the index of the last applied log entry, or 0 if there is none.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Looks up a record or tombstone in Raft.
    pub(crate) fn entry(&self, kind: &str, id: &str) -> Option<&VersionedRecord> {
        self.kinds.get(kind)?.get(id).map(|(_, record)| record)
    }

    /// Returns all records and tombstones in Raft.
    pub fn entries(&self) -> impl Iterator<Item = (&RecordKey, &VersionedRecord)> {
        let entries = self.kinds.values().flat_map(|records| records.values_with_prefix(""));
        entries.map(|(key, record)| (&**key, record))
    }

    fn entries_with_prefix(
        &self,
        kind: &str,
        id_prefix: &str,
    ) -> impl Iterator<Item = (&RecordKey, &VersionedRecord)> {
        let records = self.kinds.get(kind).into_iter();
        let entries = records.flat_map(move |records| records.values_with_prefix(id_prefix));
        entries.map(|(key, record)| (&**key, record))
    }

    /// Returns the kinds that have entries in Raft.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = &str> {
        self.kinds.keys().map(String::as_str)
    }

    /// Counts the records and tombstones of `kind` in Raft.
    pub fn count(&self, kind: &str) -> usize {
        self.kinds.get(kind).map_or(0, |records| records.len())
    }

    /// Counts all records and tombstones in Raft.
    pub fn count_all(&self) -> usize {
        self.kinds.values().map(|records| records.len()).sum()
    }

    fn find_conflict(&self, precondition: &Precondition) -> Option<TransactionOutcome> {
        let (key, expected) = match precondition {
            Precondition::Absent(key) => (key, None),
            Precondition::VersionIs(key, version) => (key, Some(*version)),
        };
        let found = self.get_live(&key.kind, &key.id).map(|record| record.version);
        let describe_version = |version: Option<u64>| match version {
            Some(version) => format!("version {version}"),
            None => "absent".to_owned(),
        };

        (found != expected).then(|| TransactionOutcome::Conflict {
            key: key.clone(),
            expected: describe_version(expected),
            found: describe_version(found),
        })
    }

    fn apply_write(&mut self, index: u64, write: &RecordWrite) {
        match write {
            RecordWrite::Put { key, json } => {
                self.insert(
                    key.clone(),
                    VersionedRecord { version: index, json: json.as_slice().into() },
                );
            }
            RecordWrite::Delete { key } | RecordWrite::Evict { key } => self.remove(key),
        }
    }

    fn remove(&mut self, key: &RecordKey) {
        let kinds = Arc::make_mut(&mut self.kinds);
        let Some(records) = kinds.get_mut(&key.kind) else { return };
        let Some((_, old_record)) = records.remove(&key.id) else { return };
        self.group_titles.update(key, Some(&old_record), None);

        // Drop empty kinds. Snapshots omit them, and a restored state must equal the original.
        if records.len() == 0 {
            kinds.remove(&key.kind);
        }
    }

    /// Creates an empty state whose last applied log entry is `applied_index`.
    pub(crate) fn empty_at(applied_index: u64) -> Self {
        Self { applied_index, ..Self::default() }
    }

    pub(crate) fn insert(&mut self, key: RecordKey, record: VersionedRecord) {
        if key.kind == KIND_ARCHIVE {
            // Ignoring a parse error is safe, because `migrate` reports it before a leader decides
            // anything.
            self.head = Arc::new(serde_json::from_slice(&record.json).unwrap_or_default());
        }

        let key = Arc::new(key);
        let records = Arc::make_mut(&mut self.kinds).entry(key.kind.clone()).or_default();
        let old_entry = records.insert(&key.id, (Arc::clone(&key), record.clone()));
        let old_record = old_entry.map(|(_, old_record)| old_record);
        self.group_titles.update(&key, old_record.as_ref(), Some(&record));
    }

    /// Adds a segment of remembered requests from a snapshot.
    pub(crate) fn push_request_segment(&mut self, segment: BTreeMap<String, RequestResult>) {
        Arc::make_mut(&mut self.requests).segments.push_back(Arc::new(segment));
    }

    /// Serializes the state for [`Records::restore`].
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = vec![ENCODING_VERSION];
        let record_count = self.count_all() as u64;
        let segment_count = self.requests.segments.len() as u64;
        encode_into(&(self.applied_index, record_count, segment_count), &mut bytes);

        for (key, VersionedRecord { version, json }) in self.entries() {
            encode_into(key, &mut bytes);
            encode_into(version, &mut bytes);
            // Encode each record separately, because the encoding limits the size of one value. A
            // record fits, because it is never larger than a transaction.
            encode_into(&json.to_vec(), &mut bytes);
        }
        for segment in &self.requests.segments {
            encode_into(&**segment, &mut bytes);
        }
        bytes
    }

    /// Reads what [`Records::snapshot`] wrote.
    ///
    /// # Errors
    /// If the data is empty, too large, damaged or has another version.
    pub fn restore(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > MAX_SNAPSHOT_BYTES {
            let found = bytes.len();
            let expected = MAX_SNAPSHOT_BYTES;
            return Err(DecodeError::TooLarge { data_name: SNAPSHOT_DESCRIPTION, found, expected });
        }

        let mut rest = bytes;
        expect_version(&mut rest, SNAPSHOT_DESCRIPTION, SUPPORTED_VERSIONS)?;
        let (applied_index, record_count, segment_count): (u64, u64, u64) =
            decode_from(&mut rest, SNAPSHOT_DESCRIPTION)?;

        let mut records = Self::empty_at(applied_index);
        // Decode records one by one, so that a corrupt count cannot cause a huge allocation.
        for _ in 0..record_count {
            let key: RecordKey = decode_from(&mut rest, SNAPSHOT_DESCRIPTION)?;
            let version: u64 = decode_from(&mut rest, SNAPSHOT_DESCRIPTION)?;
            let json: Vec<u8> = decode_from(&mut rest, SNAPSHOT_DESCRIPTION)?;
            records.insert(key, VersionedRecord { version, json: json.into() });
        }
        for _ in 0..segment_count {
            records.push_request_segment(decode_from(&mut rest, SNAPSHOT_DESCRIPTION)?);
        }

        expect_end(rest, SNAPSHOT_DESCRIPTION)?;
        Ok(records)
    }
}

/// The record fields that identify its owner and project.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RecordOwner {
    pub(crate) id: String,
    pub(crate) owner: String,
    pub(crate) project: String,
    /// The owning job. Only set for checkpoints.
    pub(crate) job: String,
}

impl RecordOwner {
    pub(crate) fn from_json(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    pub(crate) fn project(&self) -> &str {
        project_name(&self.project)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_job(id: &str, request: &str, preconditions: Vec<Precondition>) -> Transaction {
        let write =
            RecordWrite::Put { key: RecordKey::new("job", id), json: b"{\"n\":1}".to_vec() };
        let request_id = request.into();
        let writes = vec![write];
        Transaction { request_id, preconditions, writes, subject: None }
    }

    #[test]
    fn repeated_request_is_applied_once_and_returns_the_same_outcome() {
        let mut records = Records::default();
        let absent = vec![Precondition::Absent(RecordKey::new("job", "a"))];
        let transaction = put_job("a", "request-1", absent.clone());

        assert_eq!(records.apply(3, &transaction), TransactionOutcome::Committed);
        assert_eq!(records.apply(7, &transaction), TransactionOutcome::Committed);
        assert_eq!(records.get("job", "a").map(|record| record.version), Some(3));
        assert_eq!(
            (records.applied_index(), records.request_outcome("request-1")),
            (7, Some(&TransactionOutcome::Committed))
        );

        let TransactionOutcome::Conflict { expected, found, .. } =
            records.apply(8, &put_job("a", "r2", absent))
        else {
            panic!("the record is there already");
        };
        assert_eq!((expected.as_str(), found.as_str()), ("absent", "version 3"));

        let (_, document): (u64, BTreeMap<String, u32>) =
            records.read("job", "a").expect("readable").expect("present");
        assert_eq!(document["n"], 1);
        let error = records.read::<Vec<u32>>("job", "a").expect_err("not a list").to_string();
        assert!(error.starts_with("cannot read record `job/a`, version 3"), "{error}");
    }

    #[test]
    fn a_conflict_writes_nothing_and_a_version_is_never_reused() {
        let mut records = Records::default();
        let key = RecordKey::new("job", "a");
        records.apply(1, &put_job("a", "", vec![]));
        let delete = Transaction {
            writes: vec![RecordWrite::Delete { key: key.clone() }],
            ..put_job("a", "", vec![])
        };
        records.apply(2, &delete);
        assert!(records.get("job", "a").is_none());

        records.apply(3, &put_job("a", "", vec![]));
        let before = records.clone();
        let stale = put_job("a", "", vec![Precondition::VersionIs(key, 1)]);
        assert!(matches!(records.apply(4, &stale), TransactionOutcome::Conflict { .. }));
        assert_eq!(records.get("job", "a"), before.get("job", "a"));
        assert!(before.request_outcome("").is_none(), "an empty request id is not remembered");
    }

    #[test]
    fn list_filters_by_prefix_and_sorts_by_id() {
        let mut records = Records::default();
        let ids = ["b/2", "a/1", "ab/1", "b/1", "b"];
        for (index, id) in ids.iter().enumerate() {
            records.apply(index as u64 + 1, &put_job(id, "", vec![]));
        }

        let list = |prefix: &str| -> Vec<String> {
            records.list("job", prefix).map(|(key, _)| key.id.clone()).collect()
        };
        assert_eq!(list("b/"), ["b/1", "b/2"]);
        assert_eq!(list(""), ["a/1", "ab/1", "b", "b/1", "b/2"]);
        assert_eq!((list("c"), records.count("job")), (vec![], 5));
        assert_eq!(records.list("model", "").count(), 0);
    }

    #[test]
    fn old_requests_are_forgotten_and_recent_ones_are_not() {
        let mut records = Records::default();
        let request_count = MIN_REMEMBERED_REQUESTS as u64 * 2;
        for index in 1..=request_count {
            records.apply(index, &put_job("a", &format!("r{index}"), vec![]));
        }

        let oldest_remembered = request_count - MIN_REMEMBERED_REQUESTS as u64 + 1;
        assert!(records.request_outcome(&format!("r{oldest_remembered}")).is_some());
        assert!(records.request_outcome("r1").is_none());
        let segment_count = records.requests.segments.len();
        assert!(
            segment_count <= 1 + MIN_REMEMBERED_REQUESTS / REQUESTS_PER_SEGMENT,
            "{segment_count} segments"
        );

        let restored = Records::restore(&records.snapshot()).expect("restores");
        assert_eq!(restored, records);
    }

    #[test]
    fn damaged_snapshot_is_rejected_without_panic() {
        let mut records = Records::default();
        records.apply(1, &put_job("a", "r1", vec![]));
        records.apply(2, &put_job("b", "r2", vec![]));
        let bytes = records.snapshot();

        for length in 0..bytes.len() {
            assert!(Records::restore(&bytes[..length]).is_err(), "accepted {length} bytes");
        }

        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 0x80;
            let _ = Records::restore(&damaged);
        }

        let overlong = put_job("c", &"x".repeat(MAX_REQUEST_ID_BYTES + 1), vec![]);
        assert!(matches!(records.apply(3, &overlong), TransactionOutcome::Conflict { .. }));
        assert!(records.get("job", "c").is_none());
    }

    #[test]
    #[should_panic(expected = "already applied")]
    fn applying_an_old_entry_is_a_bug() {
        let mut records = Records::default();
        records.apply(2, &put_job("a", "", vec![]));
        records.apply(2, &put_job("a", "", vec![]));
    }
}
