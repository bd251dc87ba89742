//! Writes an exported model as a folder in Hugging Face's layout, one block of weights at a time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use api_job::job::OutputDtype;
use api_job::weight_index::{INDEX_FILE, shard_name};
use serde_json::{Value, json};

use super::tensor_file::TensorFile;
use super::{ExportedFile, ExportedModel, ExportedWeight};
use crate::error::AlgorithmError;

/// The shard size of most models on the Hugging Face Hub.
const DEFAULT_MAX_SHARD_BYTES: u64 = 5_000_000_000;
const CONFIG_FILE: &str = "config.json";
const WEIGHTS_FILE: &str = "model.safetensors";

/// How to store exported weights. By default, a sharded model becomes shards in its own dtype, and
/// any other model becomes one f32 file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportOptions {
    /// The number format of all tensors.
    pub dtype: Option<OutputDtype>,
    /// Requests shards with at most this many bytes of tensors. A larger tensor gets its own shard.
    pub max_shard_bytes: Option<u64>,
}

/// The files of an export, whose sizes are known before they are written.
#[derive(Debug)]
pub struct FolderExport {
    dtype: OutputDtype,
    weight_files: BTreeMap<String, TensorFile>,
    metadata_files: Vec<ExportedFile>,
}

impl ExportedModel {
    /// Plans a folder with the weights as safetensors, `config.json` and the tokenizer, if any.
    ///
    /// # Errors
    /// If shards are requested for a model that `transformers` does not load.
    pub fn into_folder(self, options: ExportOptions) -> Result<FolderExport, AlgorithmError> {
        // `model.py` reads a single file.
        let supports_shards = self.script_name.is_none();
        if options.max_shard_bytes.is_some() && !supports_shards {
            return Err(AlgorithmError::descriptor(
                "is not a language model, so it is exported as one file: omit the shard size",
            ));
        }

        let dtype = options.dtype.or(self.sharded_dtype).unwrap_or_default();
        let mut metadata_files = self.config_files;
        if dtype == OutputDtype::Bf16 {
            metadata_files.iter_mut().filter(|file| file.name == CONFIG_FILE).for_each(set_bf16);
        }

        let is_sharded_by_default = supports_shards && self.sharded_dtype.is_some();
        let default_shard_bytes = is_sharded_by_default.then_some(DEFAULT_MAX_SHARD_BYTES);
        let mut weight_files = BTreeMap::new();
        if let Some(max_bytes) = options.max_shard_bytes.or(default_shard_bytes) {
            let shards = split_into_shards(self.weights, dtype, max_bytes);
            metadata_files.push(build_index(&shards, dtype));

            let shard_count = shards.len();
            for (position, weights) in shards.into_iter().enumerate() {
                let name = shard_name(position, shard_count);
                weight_files.insert(name, TensorFile::new(weights, dtype)?);
            }
        } else {
            weight_files.insert(WEIGHTS_FILE.into(), TensorFile::new(self.weights, dtype)?);
        }

        // No library loads a folder without its config, so that file marks a complete export.
        metadata_files.sort_by_key(|file| file.name == CONFIG_FILE);
        Ok(FolderExport { dtype, weight_files, metadata_files })
    }
}

impl FolderExport {
    /// Returns the number format of the weights.
    pub fn dtype(&self) -> OutputDtype {
        self.dtype
    }

    /// Returns the exact size of all files.
    pub fn total_bytes(&self) -> u64 {
        let weight_sizes = self.weight_files.values().map(TensorFile::byte_len);
        let metadata_sizes = self.metadata_files.iter().map(|file| file.bytes.len() as u64);
        weight_sizes.chain(metadata_sizes).sum()
    }

    /// Writes the files into a new or empty `folder`, `config.json` last. `on_progress` receives
    /// the size of each written block.
    ///
    /// # Errors
    /// If a tensor is damaged, or a file cannot be written.
    pub fn write(&self, folder: &Path, on_progress: &dyn Fn(u64)) -> Result<(), AlgorithmError> {
        fs::create_dir_all(folder).map_err(write_error(folder))?;

        for (name, tensors) in &self.weight_files {
            let path = folder.join(name);
            let mut file = File::create(&path).map_err(write_error(&path))?;
            tensors.write(&mut |bytes| {
                file.write_all(bytes).map_err(write_error(&path))?;
                on_progress(bytes.len() as u64);
                Ok(())
            })?;
            file.sync_all().map_err(write_error(&path))?;
        }

        for ExportedFile { name, bytes } in &self.metadata_files {
            let path = folder.join(name);
            let mut file = File::create(&path).map_err(write_error(&path))?;
            file.write_all(bytes).and_then(|()| file.sync_all()).map_err(write_error(&path))?;
            on_progress(bytes.len() as u64);
        }
        Ok(())
    }
}

fn write_error(path: &Path) -> impl Fn(io::Error) -> AlgorithmError {
    move |error| AlgorithmError::model_file(path, format!("cannot be written: {error}"))
}

/// Sets the dtype in which `transformers` and vLLM load the model.
fn set_bf16(config_file: &mut ExportedFile) {
    let mut config: Value = serde_json::from_slice(&config_file.bytes).expect("generated JSON");
    config["dtype"] = "bfloat16".into();
    *config_file = ExportedFile::json(CONFIG_FILE, &config);
}

/// Fills one shard after another, in the order of the model's layers.
fn split_into_shards(
    weights: Vec<ExportedWeight>,
    dtype: OutputDtype,
    max_bytes: u64,
) -> Vec<Vec<ExportedWeight>> {
    let mut shards: Vec<Vec<ExportedWeight>> = Vec::new();
    let mut shard_bytes = 0;
    for weight in weights {
        let weight_bytes = weight.byte_len(dtype) as u64;
        shard_bytes += weight_bytes;
        match shards.last_mut() {
            Some(shard) if shard_bytes <= max_bytes => shard.push(weight),
            _ => {
                shards.push(vec![weight]);
                shard_bytes = weight_bytes;
            }
        }
    }
    shards
}

fn build_index(shards: &[Vec<ExportedWeight>], dtype: OutputDtype) -> ExportedFile {
    let mut total_size = 0;
    let mut weight_map = BTreeMap::new();
    for (position, weights) in shards.iter().enumerate() {
        for weight in weights {
            total_size += weight.byte_len(dtype);
            weight_map.insert(&weight.name, shard_name(position, shards.len()));
        }
    }

    let index = json!({ "metadata": { "total_size": total_size }, "weight_map": weight_map });
    ExportedFile::json(INDEX_FILE, &index)
}
