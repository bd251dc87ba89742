//! The records of the cluster, and the results of recent requests. All coordinators have the same ones.
//!
//! The records are JSON documents, whose meaning this module does not know. Invariant: the same transactions
//! with the same indexes always give exactly the same records.
//!
//! Records that have ended move to the *archive* in the store. `records/tiers.rs` reads both.

mod head;
mod reader;
mod tiers;

use std::borrow::Borrow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use api::records::project_name;
use bincode::{Decode, Encode};
use serde::Deserialize;

pub use self::head::{Archive, Archiving, HEAD, Head, KIND_ARCHIVE, Move, Segment};
use self::reader::Reader;
pub use self::reader::Unavailable;
pub(crate) use self::tiers::SOME;
use crate::transaction::{
    DecodeError, Precondition, REQUEST_ID_BYTES_MAX, RecordKey, Transaction, VERSION,
    VERSIONS_READ, Write, decode_from, encode_into, expect_end, expect_version,
};

/// Smallest number of requests that are remembered. A client repeats a request within seconds.
pub const REQUESTS_REMEMBERED: usize = 10_000;

/// Number of requests in one shared segment. At most one segment is copied when the records are cloned.
const REQUESTS_PER_SEGMENT: usize = 250;

/// Largest snapshot.
pub const SNAPSHOT_BYTES_MAX: usize = 1 << 30;

const SNAPSHOT: &str = "snapshot of the records";

/// The content and the version of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// Index of the log entry that wrote it. It is never the same again, not even after a deletion.
    pub version: u64,
    /// The content.
    pub json: Arc<[u8]>,
}

impl Versioned {
    /// Whether it stands for a record that was deleted.
    pub fn is_tombstone(&self) -> bool {
        self.json.is_empty()
    }
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// All changes were made.
    Committed,
    /// A precondition did not hold. Nothing was changed.
    Conflict {
        /// The record of the precondition.
        key: RecordKey,
        /// What was required.
        expected: String,
        /// What was found.
        found: String,
    },
}

/// A record that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read record `{key}`, version {version}: {source}")]
pub struct RecordError {
    /// The record.
    pub key: RecordKey,
    /// Its version.
    pub version: u64,
    /// Why.
    pub source: serde_json::Error,
}

/// The key of a record within one kind, compared by its id.
#[derive(Clone, Debug)]
struct ById(Arc<RecordKey>);

impl Borrow<str> for ById {
    fn borrow(&self) -> &str {
        &self.0.id
    }
}
impl PartialEq for ById {
    fn eq(&self, other: &Self) -> bool {
        self.0.id == other.0.id
    }
}
impl Eq for ById {}
impl PartialOrd for ById {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for ById {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.id.cmp(&other.0.id)
    }
}

/// The result of a request, and the record that is its answer.
type Answered = (Outcome, Option<RecordKey>);

/// The results of the newest requests by their ids, in shared segments from the oldest to the newest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Requests {
    segments: VecDeque<Arc<BTreeMap<String, Answered>>>,
}

impl Requests {
    fn get(&self, id: &str) -> Option<&Answered> {
        self.segments.iter().rev().find_map(|segment| segment.get(id))
    }

    fn remember(&mut self, id: String, answered: Answered) {
        if self.segments.back().is_none_or(|s| s.len() >= REQUESTS_PER_SEGMENT) {
            self.segments.push_back(Arc::default());
        }
        if self.segments.len() > 1 + REQUESTS_REMEMBERED / REQUESTS_PER_SEGMENT {
            self.segments.pop_front();
        }
        if let Some(newest) = self.segments.back_mut() {
            Arc::make_mut(newest).insert(id, answered);
        }
    }
}

/// All records of the cluster. Clones share their data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    applied: u64,
    kinds: BTreeMap<String, Arc<BTreeMap<ById, Versioned>>>,
    requests: Requests,
    /// The record [`HEAD`], parsed.
    head: Arc<Head>,
    reader: Reader,
}

impl Records {
    /// Applies the log entry at `index`. A repeated request id changes nothing and returns the first result.
    ///
    /// # Panics
    /// If `index` was already applied, because the records would then differ from those of other nodes.
    pub fn apply(&mut self, index: u64, transaction: &Transaction) -> Outcome {
        assert!(
            index > self.applied,
            "log entry {index} was already applied (up to {}): the stored state is inconsistent",
            self.applied
        );
        self.applied = index;
        let id = &transaction.request_id;
        if id.len() > REQUEST_ID_BYTES_MAX {
            return Outcome::Conflict {
                key: RecordKey::new("request", id.chars().take(32).collect::<String>()),
                expected: format!("a request id of at most {REQUEST_ID_BYTES_MAX} bytes"),
                found: format!("{} bytes", id.len()),
            };
        }
        if let Some(outcome) = self.outcome(id) {
            return outcome.clone();
        }
        let failed = transaction.preconditions.iter().find_map(|p| self.check(p));
        let outcome = failed.unwrap_or_else(|| {
            transaction.writes.iter().for_each(|write| self.write(index, write));
            Outcome::Committed
        });
        if !id.is_empty() {
            self.requests.remember(id.clone(), (outcome.clone(), transaction.subject.clone()));
        }
        outcome
    }

    /// The result of an earlier request, while it is remembered.
    pub fn outcome(&self, request_id: &str) -> Option<&Outcome> {
        self.requests.get(request_id).map(|(outcome, _)| outcome)
    }

    /// The record that answers a request that was applied already, while it is remembered.
    pub fn subject(&self, request_id: &str) -> Option<&RecordKey> {
        self.requests.get(request_id)?.1.as_ref()
    }

    /// The index of the last applied entry; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// A record or a tombstone in Raft.
    pub(crate) fn entry(&self, kind: &str, id: &str) -> Option<&Versioned> {
        self.kinds.get(kind)?.get(id)
    }

    /// All records and tombstones in Raft.
    pub fn entries(&self) -> impl Iterator<Item = (&RecordKey, &Versioned)> {
        self.kinds.values().flat_map(|records| records.iter()).map(|(key, value)| (&*key.0, value))
    }

    fn entries_of(
        &self,
        kind: &str,
        id_prefix: &str,
    ) -> impl Iterator<Item = (&RecordKey, &Versioned)> {
        let from = (Bound::Included(id_prefix), Bound::Unbounded);
        self.kinds
            .get(kind)
            .into_iter()
            .flat_map(move |records| records.range::<str, _>(from))
            .take_while(move |(key, _)| key.0.id.starts_with(id_prefix))
            .map(|(key, value)| (&*key.0, value))
    }

    /// The kinds that Raft has.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = &str> {
        self.kinds.keys().map(String::as_str)
    }

    /// How many records and tombstones of `kind` are in Raft.
    pub fn count(&self, kind: &str) -> usize {
        self.kinds.get(kind).map_or(0, |records| records.len())
    }

    /// The same for all kinds.
    pub fn count_all(&self) -> usize {
        self.kinds.values().map(|records| records.len()).sum()
    }

    fn check(&self, precondition: &Precondition) -> Option<Outcome> {
        let (key, expected) = match precondition {
            Precondition::Absent(key) => (key, None),
            Precondition::VersionIs(key, version) => (key, Some(*version)),
        };
        let found = self.get_live(&key.kind, &key.id).map(|v| v.version);
        let text = |version: Option<u64>| match version {
            Some(version) => format!("version {version}"),
            None => "absent".to_owned(),
        };
        (found != expected).then(|| Outcome::Conflict {
            key: key.clone(),
            expected: text(expected),
            found: text(found),
        })
    }

    fn write(&mut self, index: u64, write: &Write) {
        match write {
            Write::Put { key, json } => {
                self.insert(
                    key.clone(),
                    Versioned { version: index, json: json.as_slice().into() },
                );
            }
            Write::Delete { key } | Write::Evict { key } => {
                if let Some(records) = self.kinds.get_mut(&key.kind) {
                    Arc::make_mut(records).remove(key.id.as_str());
                    // Like in a restored snapshot, there are no empty kinds.
                    if records.is_empty() {
                        self.kinds.remove(&key.kind);
                    }
                }
            }
        }
    }

    /// No records yet, after the log entry `applied`.
    pub(crate) fn after(applied: u64) -> Self {
        Self { applied, ..Self::default() }
    }

    pub(crate) fn insert(&mut self, key: RecordKey, record: Versioned) {
        if key.kind == KIND_ARCHIVE {
            // `migrate` refuses a head that cannot be read.
            self.head = Arc::new(serde_json::from_slice(&record.json).unwrap_or_default());
        }
        let records = Arc::make_mut(self.kinds.entry(key.kind.clone()).or_default());
        records.insert(ById(Arc::new(key)), record);
    }

    /// Adds a segment of remembered requests from a snapshot.
    pub(crate) fn push_requests(&mut self, segment: BTreeMap<String, Answered>) {
        self.requests.segments.push_back(Arc::new(segment));
    }

    /// All records as bytes for [`Records::restore`].
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        let records = self.count_all() as u64;
        let segments = self.requests.segments.len() as u64;
        encode_into(&(self.applied, records, segments), &mut bytes);
        for (key, Versioned { version, json }) in self.entries() {
            encode_into(key, &mut bytes);
            encode_into(version, &mut bytes);
            // A Vec, which is limited by the encoding. A record is never larger than a transaction.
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
        if bytes.len() > SNAPSHOT_BYTES_MAX {
            let (found, expected) = (bytes.len(), SNAPSHOT_BYTES_MAX);
            return Err(DecodeError::TooLarge { what: SNAPSHOT, found, expected });
        }
        let mut rest = bytes;
        expect_version(&mut rest, SNAPSHOT, VERSIONS_READ)?;
        let (applied, count, segments): (u64, u64, u64) = decode_from(&mut rest, SNAPSHOT)?;
        let mut records = Self::after(applied);
        // One by one, so that a wrong count does not use much memory.
        for _ in 0..count {
            let key: RecordKey = decode_from(&mut rest, SNAPSHOT)?;
            let version: u64 = decode_from(&mut rest, SNAPSHOT)?;
            let json: Vec<u8> = decode_from(&mut rest, SNAPSHOT)?;
            records.insert(key, Versioned { version, json: json.into() });
        }
        for _ in 0..segments {
            records.push_requests(decode_from(&mut rest, SNAPSHOT)?);
        }
        expect_end(rest, SNAPSHOT)?;
        Ok(records)
    }
}

/// The part of a record that says whose it is.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Belongs {
    pub(crate) id: String,
    pub(crate) owner: String,
    pub(crate) project: String,
    /// Of a checkpoint.
    pub(crate) job: String,
}

impl Belongs {
    pub(crate) fn of(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    pub(crate) fn project(&self) -> &str {
        project_name(&self.project)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(id: &str, request: &str, preconditions: Vec<Precondition>) -> Transaction {
        let write = Write::Put { key: RecordKey::new("job", id), json: b"{\"n\":1}".to_vec() };
        let (request_id, writes) = (request.into(), vec![write]);
        Transaction { request_id, preconditions, writes, subject: None }
    }

    #[test]
    fn a_request_is_applied_once_and_answered_twice() {
        let mut records = Records::default();
        let absent = vec![Precondition::Absent(RecordKey::new("job", "a"))];
        let transaction = put("a", "request-1", absent.clone());
        assert_eq!(records.apply(3, &transaction), Outcome::Committed);
        assert_eq!(records.apply(7, &transaction), Outcome::Committed);
        assert_eq!(records.get("job", "a").map(|v| v.version), Some(3));
        assert_eq!(
            (records.applied(), records.outcome("request-1")),
            (7, Some(&Outcome::Committed))
        );

        let Outcome::Conflict { expected, found, .. } = records.apply(8, &put("a", "r2", absent))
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
        records.apply(1, &put("a", "", vec![]));
        let delete = Transaction {
            writes: vec![Write::Delete { key: key.clone() }],
            ..put("a", "", vec![])
        };
        records.apply(2, &delete);
        assert!(records.get("job", "a").is_none());
        records.apply(3, &put("a", "", vec![]));
        let before = records.clone();
        let stale = put("a", "", vec![Precondition::VersionIs(key, 1)]);
        assert!(matches!(records.apply(4, &stale), Outcome::Conflict { .. }));
        assert_eq!(records.get("job", "a"), before.get("job", "a"));
        assert!(before.outcome("").is_none(), "an empty request id is not remembered");
    }

    #[test]
    fn listing_goes_by_prefix_and_order() {
        let mut records = Records::default();
        let ids = ["b/2", "a/1", "ab/1", "b/1", "b"];
        for (index, id) in ids.iter().enumerate() {
            records.apply(index as u64 + 1, &put(id, "", vec![]));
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
        let all = REQUESTS_REMEMBERED as u64 * 2;
        for index in 1..=all {
            records.apply(index, &put("a", &format!("r{index}"), vec![]));
        }
        let oldest_kept = all - REQUESTS_REMEMBERED as u64 + 1;
        assert!(records.outcome(&format!("r{oldest_kept}")).is_some());
        assert!(records.outcome("r1").is_none());
        let segments = records.requests.segments.len();
        assert!(segments <= 1 + REQUESTS_REMEMBERED / REQUESTS_PER_SEGMENT, "{segments} segments");
        let restored = Records::restore(&records.snapshot()).expect("restores");
        assert_eq!(restored, records);
    }

    #[test]
    fn a_damaged_snapshot_is_refused_without_panic() {
        let mut records = Records::default();
        records.apply(1, &put("a", "r1", vec![]));
        records.apply(2, &put("b", "r2", vec![]));
        let bytes = records.snapshot();
        for length in 0..bytes.len() {
            assert!(Records::restore(&bytes[..length]).is_err(), "accepted {length} bytes");
        }
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 0x80;
            let _ = Records::restore(&damaged);
        }
        let overlong = put("c", &"x".repeat(REQUEST_ID_BYTES_MAX + 1), vec![]);
        assert!(matches!(records.apply(3, &overlong), Outcome::Conflict { .. }));
        assert!(records.get("job", "c").is_none());
    }

    #[test]
    #[should_panic(expected = "already applied")]
    fn applying_an_old_entry_is_a_bug() {
        let mut records = Records::default();
        records.apply(2, &put("a", "", vec![]));
        records.apply(2, &put("a", "", vec![]));
    }
}
