//! The request and response types of the feature store.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// Maximum JSON size of a request, chosen to fit in one message between coordinators.
pub const MAX_WRITE_BYTES: usize = 3 << 20;
/// Maximum number of ids in one read or one list page.
pub const MAX_READ_IDS: usize = 1_000;

/// A record's values, keyed by feature name.
pub type FeatureValues = Map<String, Value>;

/// A request for one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum FeatureStoreRequest {
    /// Writes records. The response is a [`WriteSummary`].
    Write(WriteBatch),
    /// Reads records. The response has an [`OnlineRecord`] or `null` for each id.
    Read {
        /// The ids of the records to read.
        ids: Vec<String>,
        /// The features to return. Empty means all.
        features: Vec<String>,
    },
    /// Lists record ids. The response is an [`IdPage`].
    List {
        /// The cursor returned with the previous page.
        cursor: Option<String>,
        /// The approximate page size.
        limit: usize,
        /// Whether to include soft-deleted records.
        with_deleted: bool,
    },
    /// Writes the offline store's files now. The response is a [`FlushProgress`].
    Flush {
        /// The position from the previous response. `None` flushes everything acknowledged so far.
        through: Option<u64>,
    },
    /// Reports unflushed rows. The response is an [`OfflineBacklog`].
    Backlog,
}

/// Changes that are applied atomically: first `put`, then `update`, then `delete`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WriteBatch {
    /// Whole records, as [`FeatureValues`] that only the leader parses. Numbers may be given as
    /// strings.
    pub put: Vec<Box<RawValue>>,
    /// Partial records: an identifier plus the changed features. `null` removes a value.
    pub update: Vec<FeatureValues>,
    /// The records to delete.
    pub delete: Vec<RecordDeletion>,
    /// The only store to write to. `None` writes to all of the group's stores.
    #[serde(rename = "only")]
    pub target_store: Option<TargetStore>,
    /// Overrides the group's time to live.
    pub ttl_seconds: Option<u64>,
    /// An idempotency key. Repeating a request with the same key and content only repeats the
    /// response.
    #[serde(rename = "key")]
    pub idempotency_key: Option<String>,
    /// The row number of this batch's first record in the user's table, for error messages.
    pub first_row: Option<u64>,
    /// Whether to validate the values without writing them.
    pub check_only: bool,
    /// Where the records of `put` are in a stream. Those that were written before are skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamPositions>,
}

/// The positions of a request's records in an ordered stream, such as a Kinesis shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StreamPositions {
    /// Identifies the stream and its consumer.
    pub name: String,
    /// One position for each record. Compared as text, they must increase along the stream.
    pub positions: Vec<String>,
}

/// A request to delete one record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordDeletion {
    /// The record's id.
    pub id: String,
    /// The deletion's event time, which must be later than the record's.
    pub event_time: String,
    /// Whether the online store forgets the id entirely, so that an older event can bring it back.
    #[serde(default)]
    pub hard: bool,
}

/// One of the two stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetStore {
    /// The newest record of each id.
    Online,
    /// All records.
    Offline,
}

/// The response to a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteSummary {
    /// The number of records in the request.
    pub records: u64,
    /// How many records the online store skipped because it has a newer event.
    #[serde(rename = "historic")]
    pub superseded_records: u64,
}

/// A record of the online store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OnlineRecord {
    /// Features without a value are left out.
    pub values: FeatureValues,
    /// When the record expires from the online store.
    pub expires_ms: Option<i64>,
}

/// A page of the ids in the online store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdPage {
    /// The ids on this page. May be empty even if more pages follow.
    pub ids: Vec<String>,
    /// The cursor for the next page. `None` on the last page.
    pub cursor: Option<String>,
}

/// The response to a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlushProgress {
    /// The position to flush up to. Set if the flush is not finished yet: repeat the request with
    /// this value. `None` once the files are written.
    pub through: Option<u64>,
}

/// The rows not yet written to the offline store's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineBacklog {
    /// The number of rows.
    pub rows: u64,
    /// Why the rows cannot be written.
    pub problem: Option<String>,
}
