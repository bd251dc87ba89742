//! SageMaker's inference ids: each record of the output gets a UUID and the time at which its transform started.
//!
//! An id is derived from a random seed, the file's version and the record's number, so a
//! reprocessed record gets the same id in any process.

use api::hex;
use api::json_path::object_members;
use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::input::RecordSyntax;

/// The JSON field names. CSV gets no names, because SageMaker's transforms treat a header as a
/// record.
const FIELD_NAMES: [&str; 2] = ["SageMakerInferenceId", "SageMakerInferenceTime"];

/// Generates the ids of a transform, or of one of its files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct InferenceIds {
    seed: String,
    time: String,
}

impl InferenceIds {
    /// Creates a generator for a transform that starts now.
    pub(super) fn new() -> Self {
        let now = DateTime::from_timestamp_millis(api::now_ms() as i64).unwrap_or_default();
        let seed = store::nonce() + &store::nonce();
        Self { seed, time: now.to_rfc3339_opts(SecondsFormat::Secs, true) }
    }

    pub(super) fn for_file(&self, file: &str) -> Self {
        Self { seed: format!("{}/{file}", self.seed), time: self.time.clone() }
    }

    /// Returns a record's id, formatted as a version 4 UUID.
    fn record_id(&self, record_number: u64) -> String {
        let mut bytes = Sha256::digest(format!("{}/{record_number}", self.seed));
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex(&bytes[part])).join("-")
    }

    /// Adds the id and the time to an output record.
    pub(super) fn annotate(
        &self,
        record_number: u64,
        syntax: RecordSyntax,
        record: &str,
    ) -> Result<String, String> {
        let id = self.record_id(record_number);
        let time = &self.time;
        let existing_fields = match syntax {
            RecordSyntax::Csv => return Ok(format!("{record},{id},{time}")),
            RecordSyntax::Json if let Ok(fields) = object_members(record) => {
                // Drop existing ids: the input can be another transform's output.
                let other_fields =
                    fields.into_iter().filter(|(name, _)| !FIELD_NAMES.contains(&name.as_str()));
                other_fields
                    .map(|(name, value)| format!("{}:{value},", Value::from(name)))
                    .collect()
            }
            RecordSyntax::Json => match serde_json::from_str::<&RawValue>(record) {
                Ok(_) => format!("\"SageMakerOutput\":{record},"),
                Err(error) => return Err(format!("the response is not JSON: {error}")),
            },
            RecordSyntax::Text | RecordSyntax::Binary => {
                let advice = "accept text/csv, application/json or application/jsonlines";
                return Err(format!("inference ids need a response in CSV or JSON: {advice}"));
            }
        };

        Ok(format!(
            r#"{{{existing_fields}"{}":"{id}","{}":"{time}"}}"#,
            FIELD_NAMES[0], FIELD_NAMES[1]
        ))
    }
}
