//! What clients ask of the feature store, and its answers.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// Largest request as JSON. It fits into one message between coordinators.
pub const WRITES_BYTES_MAX: usize = 3 << 20;
/// Most ids in one read, and in one page of a list.
pub const READ_IDS_MAX: usize = 1_000;

/// The values of a record, by the names of its features.
pub type Values = Map<String, Value>;

/// A request for one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Request {
    /// The answer is [`Written`].
    Write(Writes),
    /// The answer has a [`Found`] or `null` for each id.
    Read {
        /// The values of the identifier.
        ids: Vec<String>,
        /// Empty: all.
        features: Vec<String>,
    },
    /// The answer is [`Ids`].
    List {
        /// Of the page before.
        cursor: Option<String>,
        /// About so many.
        limit: usize,
        /// Whether records count that were deleted softly.
        with_deleted: bool,
    },
    /// Writes the offline store's files now. The answer is [`Flushed`].
    Flush {
        /// Of the answer before. Absent: all that was acknowledged until now.
        through: Option<u64>,
    },
    /// The answer is a [`Backlog`].
    Backlog,
}

/// Changes that are made together or not at all: first `put`, then `update`, then `delete`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Writes {
    /// Whole records, as [`Values`] that only the leader parses. Numbers can be given as text.
    pub put: Vec<Box<RawValue>>,
    /// Identifiers with the features that change. `null` removes a value.
    pub update: Vec<Values>,
    /// Records that end.
    pub delete: Vec<Deletion>,
    /// Absent: all stores of the group.
    pub only: Option<Target>,
    /// In place of the group's time to live.
    pub ttl_seconds: Option<u64>,
    /// A request with the key and the content of an earlier one is only answered again.
    pub key: Option<String>,
    /// The number of the first record in the user's table, for messages.
    pub first_row: Option<u64>,
    /// Only check the values.
    pub check_only: bool,
}

/// The end of a record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deletion {
    /// The value of its identifier.
    pub id: String,
    /// It must be later than the record's.
    pub event_time: String,
    /// The online store forgets the id, so that an older event can bring it back.
    #[serde(default)]
    pub hard: bool,
}

/// One of the two stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The newest record of each id.
    Online,
    /// All records.
    Offline,
}

/// What was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The number of records in the request.
    pub records: u64,
    /// How many of them the online store has not taken, because it has a newer event.
    pub historic: u64,
}

/// A record of the online store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Found {
    /// Features without a value are left out.
    pub values: Values,
    /// When it leaves the online store.
    pub expires_ms: Option<i64>,
}

/// A page of the ids in the online store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ids {
    /// There can be none, although more pages follow.
    pub ids: Vec<String>,
    /// Absent: this is the last page.
    pub cursor: Option<String>,
}

/// How far a flush has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flushed {
    /// It takes longer than a request may: ask again with this. Absent: the files are written.
    pub through: Option<u64>,
}

/// What is not in the offline store's files yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The number of rows.
    pub rows: u64,
    /// Why they cannot be written.
    pub problem: Option<String>,
}
