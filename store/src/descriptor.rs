//! Parses a stored `model.json`. The caller supplies its type, which belongs to the crate `algorithms`.

use serde::de::DeserializeOwned;

use crate::encryption::sealing::is_encrypted;
use crate::keys::MODEL_DESCRIPTOR;

/// Largest descriptor, which may hold a tokenizer.
const DESCRIPTOR_BYTES_MAX: usize = 64 << 20;

/// A `model.json` that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("`{MODEL_DESCRIPTOR}`: {problem}")]
pub struct DescriptorError {
    /// The message, without the file's name.
    pub problem: String,
}

/// Parses the content of `model.json`.
///
/// # Errors
/// If the content is encrypted, too large or malformed.
pub fn parse_descriptor<T: DeserializeOwned>(json: &[u8]) -> Result<T, DescriptorError> {
    let malformed = |problem: String| DescriptorError { problem };

    if is_encrypted(json) {
        return Err(malformed(
            "it is encrypted, as all models of a store with [store.encryption] are: name the \
             registered model, not its files"
                .into(),
        ));
    }
    if json.len() > DESCRIPTOR_BYTES_MAX {
        return Err(malformed(format!("{} bytes, too large", json.len())));
    }
    serde_json::from_slice(json).map_err(|error| malformed(error.to_string()))
}
