//! The index of a model whose weights are sharded across several safetensors files.
//!
//! The format is Hugging Face's, with each shard's size and SHA-256 added to the metadata. The
//! SHA-256 of the index therefore covers all weights, and serves as the model's digest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The index's file name. A sharded model has this file instead of `model.safetensors`.
pub const INDEX_FILE: &str = "model.safetensors.index.json";
/// The largest index that is read.
pub const MAX_INDEX_BYTES: usize = 64 << 20;

/// The contents of [`INDEX_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightIndex {
    /// The sizes and checksums.
    pub metadata: IndexMetadata,
    /// The file name of each tensor's shard.
    pub weight_map: BTreeMap<String, String>,
}

/// The sizes and checksums of a sharded model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexMetadata {
    /// The bytes of all tensors, without the files' headers.
    pub total_size: u64,
    /// The shards by file name.
    pub shards: BTreeMap<String, ShardInfo>,
}

/// One safetensors file of a sharded model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardInfo {
    /// The file's size.
    pub bytes: u64,
    /// The file's SHA-256, in hexadecimal digits.
    pub sha256: String,
}

/// Why an index cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The index exceeds [`MAX_INDEX_BYTES`].
    #[error("{INDEX_FILE} has {0} bytes, expected at most {MAX_INDEX_BYTES}")]
    TooLarge(usize),
    /// The index is not the expected JSON.
    #[error("{INDEX_FILE} is damaged ({0}): copy the model again")]
    Json(#[from] serde_json::Error),
    /// A shard's name could refer to a file outside the model.
    #[error("{INDEX_FILE} lists {0:?}, expected a name such as model-00001-of-00002.safetensors")]
    ShardName(String),
    /// A tensor is in a shard that has no checksum.
    #[error(
        "{INDEX_FILE} puts tensor {tensor:?} in {shard:?}, which is not one of its shards: copy \
         the model again"
    )]
    UnlistedShard {
        /// The tensor's name.
        tensor: String,
        /// The shard's file name.
        shard: String,
    },
}

impl WeightIndex {
    /// Parses an index. Its shards' names are then safe to use in paths and object keys.
    ///
    /// # Errors
    /// If the index is damaged or contradicts itself.
    pub fn parse(json: &[u8]) -> Result<Self, IndexError> {
        if json.len() > MAX_INDEX_BYTES {
            return Err(IndexError::TooLarge(json.len()));
        }

        let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
        let index: Self = serde_json::from_slice(json)?;
        let shards = &index.metadata.shards;
        if let Some(name) = shards.keys().find(|name| !is_shard_name(name)) {
            return Err(IndexError::ShardName(name.clone()));
        }

        let unlisted = index.weight_map.iter().find(|(_, shard)| !shards.contains_key(*shard));
        if let Some((tensor, shard)) = unlisted {
            return Err(IndexError::UnlistedShard { tensor: tensor.clone(), shard: shard.clone() });
        }
        Ok(index)
    }

    /// Serializes the index. The model's digest is the SHA-256 of these bytes.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("plain numbers and text")
    }

    /// Returns the total size of the shards.
    pub fn file_bytes(&self) -> u64 {
        self.metadata.shards.values().fold(0, |total, shard| total.saturating_add(shard.bytes))
    }
}

/// Returns the file name of the shard at the zero-based `position`.
pub fn shard_name(position: usize, shard_count: usize) -> String {
    format!("model-{:05}-of-{shard_count:05}.safetensors", position + 1)
}

/// Returns whether `name` has the form that [`shard_name`] produces.
pub fn is_shard_name(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbers = name.strip_prefix("model-").and_then(|rest| rest.strip_suffix(".safetensors"));
    numbers
        .and_then(|numbers| numbers.split_once("-of-"))
        .is_some_and(|(number, count)| is_number(number) && is_number(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index_with(listed_shard: &str, tensor_shard: &str) -> WeightIndex {
        let info = ShardInfo { bytes: 72, sha256: "ab".into() };
        let shards = [(listed_shard.to_owned(), info)].into();
        let weight_map = [("head".to_owned(), tensor_shard.to_owned())].into();
        WeightIndex { metadata: IndexMetadata { total_size: 8, shards }, weight_map }
    }

    #[test]
    fn serialized_form_is_pinned() {
        // Stored models are identified by the hash of these bytes.
        let name = shard_name(0, 1);
        let expected = r#"{
  "metadata": {
    "total_size": 8,
    "shards": {
      "model-00001-of-00001.safetensors": {
        "bytes": 72,
        "sha256": "ab"
      }
    }
  },
  "weight_map": {
    "head": "model-00001-of-00001.safetensors"
  }
}"#;
        assert_eq!(index_with(&name, &name).to_json(), expected.as_bytes());
    }

    #[test]
    fn rejects_paths_and_unlisted_shards() {
        for name in ["../model-1-of-1.safetensors", "model-1-of-/1.safetensors", "model.json"] {
            let result = WeightIndex::parse(&index_with(name, name).to_json());
            assert!(matches!(result, Err(IndexError::ShardName(_))), "{name}");
        }

        let json = index_with(&shard_name(0, 2), &shard_name(1, 2)).to_json();
        assert!(matches!(WeightIndex::parse(&json), Err(IndexError::UnlistedShard { .. })));
    }

    #[test]
    fn no_changed_byte_yields_an_unsafe_name() {
        let name = shard_name(0, 1);
        let json = index_with(&name, &name).to_json();
        for position in 0..json.len() {
            for byte in *b"/.\"0\0" {
                let mut damaged = json.clone();
                damaged[position] = byte;
                if let Ok(index) = WeightIndex::parse(&damaged) {
                    assert!(index.weight_map.values().all(|shard| is_shard_name(shard)));
                }
            }
        }
    }
}
