//! Checks the files of a sharded model against its index. Paths only appear in messages.

use std::collections::BTreeMap;
use std::path::Path;

use api_job::weight_index::{INDEX_FILE, WeightIndex};
use sha2::{Digest, Sha256};

use super::TensorLocation;
use crate::error::AlgorithmError;

pub(crate) fn parse_index(folder: &Path, json: &[u8]) -> Result<WeightIndex, AlgorithmError> {
    WeightIndex::parse(json).map_err(|error| AlgorithmError::model_file(folder, error.to_string()))
}

/// Returns a sharded model's digest.
pub(crate) fn index_digest(index: &WeightIndex) -> String {
    hex_digest(Sha256::new_with_prefix(index.to_json()))
}

pub(crate) fn hex_digest(hasher: Sha256) -> String {
    let digits = Vec::from_iter(hasher.finalize().iter().map(|byte| format!("{byte:02x}")));
    digits.concat()
}

/// Fails unless every shard exists and has the listed size.
pub(crate) fn check_sizes(
    folder: &Path,
    index: &WeightIndex,
    file_size: impl Fn(&str) -> Option<usize>,
) -> Result<(), AlgorithmError> {
    for (name, shard) in &index.metadata.shards {
        let problem = match file_size(name) {
            Some(bytes) if bytes as u64 == shard.bytes => continue,
            Some(bytes) => format!("has {bytes} bytes, but {INDEX_FILE} lists {}", shard.bytes),
            None => format!("is missing, but {INDEX_FILE} lists it"),
        };
        return Err(shard_error(&folder.join(name), &problem));
    }
    Ok(())
}

/// Fails unless a shard holds exactly the tensors that the index assigns to it.
pub(crate) fn check_tensors(
    folder: &Path,
    index: &WeightIndex,
    shard: &str,
    tensors: &BTreeMap<String, TensorLocation>,
) -> Result<(), AlgorithmError> {
    let is_assigned = |name: &str| index.weight_map.get(name).is_some_and(|file| file == shard);
    let missing =
        index.weight_map.keys().find(|name| is_assigned(name) && !tensors.contains_key(*name));
    let extra = tensors.keys().find(|name| !is_assigned(name));

    let problem = match (missing, extra) {
        (Some(name), _) => format!("lacks tensor {name:?}, but {INDEX_FILE} lists it there"),
        (_, Some(name)) => format!("has tensor {name:?}, but {INDEX_FILE} does not list it there"),
        (None, None) => return Ok(()),
    };
    Err(shard_error(&folder.join(shard), &problem))
}

pub(crate) fn check_sha256(path: &Path, found: &str, expected: &str) -> Result<(), AlgorithmError> {
    if found == expected {
        return Ok(());
    }
    Err(shard_error(path, &format!("has the SHA-256 {found}, but {INDEX_FILE} lists {expected}")))
}

fn shard_error(path: &Path, problem: &str) -> AlgorithmError {
    AlgorithmError::model_file(path, format!("the shard {problem}: copy the model again"))
}
