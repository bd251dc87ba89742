//! Settings and JSON fields of earlier releases that the program no longer needs. The settings are
//! still accepted and the fields are still printed, so that users' files and scripts keep working.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Why the order of sums cannot be chosen.
pub const ONE_ORDER: &str = "sums always use the deterministic order";
/// Why the algorithm of a collective operation cannot be chosen.
pub const ONE_ALGORITHM: &str =
    "the algorithm of each collective operation is chosen automatically";

/// A key of cluster.toml or job.toml that has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Its section.
    pub section: &'static str,
    /// Its key.
    pub key: &'static str,
    /// What happens instead.
    pub why: &'static str,
}

/// All such keys. Each has a field of type [`Retired`].
pub const SETTINGS: [Setting; 3] = [
    Setting { section: "worker", key: "algorithms", why: ONE_ALGORITHM },
    Setting { section: "parallel", key: "reduction", why: ONE_ORDER },
    Setting {
        section: "recovery",
        key: "join_behind_above",
        why: "a joining rank always gets the state before the next step",
    },
];

/// The value of a [`Setting`]: anything is accepted, and nothing is kept. Such a field must not be
/// serialized, because a coordinator of the release 2e51e9c would refuse it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retired;

impl<'de> Deserialize<'de> for Retired {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// A job, an endpoint or a command as JSON, with the fields that earlier releases had.
pub fn workload(record: &impl Serialize) -> Value {
    let mut document = serde_json::to_value(record).unwrap_or_default();
    let mut add = |object: &str, key: &str, value: Value| {
        if let Some(Value::Object(fields)) = document.pointer_mut(object) {
            fields.insert(key.to_owned(), value);
        }
    };
    add("/spec/parallel", "reduction", "deterministic".into());
    add("/spec/recovery", "join_behind_above", Value::Null);
    // An endpoint had one replica.
    if document.pointer("/spec/listen").is_some() && document["status"].is_object() {
        let replicas = document["status"]["replicas"].as_object();
        let first = replicas.and_then(|replicas| replicas.values().next().cloned());
        document["status"]["address"] = first.into();
    }
    document
}

/// A worker as JSON, with the fields that earlier releases had.
pub fn worker(view: &impl Serialize) -> Value {
    let mut document = serde_json::to_value(view).unwrap_or_default();
    if let Value::Object(fields) = &mut document {
        // No release could set a label.
        fields.insert("labels".to_owned(), serde_json::json!({}));
    }
    document
}
