//! Checks a Hugging Face `model.safetensors.index.json` against the shards that it lists.
//!
//! The shards' headers decide where a tensor is, as in `transformers`. Published indexes often list
//! tensors that were dropped when saving, so a wrong entry is an error only if the model needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api_job::weight_index::{INDEX_FILE, is_shard_name};
use serde_json::Value;

use crate::error::AlgorithmError;

/// Checks that a model folder with shards also has their index.
///
/// # Errors
/// If the folder has shards, but neither an index nor a single weight file.
pub fn check_index_exists(folder: &Path) -> Result<(), AlgorithmError> {
    let index_path = folder.join(INDEX_FILE);
    if index_path.exists() || folder.join("model.safetensors").exists() {
        return Ok(());
    }

    let mut entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    if entries.any(|entry| is_shard_name(&entry.file_name().to_string_lossy())) {
        let message = "is missing, but the folder has shards: copy or download the index too";
        return Err(AlgorithmError::model_file(index_path, message));
    }
    Ok(())
}

/// The index of a sharded model from another framework.
pub(super) struct ShardIndex {
    folder: PathBuf,
    /// The file name of each tensor's shard.
    weight_map: BTreeMap<String, String>,
}

impl ShardIndex {
    pub(super) fn new(folder: &Path, document: &Value) -> Self {
        let entries = document["weight_map"].as_object().into_iter().flatten();
        let weight_map = entries
            .filter_map(|(tensor, shard)| Some((tensor.clone(), shard.as_str()?.to_owned())))
            .collect();
        Self { folder: folder.to_owned(), weight_map }
    }

    pub(super) fn shard_names(&self) -> BTreeSet<&str> {
        self.weight_map.values().map(String::as_str).collect()
    }

    /// Checks that all shards are in the index's folder.
    pub(super) fn check_shards_exist(&self) -> Result<(), AlgorithmError> {
        let names = self.shard_names();
        if names.is_empty() {
            return Err(self.error("has no `weight_map` with file names: copy it again".into()));
        }

        let mut missing_paths = Vec::new();
        for &name in &names {
            if Path::new(name).file_name() != Some(name.as_ref()) {
                let message =
                    format!("references the file `{name}`, expected one in the same folder");
                return Err(self.error(message));
            }
            let path = self.folder.join(name);
            if matches!(path.try_exists(), Ok(false)) {
                missing_paths.push(path);
            }
        }

        let Some(path) = missing_paths.first() else { return Ok(()) };
        let expected = names.len();
        let found = expected - missing_paths.len();
        let message = format!(
            "is missing (found {found} of the {expected} shards that {INDEX_FILE} lists): download \
             or copy the rest"
        );
        Err(AlgorithmError::model_file(path, message))
    }

    /// Reports a tensor that the model needs and that is in no shard.
    pub(super) fn missing_tensor_error(&self, tensor: &str) -> AlgorithmError {
        let problem = match self.weight_map.get(tensor) {
            Some(shard) => format!("puts tensor `{tensor}` in `{shard}`, which does not have it"),
            None => format!("tensor `{tensor}` is missing from the index and from its shards"),
        };
        self.error(format!("{problem}: copy all files from the same revision of the model"))
    }

    /// Returns a warning if the index puts a tensor in another shard than `actual_path`.
    pub(super) fn misplacement_warning(&self, tensor: &str, actual_path: &Path) -> Option<String> {
        let shard = self.weight_map.get(tensor).filter(|shard| !actual_path.ends_with(shard))?;
        Some(format!(
            "{INDEX_FILE} puts tensor `{tensor}` in `{shard}`, but it is in `{}`: check that all \
             files are from the same revision of the model",
            actual_path.display()
        ))
    }

    fn error(&self, message: String) -> AlgorithmError {
        AlgorithmError::model_file(self.folder.join(INDEX_FILE), message)
    }
}
