//! Parses a stored `model.json`. The caller supplies its type, which belongs to the crate `algorithms`.

use serde::de::DeserializeOwned;

use crate::encryption::sealing::is_encrypted;
use crate::keys::MODEL_DESCRIPTOR;

/// Maximum descriptor size. The limit is generous because a descriptor may embed a tokenizer.
const MAX_DESCRIPTOR_BYTES: usize = 64 << 20;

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
    let to_error = |problem: String| DescriptorError { problem };

    if is_encrypted(json) {
        return Err(to_error(
            "it is encrypted, as all models of a store with [store.encryption] are: specify the \
             registered model, not its files"
                .into(),
        ));
    }
    if json.len() > MAX_DESCRIPTOR_BYTES {
        return Err(to_error(format!("{} bytes, too large", json.len())));
    }
    serde_json::from_slice(json).map_err(|error| to_error(error.to_string()))
}
