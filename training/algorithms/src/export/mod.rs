//! Exports trained models to PyTorch, Hugging Face `transformers` and ONNX Runtime.
//!
//! An algorithm describes its model once, as an [`ExportedModel`]: the weights with PyTorch's names
//! and layouts, and the forward pass over them. This code writes the formats.

mod blocks;
mod folder;
mod graph;
mod onnx;
mod tensor_file;
mod weights;

pub(crate) use blocks::{row_blocks, transpose};
pub use folder::{ExportOptions, FolderExport};
pub use graph::check_onnx_size;
pub(crate) use graph::{Operand, float_attribute, int_attribute, ints_attribute};
pub(crate) use onnx::{Dimension, FLOAT, Graph, INT64};
pub(crate) use tensor_file::to_safetensors;
pub(crate) use weights::{ExportedWeight, StoredParams};

use api_job::job::OutputDtype;
use serde::Serialize;

use crate::error::AlgorithmError;

/// One file of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedFile {
    /// The file name, without a folder.
    pub name: String,
    /// The file's contents.
    pub bytes: Vec<u8>,
}

/// A trained model, ready to be written in any export format.
#[derive(Debug)]
pub struct ExportedModel {
    /// The weights, with PyTorch's names and layouts.
    pub(crate) weights: Vec<ExportedWeight>,
    /// The dtype of the stored model, if it is sharded.
    pub(crate) sharded_dtype: Option<OutputDtype>,
    /// The forward pass, which refers to the weights by name.
    pub(crate) graph: Graph,
    /// The files that a reader needs besides the weights: `config.json`, and a tokenizer where
    /// there is one.
    pub(crate) config_files: Vec<ExportedFile>,
    /// The name of the Python script that implements the forward pass, or `None` if `transformers`
    /// already implements the architecture.
    pub(crate) script_name: Option<&'static str>,
}

impl ExportedModel {
    /// Adds a `model.py`, unless `transformers` can run the model. `load_script` returns a script's
    /// source given its name.
    #[must_use]
    pub fn with_pytorch_script(mut self, load_script: fn(&str) -> &'static str) -> Self {
        let script_file = self.script_name.map(|name| ExportedFile::text(name, load_script(name)));
        self.config_files.extend(script_file);
        self
    }

    /// Serializes the model as one ONNX file. `config.json` and the tokenizer are embedded in its
    /// metadata, keyed by file name.
    ///
    /// # Errors
    /// If the file would be larger than the format allows.
    pub fn into_onnx(self) -> Result<Vec<u8>, AlgorithmError> {
        self.graph.encode(self.weights, self.config_files)
    }
}

impl ExportedFile {
    pub(crate) fn text(name: &str, text: impl Into<String>) -> Self {
        Self { name: name.into(), bytes: text.into().into_bytes() }
    }

    /// Creates a pretty-printed JSON file. `document` must contain only plain numbers and strings.
    pub(crate) fn json(name: &str, document: &impl Serialize) -> Self {
        let text = serde_json::to_string_pretty(document).expect("plain numbers and text");
        Self::text(name, text + "\n")
    }
}
