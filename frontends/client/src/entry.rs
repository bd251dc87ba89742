//! Represents a record of any kind as an entry in a list.

use api::display;
use api::protocol::query::{Query, QueryPage};
use api::records::Record;
use coordinator_core::kinds::{self, Envelope, ListRow};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// A record in a list.
#[derive(Debug)]
pub struct ListEntry {
    /// The record type, such as `job`.
    pub kind: String,
    /// The fields that all records share.
    pub envelope: Envelope,
    /// The kind-specific summary, such as the phase and the table columns.
    pub row: ListRow,
    /// The whole record.
    pub json: Box<RawValue>,
}

impl ListEntry {
    /// Parses a record of the given kind.
    ///
    /// # Errors
    /// `Protocol` if this release does not know the kind, or cannot parse the record.
    pub fn new(kind: String, json: Box<RawValue>) -> Result<Self> {
        let unknown_kind = || ClientError::Protocol(format!("unknown kind `{kind}`"));
        let parsed =
            kinds::by_name(&kind).ok_or_else(unknown_kind)?.envelope_and_row(json.get().as_bytes());
        let (envelope, row) = parsed.map_err(|error| ClientError::Protocol(error.to_string()))?;
        Ok(Self { kind, envelope, row, json })
    }

    /// Deserializes the whole record.
    ///
    /// # Errors
    /// If the record is not a valid `T`.
    pub fn record<T: serde::de::DeserializeOwned>(&self) -> serde_json::Result<T> {
        // Not `from_str`: see `api::json`.
        serde_json::from_slice(self.json.get().as_bytes())
    }

    /// Formats a field's value for a table cell, or returns "-" if there is none.
    pub fn format_field(&self, field: &str) -> String {
        let Record { owner, parent, tags, .. } = &self.envelope;
        let text = match (field, self.row.columns.get(field)) {
            ("user", _) => Some(owner.clone()),
            ("project", _) => Some(self.envelope.project().to_owned()),
            ("parent", _) => parent.as_ref().map(ToString::to_string),
            ("ended", _) => self.row.ended_ms.map(display::format_ago),
            ("updated", Some(time)) => time.as_u64().map(display::format_ago),
            (_, None | Some(Value::Null)) => {
                field.strip_prefix("tags.").and_then(|key| tags.get(key).cloned())
            }
            (_, Some(Value::String(text))) => Some(text.clone()),
            (_, Some(value)) if field.starts_with("metrics.") => {
                value.as_f64().map(display::format_metric)
            }
            (_, Some(value)) => Some(value.to_string()),
        };
        text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".into())
    }
}

impl ClusterClient {
    /// Returns one page of entries, and the cursor for the next page.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn entries(&self, query: &Query) -> Result<(Vec<ListEntry>, Option<String>)> {
        let QueryPage { records, cursor, .. } = self.query(query).await?;
        let entries = records.into_iter().map(|item| ListEntry::new(item.kind, item.record));
        Ok((entries.collect::<Result<_, _>>()?, cursor))
    }
}
