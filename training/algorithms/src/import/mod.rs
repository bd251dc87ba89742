//! Reads models from other frameworks.
//!
//! Every format is presented in the layout of Hugging Face's `transformers`: a `config.json`, a
//! `tokenizer.json`, and tensors with that library's names and shapes. Matrices are read in
//! blocks of rows, so they need not fit in memory.

mod folder;
mod generation;
mod gguf;
mod index;
#[cfg(test)]
mod shard_tests;
#[cfg(test)]
mod tests;

use std::path::Path;

pub use inference::WeightFormat;
use serde::{Deserialize, Serialize};

use crate::error::AlgorithmError;
pub use crate::transformer::check_config;
use folder::open_folder;
pub(crate) use folder::{ConfigFiles, FolderTensors};
pub use folder::{JSON_TEMPLATE_FILE, PICKLE_FILES, PICKLE_ONLY_MESSAGE, TOOL_TEMPLATE_FILE};
pub(crate) use generation::unsupported_generation_settings;
use gguf::open_gguf;
pub use index::check_index_exists;

/// A model from another framework, opened for import.
pub struct ExternalModel {
    /// `config.json`.
    pub config: serde_json::Value,
    /// `tokenizer.json`, if the model has one.
    pub tokenizer: Option<String>,
    /// `tokenizer_config.json`, or null.
    pub(crate) tokenizer_config: serde_json::Value,
    /// `generation_config.json`, or null.
    pub(crate) generation_config: serde_json::Value,
    /// Warnings about files and settings that the import ignores.
    pub(crate) import_warnings: Vec<String>,
    /// The Jinja template that turns a conversation into a prompt, if the model has one.
    pub chat_template: Option<String>,
    /// The separate template for conversations with tools, if there is one.
    pub(crate) tool_template: Option<String>,
    /// The weights.
    pub tensors: Box<dyn ExternalTensors>,
    /// The format to convert matrices to. If `None`, each keeps its original format.
    pub format: Option<WeightFormat>,
}

/// A model on the Hugging Face hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubSource {
    /// `ORG/NAME`.
    pub repository: String,
    /// The commit hash.
    pub commit: String,
    /// The file within the repository, for a GGUF model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
}

impl ExternalModel {
    /// Estimates the size of the imported weights.
    pub fn estimated_bytes(&self) -> u64 {
        let size = |(name, shape): &(String, Vec<usize>)| {
            let format = self.format.or(self.tensors.format(name).ok());
            let (values_per_block, block_bytes) =
                format.unwrap_or(WeightFormat::F32).block_layout();
            (shape.iter().product::<usize>() / values_per_block * block_bytes) as u64
        };
        self.tensors.list().iter().map(size).sum()
    }
}

/// Reads the tensors of a model from another framework.
pub trait ExternalTensors {
    /// Returns every tensor's name and shape.
    fn list(&self) -> Vec<(String, Vec<usize>)>;

    /// Returns the format that a tensor has after import if no conversion is requested.
    ///
    /// # Errors
    /// If the tensor is missing, or of a type that cannot be read.
    fn format(&self, name: &str) -> Result<WeightFormat, AlgorithmError>;

    /// Reads a tensor's raw rows and returns them with their format.
    ///
    /// # Errors
    /// If the tensor is missing, corrupt or of an unsupported type.
    fn read_rows(&mut self, name: &str) -> Result<(WeightFormat, Vec<u8>), AlgorithmError>;

    /// Reads some of a matrix's raw rows, which must exist, and returns them with their format.
    ///
    /// # Errors
    /// See [`read_rows`](Self::read_rows).
    fn read_row_range(
        &mut self,
        name: &str,
        rows: std::ops::Range<usize>,
    ) -> Result<(WeightFormat, Vec<u8>), AlgorithmError>;

    /// Returns an error that names the file to blame for a missing tensor, if there are several.
    fn explain_missing(&self, _name: &str) -> Option<AlgorithmError> {
        None
    }

    /// Reads a tensor as `f32` values in row-major order.
    ///
    /// # Errors
    /// See [`read_rows`](Self::read_rows).
    fn read(&mut self, name: &str) -> Result<Vec<f32>, AlgorithmError> {
        self.read_rows(name).map(|(format, bytes)| format.decode(&bytes))
    }
}

/// Opens a Hugging Face model folder or a GGUF file.
///
/// # Errors
/// If a file is missing or damaged; the message names it.
pub fn open(path: &Path) -> Result<ExternalModel, AlgorithmError> {
    if path.is_dir() { open_folder(path) } else { open_gguf(path) }
}
