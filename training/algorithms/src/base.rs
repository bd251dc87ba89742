//! A trained model from which training starts instead of random weights.

use std::path::Path;

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::weights::WeightFile;

/// The job's channel that holds it: a folder with `model.safetensors` and `model.json`.
pub const BASE_CHANNEL: &str = "model";

/// A model from which training starts.
pub struct BaseModel {
    /// Its description.
    pub(crate) descriptor: ModelDescriptor,
    /// Hash of its weights.
    pub digest: String,
    pub(crate) weights: WeightFile,
}

impl BaseModel {
    pub(crate) fn open(folder: &Path) -> Result<Self, AlgorithmError> {
        let path = folder.join("model.json");
        let refuse =
            |error: &dyn std::fmt::Display| AlgorithmError::foreign(&path, error.to_string());
        let json = std::fs::read(&path).map_err(|error| refuse(&error))?;
        let descriptor = serde_json::from_slice(&json).map_err(|error| refuse(&error))?;
        let weights = WeightFile::open(&folder.join("model.safetensors"))?;
        Ok(Self { descriptor, digest: digest(&weights), weights })
    }

    /// An error if its file, which is mapped, has been overwritten since it was opened.
    pub(crate) fn check_unchanged(&self) -> Result<(), AlgorithmError> {
        if digest(&self.weights) == self.digest {
            return Ok(());
        }
        Err(AlgorithmError::Adapter(
            "the weights of `[model] from` have changed during the job: put them back, and resume it"
                .into(),
        ))
    }
}

fn digest(weights: &WeightFile) -> String {
    let mut hasher = blake3::Hasher::new();
    for piece in weights.pieces() {
        hasher.update(&piece);
    }
    hasher.finalize().to_hex().to_string()
}
