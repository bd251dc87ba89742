//! Settings and JSON fields from earlier releases that are no longer needed. The settings are still
//! accepted and the fields are still printed, so that users' files and scripts keep working.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Explains why the reduction order is no longer configurable.
pub const FIXED_REDUCTION_ORDER: &str = "sums always use the deterministic order";
/// Explains why the collective algorithm is no longer configurable.
pub const AUTOMATIC_ALGORITHM: &str =
    "the algorithm of each collective operation is chosen automatically";

/// A key of cluster.toml or job.toml that has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetiredSetting {
    /// The TOML section.
    pub section: &'static str,
    /// The key within the section.
    pub key: &'static str,
    /// Explains what happens instead.
    pub explanation: &'static str,
}

/// All retired keys. Each key still has a field of type [`RetiredValue`] in its section's struct.
pub const SETTINGS: [RetiredSetting; 3] = [
    RetiredSetting { section: "worker", key: "algorithms", explanation: AUTOMATIC_ALGORITHM },
    RetiredSetting { section: "parallel", key: "reduction", explanation: FIXED_REDUCTION_ORDER },
    RetiredSetting {
        section: "recovery",
        key: "join_behind_above",
        explanation: "a joining rank always gets the state before the next step",
    },
];

/// The value of a [`RetiredSetting`]: anything is accepted and then discarded. Such a field must
/// not be serialized, because a coordinator on release 2e51e9c would reject it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetiredValue;

impl<'de> Deserialize<'de> for RetiredValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// Serializes a job, endpoint or command, adding the fields that earlier releases had.
pub fn workload_with_legacy_fields(record: &impl Serialize) -> Value {
    let mut document = serde_json::to_value(record).unwrap_or_default();
    let mut add_field = |json_pointer: &str, key: &str, value: Value| {
        if let Some(Value::Object(fields)) = document.pointer_mut(json_pointer) {
            fields.insert(key.to_owned(), value);
        }
    };
    add_field("/spec/parallel", "reduction", "deterministic".into());
    add_field("/spec/recovery", "join_behind_above", Value::Null);

    // Older scripts expect one `address` per endpoint, so report the address of the first replica.
    // An endpoint is recognized by its `listen` field.
    if document.pointer("/spec/listen").is_some() && document["status"].is_object() {
        let replicas = document["status"]["replicas"].as_object();
        let first_replica = replicas.and_then(|replicas| replicas.values().next().cloned());
        document["status"]["address"] = first_replica.into();
    }
    document
}

/// Serializes a worker, adding the fields that earlier releases had.
pub fn worker_with_legacy_fields(view: &impl Serialize) -> Value {
    let mut document = serde_json::to_value(view).unwrap_or_default();
    if let Value::Object(fields) = &mut document {
        // This field was empty in every release that printed it.
        fields.insert("labels".to_owned(), serde_json::json!({}));
    }
    document
}
