//! The `[output]` section: how a job stores its final model.

use serde::{Deserialize, Serialize};

use crate::units::ByteSize;

/// Hugging Face's customary shard size.
const DEFAULT_SHARD_BYTES: u64 = 5_000_000_000;
/// S3's limit for one object. Programs may rely on a single file wherever one can be stored.
const MAX_SINGLE_FILE_BYTES: u64 = 5 << 40;
/// Earlier releases could not pack a larger file into `model.tar.gz`, so no job relies on one.
const MAX_PACKED_FILE_BYTES: u64 = 16 << 30;

/// The number format of a stored model's trained weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OutputDtype {
    /// The values that the optimiser holds.
    #[default]
    F32,
    /// The weights rounded to the nearest bfloat16, in half the space.
    Bf16,
}

/// How the final model is stored. Each setting other than the default selects a sharded model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OutputConfig {
    /// Whether the ranks write the model in parallel, as several files with an index. Models that
    /// are too large for one file are sharded even without this setting.
    pub sharded: bool,
    /// The number format of the trained weights. Frozen weights keep their format.
    pub dtype: OutputDtype,
    /// The largest size of a shard's tensors. A larger tensor gets a shard of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_size: Option<ByteSize>,
}

impl OutputConfig {
    /// Returns whether the job asks for a sharded model.
    pub fn requests_shards(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the largest size of a shard's tensors.
    pub fn max_shard_bytes(&self) -> u64 {
        self.shard_size.as_ref().map_or(DEFAULT_SHARD_BYTES, |size| size.0)
    }

    /// Returns the size above which a model is sharded without being asked. `is_packed` says
    /// whether the job also writes `model.tar.gz`.
    pub fn max_single_file_bytes(is_packed: bool) -> u64 {
        if is_packed { MAX_PACKED_FILE_BYTES } else { MAX_SINGLE_FILE_BYTES }
    }
}
