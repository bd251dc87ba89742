//! Lists of records with a filter, an order and pages, and the changes that follow a list.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Most records on a page.
pub const PAGE_RECORDS_MAX: u32 = 1_000;
/// A page ends before it gets larger.
pub const PAGE_BYTES_MAX: usize = 8 << 20;
/// The fields that records of all kinds have. One that ends with a dot stands for all that begin with it.
pub const FIELDS: &[&str] = &[
    "kind", "id", "name", "user", "parent", "state", "reason", "created", "ended", "text",
    "inputs", "outputs", "project", "tags.",
];

/// Whether a field is among `known`, which are written as in [`FIELDS`].
pub fn has_field(known: &[&str], field: &str) -> bool {
    known.iter().any(|known| match known.ends_with('.') {
        true => field.len() > known.len() && field.starts_with(known),
        false => field == *known,
    })
}

/// One page of a list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Query {
    /// The kinds of the records.
    pub kinds: Vec<String>,
    /// Conditions that must all hold.
    pub filter: Vec<Condition>,
    /// The field by which records are sorted; absent: `created`. Records without it come last.
    pub order: Option<String>,
    /// Whether the largest come first.
    pub descending: bool,
    /// Most records on the page; absent: as many as a page can have.
    pub limit: Option<u32>,
    /// From the former page of the same query.
    pub cursor: Option<String>,
    /// Refuses the name of a metric or hyperparameter that no record has. It is for names that a user has typed.
    pub checks_names: bool,
    /// What the answer has.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub wanted: Wanted,
}

impl Query {
    /// The newest records of a kind whose field has a value.
    pub fn newest(kind: &str, field: &str, value: &str, limit: u32) -> Self {
        let (kinds, filter) =
            (vec![kind.into()], vec![Condition::new(field, Operator::Equal, value)]);
        Self { kinds, filter, descending: true, limit: Some(limit), ..Self::default() }
    }
}

/// What the answer to a [`Query`] has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Wanted {
    /// A page of whole records.
    #[default]
    Records,
    /// A page with `kind`, `id`, `created` and these fields of each record, written as in [`FIELDS`].
    Cells(Vec<String>),
    /// No page, but the sorted names of the fields of its records. Without a limit: of all records of the kinds.
    Names,
}

/// A condition for a field, such as `state`, `tags.team` or `metrics.validation:loss`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The field.
    pub field: String,
    /// How it is compared.
    pub operator: Operator,
    /// A number or a text; for `in` and `not-in`, a list of them. A field that a record lacks equals only `null`.
    pub value: Value,
    /// The condition is only for the records of this kind; absent: for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

impl Condition {
    /// For example `("state", Operator::Equal, "failed")`.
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

/// The answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The records.
    pub records: Vec<Listed<T>>,
    /// Leads to the next page; absent: this is the last one.
    pub cursor: Option<String>,
    /// The page contains all changes up to this version. A watch can continue from it.
    pub version: u64,
}

/// A record on a page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listed<T> {
    /// Its kind.
    pub kind: String,
    /// Grows with every write of the record.
    pub version: u64,
    /// The document.
    pub record: T,
    /// It is a run, and its experiment is discarded. Only requests for runs of any kind are told.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
}

/// Asks for the changes of records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    /// The kinds of the records.
    pub kinds: Vec<String>,
    /// Only the record with this id. Such a watch is never too old, and after version 0 it begins with the present state.
    pub id: Option<String>,
    /// The version of a [`Page`], or of the last [`Changes`].
    pub after: u64,
}

/// One message of a watch. It may have no changes, and it may repeat one.
#[derive(Clone, Debug, PartialEq)]
pub struct Changes<T> {
    /// The latest state of each record that has changed. States before it may be skipped.
    pub changes: Vec<Change<T>>,
    /// The client now has all changes up to this version.
    pub version: u64,
}

/// A record that has changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Change<T> {
    /// Its kind.
    pub kind: String,
    /// Its id.
    pub id: String,
    /// The document; absent: it was deleted.
    pub record: Option<T>,
}
