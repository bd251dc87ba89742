//! Queries that filter, sort and paginate records, and watches that stream later changes.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of records on a page.
pub const PAGE_RECORDS_MAX: u32 = 1_000;
/// Maximum size of a page in bytes.
pub const PAGE_BYTES_MAX: usize = 8 << 20;
/// The fields that records of every kind have. An entry that ends with a dot matches all fields
/// with that prefix.
pub const FIELDS: &[&str] = &[
    "kind", "id", "name", "user", "parent", "state", "reason", "created", "ended", "text",
    "inputs", "outputs", "project", "tags.",
];

/// Returns whether a field is among `known`, whose entries are written as in [`COMMON_FIELDS`].
pub fn has_field(known: &[&str], field: &str) -> bool {
    known.iter().any(|known| match known.ends_with('.') {
        true => field.len() > known.len() && field.starts_with(known),
        false => field == *known,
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
    /// Whether to refuse metric and hyperparameter names that no record has. Meant for names typed
    /// by a user.
    pub checks_names: bool,
    /// The contents of the response.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub wanted: Wanted,
}

impl Query {
    /// Builds a query for the newest records of a kind whose `field` equals `value`.
    pub fn newest(kind: &str, field: &str, value: &str, limit: u32) -> Self {
        let (kinds, filter) =
            (vec![kind.into()], vec![Condition::new(field, Operator::Equal, value)]);
        Self { kinds, filter, descending: true, limit: Some(limit), ..Self::default() }
    }
}

/// Selects what the response to a [`Query`] contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Wanted {
    /// A page of whole records.
    #[default]
    Records,
    /// A page with `kind`, `id`, `created` and these fields of each record, written as in
    /// [`COMMON_FIELDS`].
    Cells(Vec<String>),
    /// The sorted field names of the page's records, instead of the records. Without a limit, this
    /// covers all records of the kinds.
    Names,
}

/// A condition for a field, such as `state`, `tags.team` or `metrics.validation:loss`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The field.
    pub field: String,
    /// How the field is compared.
    pub operator: Operator,
    /// A number or a string, or a list of them for `in` and `not-in`. A missing field equals only
    /// `null`.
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
#[allow(missing_docs, reason = "the names say it")]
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
pub struct Page<T> {
    /// The records.
    pub records: Vec<Listed<T>>,
    /// The cursor for the next page. `None` on the last page.
    pub cursor: Option<String>,
    /// The page contains all changes up to this version. A watch can continue from it.
    pub version: u64,
}

/// A record on a page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listed<T> {
    /// The record's kind.
    pub kind: String,
    /// Grows with every write of the record.
    pub version: u64,
    /// The document.
    pub record: T,
    /// Whether the record is a run whose experiment is discarded. Set only in responses to requests
    /// for runs of any kind.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
}

/// A subscription to record changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    /// The kinds of the records.
    pub kinds: Vec<String>,
    /// Restricts the watch to the record with this id. Such a watch never becomes too old, and
    /// starts with the current state if `after` is 0.
    pub id: Option<String>,
    /// The version of a [`QueryPage`], or of the last [`ChangeBatch`].
    pub after: u64,
}

/// One message of a watch. It may have no changes, and it may repeat one.
#[derive(Clone, Debug, PartialEq)]
pub struct Changes<T> {
    /// The latest state of each changed record. Intermediate states may be skipped.
    pub changes: Vec<Change<T>>,
    /// The client now has all changes up to this version.
    pub version: u64,
}

/// A record that has changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Change<T> {
    /// The record's kind.
    pub kind: String,
    /// The record's id.
    pub id: String,
    /// The new document. `None` if the record was deleted.
    pub record: Option<T>,
}
