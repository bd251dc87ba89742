//! SageMaker's inference ids: each record of the output gets a UUID and the time at which its transform started.
//!
//! An id follows from a random seed, the version of the file and the number of the record. So a record that is answered
//! again, by whichever process, gets the same one.

use api::hex;
use api::json_path::members;
use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::input::Syntax;

/// The members of JSON. CSV has no names: SageMaker's transforms take a header for a record.
const NAMES: [&str; 2] = ["SageMakerInferenceId", "SageMakerInferenceTime"];

/// The source of the ids of a transform, or of one of its files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ids {
    seed: String,
    time: String,
}

impl Ids {
    /// For a transform that starts now.
    pub(super) fn new() -> Self {
        let now = DateTime::from_timestamp_millis(api::now_ms() as i64).unwrap_or_default();
        let seed = store::nonce() + &store::nonce();
        Self { seed, time: now.to_rfc3339_opts(SecondsFormat::Secs, true) }
    }

    pub(super) fn of_file(&self, file: &str) -> Self {
        Self { seed: format!("{}/{file}", self.seed), time: self.time.clone() }
    }

    /// In the form of a random UUID.
    fn id(&self, number: u64) -> String {
        let mut bytes = Sha256::digest(format!("{}/{number}", self.seed));
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex(&bytes[part])).join("-")
    }

    /// The record with this number in its file, and with its id and the time.
    pub(super) fn add(&self, number: u64, syntax: Syntax, record: &str) -> Result<String, String> {
        let (id, time) = (self.id(number), &self.time);
        let own = match syntax {
            Syntax::Csv => return Ok(format!("{record},{id},{time}")),
            Syntax::Json if let Ok(all) = members(record) => {
                // The data can be the output of another transform.
                let kept = all.into_iter().filter(|(name, _)| !NAMES.contains(&name.as_str()));
                kept.map(|(name, value)| format!("{}:{value},", Value::from(name))).collect()
            }
            Syntax::Json => match serde_json::from_str::<&RawValue>(record) {
                Ok(_) => format!("\"SageMakerOutput\":{record},"),
                Err(error) => return Err(format!("the answer is not JSON: {error}")),
            },
            Syntax::Text | Syntax::Binary => {
                let advice = "accept text/csv, application/json or application/jsonlines";
                return Err(format!("inference ids need an answer in CSV or JSON: {advice}"));
            }
        };
        Ok(format!(r#"{{{own}"{}":"{id}","{}":"{time}"}}"#, NAMES[0], NAMES[1]))
    }
}
