//! A trained model from which training starts instead of random weights.

use std::path::Path;

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::weights::WeightFile;

/// The input channel for the base model: a folder with `model.safetensors` and `model.json`.
pub const BASE_CHANNEL: &str = "model";

/// A model from which training starts.
pub struct BaseModel {
    /// The contents of `model.json`.
    pub(crate) descriptor: ModelDescriptor,
    /// The BLAKE3 hash of the weights.
    pub digest: String,
    pub(crate) weights: WeightFile,
}

impl BaseModel {
    pub(crate) fn open(folder: &Path) -> Result<Self, AlgorithmError> {
        let path = folder.join("model.json");
        let invalid_descriptor =
            |error: &dyn std::fmt::Display| AlgorithmError::model_file(&path, error.to_string());
        let json = std::fs::read(&path).map_err(|error| invalid_descriptor(&error))?;
        let descriptor =
            serde_json::from_slice(&json).map_err(|error| invalid_descriptor(&error))?;
        let weights = WeightFile::open(&folder.join("model.safetensors"))?;
        Ok(Self { descriptor, digest: hash_weights(&weights), weights })
    }

    /// Fails if the memory-mapped weight file has been overwritten since it was opened.
    pub(crate) fn check_unchanged(&self) -> Result<(), AlgorithmError> {
        if hash_weights(&self.weights) == self.digest {
            return Ok(());
        }
        Err(AlgorithmError::Adapter(
            "the weights of `[model] from` have changed during the job: restore them, and resume it"
                .into(),
        ))
    }
}

fn hash_weights(weights: &WeightFile) -> String {
    let mut hasher = blake3::Hasher::new();
    for piece in weights.streaming_chunks() {
        hasher.update(&piece);
    }
    hasher.finalize().to_hex().to_string()
}
