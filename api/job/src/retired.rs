//! Settings and JSON fields from earlier releases that are no longer needed. The settings are still
//! accepted and the fields are still printed, so that users' files and scripts keep working.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Explains why the reduction order is no longer configurable.
pub const ONE_ORDER: &str = "sums always use the deterministic order";
/// Explains why the collective algorithm is no longer configurable.
pub const ONE_ALGORITHM: &str =
    "the algorithm of each collective operation is chosen automatically";

/// A key of cluster.toml or job.toml that has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The TOML section.
    pub section: &'static str,
    /// The key within the section.
    pub key: &'static str,
    /// Explains what happens instead.
    pub why: &'static str,
}

/// All retired keys. Each has a field of type [`RetiredValue`].
pub const SETTINGS: [Setting; 3] = [
    Setting { section: "worker", key: "algorithms", why: ONE_ALGORITHM },
    Setting { section: "parallel", key: "reduction", why: ONE_ORDER },
    Setting {
        section: "recovery",
        key: "join_behind_above",
        why: "a joining rank always gets the state before the next step",
    },
];

/// The value of a [`RetiredSetting`]: anything is accepted and then discarded. Such a field must
/// not be serialized, because a coordinator of release 2e51e9c would refuse it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retired;

impl<'de> Deserialize<'de> for Retired {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// Serializes a job, endpoint or command, adding the fields that earlier releases had.
pub fn workload(record: &impl Serialize) -> Value {
    let mut document = serde_json::to_value(record).unwrap_or_default();
    let mut add = |object: &str, key: &str, value: Value| {
        if let Some(Value::Object(fields)) = document.pointer_mut(object) {
            fields.insert(key.to_owned(), value);
        }
    };
    add("/spec/parallel", "reduction", "deterministic".into());
    add("/spec/recovery", "join_behind_above", Value::Null);

    // Endpoints used to have a single replica.
    if document.pointer("/spec/listen").is_some() && document["status"].is_object() {
        let replicas = document["status"]["replicas"].as_object();
        let first = replicas.and_then(|replicas| replicas.values().next().cloned());
        document["status"]["address"] = first.into();
    }
    document
}

/// Serializes a worker, adding the fields that earlier releases had.
pub fn worker(view: &impl Serialize) -> Value {
    let mut document = serde_json::to_value(view).unwrap_or_default();
    if let Value::Object(fields) = &mut document {
        // No release could set a label.
        fields.insert("labels".to_owned(), serde_json::json!({}));
    }
    document
}
