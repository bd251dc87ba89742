//! The location and summary of a checkpoint.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Step};

/// A complete checkpoint in the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CheckpointInfo {
    /// Number of completed steps.
    pub step: Step,
    /// The generation that wrote the checkpoint. A job's generation increases each time its ranks
    /// form a new process group.
    pub generation: Generation,
    /// The key of its manifest in the store.
    pub manifest_key: String,
    /// BLAKE3 hash of the manifest, in hexadecimal digits.
    pub manifest_digest: String,
    /// Number of bytes that were written for it.
    pub bytes: u64,
    /// The metrics at this step, used to choose the best checkpoints to keep.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
}
