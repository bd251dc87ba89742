//! Queries that filter, sort and paginate records, and watches that stream later changes. A
//! *record* is a JSON document in the cluster's state, and its *kind* is its type, such as `job`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of records on a page.
pub const MAX_PAGE_RECORDS: u32 = 1_000;
/// Maximum size of a page in bytes.
pub const MAX_PAGE_BYTES: usize = 8 << 20;
/// The fields that records of every kind have. An entry that ends with a dot matches all fields
/// with that prefix.
pub const COMMON_FIELDS: &[&str] = &[
    "kind", "id", "name", "user", "parent", "state", "reason", "created", "ended", "text",
    "inputs", "outputs", "project", "tags.",
];

/// Returns whether a field is among `known_fields`, whose entries are written as in
/// [`COMMON_FIELDS`].
pub fn has_field(known_fields: &[&str], field: &str) -> bool {
    known_fields.iter().any(|pattern| match pattern.ends_with('.') {
        true => field.len() > pattern.len() && field.starts_with(pattern),
        false => field == *pattern,
    })
}

/// A request for one page of records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Query {
    /// The kinds of the records.
    pub kinds: Vec<String>,
    /// Conditions that must all hold.
    pub filter: Vec<Condition>,
    /// The field to sort by, `created` by default. Records without the field come last.
    pub order: Option<String>,
    /// Whether the largest come first.
    pub descending: bool,
    /// Maximum number of records on the page. Defaults to as many as a page can hold.
    pub limit: Option<u32>,
    /// The cursor returned with the previous page of the same query.
    pub cursor: Option<String>,
    /// Whether to reject metric and hyperparameter names that no record has. Meant for names typed
    /// by a user.
    #[serde(rename = "checks_names")]
    pub validate_names: bool,
    /// The contents of the response.
    #[serde(skip_serializing_if = "crate::is_default")]
    #[serde(rename = "wanted")]
    pub projection: QueryProjection,
}

impl Query {
    /// Builds a query for the newest records of a kind whose `field` equals `value`.
    pub fn newest(kind: &str, field: &str, value: &str, limit: u32) -> Self {
        let kinds = vec![kind.into()];
        let filter = vec![Condition::new(field, Operator::Equal, value)];
        Self { kinds, filter, descending: true, limit: Some(limit), ..Self::default() }
    }
}

/// Selects what the response to a [`Query`] contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QueryProjection {
    /// A page of whole records.
    #[default]
    Records,
    /// A page with `kind`, `id`, `created` and these fields of each record, written as in
    /// [`COMMON_FIELDS`].
    #[serde(rename = "cells")]
    Fields(Vec<String>),
    /// The sorted field names of the page's records, instead of the records. If the query has no
    /// limit, the names come from all records of the queried kinds.
    #[serde(rename = "names")]
    FieldNames,
}

/// A condition for a field, such as `state`, `tags.team` or `metrics.validation:loss`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The field.
    pub field: String,
    /// How the field is compared.
    pub operator: Operator,
    /// A number or a string, or a list of them for `in` and `not-in`. A missing field compares
    /// equal to `null`, and to nothing else.
    pub value: Value,
    /// Restricts the condition to records of this kind. With `None`, it applies to all kinds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

impl Condition {
    /// Creates a condition for all kinds, such as `("state", Operator::Equal, "failed")`.
    pub fn new(field: &str, operator: Operator, value: impl Into<Value>) -> Self {
        Self { field: field.to_owned(), operator, value: value.into(), kind: None }
    }
}

/// How a field is compared with a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    In,
    NotIn,
    Contains,
}

/// The response to a [`Query`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct QueryPage<T> {
    /// The records.
    pub records: Vec<ListedRecord<T>>,
    /// The cursor for the next page. `None` on the last page.
    pub cursor: Option<String>,
    /// The page contains all changes up to this version. A watch can continue from it.
    pub version: u64,
}

/// A record on a page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedRecord<T> {
    /// The record's kind.
    pub kind: String,
    /// Grows with every write of the record.
    pub version: u64,
    /// The document.
    pub record: T,
    /// Whether the record is a run whose experiment was soft-deleted through MLflow. Set only if
    /// the request asked for runs in general, rather than for a specific kind.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
}

/// A subscription to record changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordWatch {
    /// The kinds of the records.
    pub kinds: Vec<String>,
    /// Restricts the watch to the record with this id. Such a watch is never rejected for an
    /// `after` that is too old. If `after` is 0, it starts with the record's current state.
    pub id: Option<String>,
    /// Only changes after this version are sent. Use the version of a [`QueryPage`], or of the last
    /// [`ChangeBatch`].
    pub after: u64,
}

/// One message of a watch. A batch may be empty, and may repeat an earlier change.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangeBatch<T> {
    /// The latest state of each changed record. Intermediate states may be skipped.
    pub changes: Vec<RecordChange<T>>,
    /// The client now has all changes up to this version.
    pub version: u64,
}

/// A record that has changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordChange<T> {
    /// The record's kind.
    pub kind: String,
    /// The record's id.
    pub id: String,
    /// The new document. `None` if the record was deleted.
    pub record: Option<T>,
}
