//! Trained models for other software: PyTorch, Hugging Face `transformers`, ONNX Runtime.
//!
//! An algorithm describes its model once, as an [`ExportedModel`]: the weights with PyTorch's names
//! and layouts, and the forward pass over them. This code writes the formats.

mod graph;
mod onnx;
mod weights;

pub(crate) use graph::{Operand, float, integer, integers};
pub(crate) use onnx::{FLOAT, Graph, INTEGER, Size};
pub(crate) use weights::{Weight, read, safetensors};

use serde::Serialize;

use crate::error::AlgorithmError;

/// One file of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedFile {
    /// Its name, without a folder.
    pub name: String,
    /// Its content.
    pub bytes: Vec<u8>,
}

/// A trained model for other software.
#[derive(Debug)]
pub struct ExportedModel {
    /// Under PyTorch's names, in its layouts.
    pub(crate) weights: Vec<Weight>,
    /// The forward pass, which refers to the weights by name.
    pub(crate) graph: Graph,
    /// The files that a reader needs besides the weights: `config.json`, and a tokenizer where
    /// there is one.
    pub(crate) documents: Vec<ExportedFile>,
    /// The name of the script with the forward pass; absent if `transformers` has it.
    pub(crate) module: Option<&'static str>,
}

impl ExportedModel {
    /// The files of a folder from which PyTorch loads the weights: `model.safetensors`,
    /// `config.json` and a tokenizer if there is one.
    ///
    /// # Errors
    /// If the weights cannot be written as safetensors.
    pub fn into_weights(self) -> Result<Vec<ExportedFile>, AlgorithmError> {
        let mut files = self.documents;
        files.push(safetensors(&self.weights)?);
        Ok(files)
    }

    /// The files of [`ExportedModel::into_weights`], and a `model.py` that runs them unless
    /// `transformers` does. `script` gives the text of a script by its name.
    ///
    /// # Errors
    /// If the weights cannot be written as safetensors.
    pub fn into_pytorch(
        self,
        script: fn(&str) -> &'static str,
    ) -> Result<Vec<ExportedFile>, AlgorithmError> {
        let module = self.module.map(|name| ExportedFile::text(name, script(name)));
        let mut files = self.into_weights()?;
        files.extend(module);
        Ok(files)
    }

    /// The bytes of one ONNX file. The texts of `config.json` and of the tokenizer are in its metadata
    /// under the names of the files.
    ///
    /// # Errors
    /// If the file would be larger than the format allows.
    pub fn into_onnx(self) -> Result<Vec<u8>, AlgorithmError> {
        self.graph.encode(self.weights, self.documents)
    }
}

impl ExportedFile {
    pub(crate) fn text(name: &str, text: impl Into<String>) -> Self {
        Self { name: name.into(), bytes: text.into().into_bytes() }
    }

    /// A document of plain numbers and text as indented JSON.
    pub(crate) fn json(name: &str, document: &impl Serialize) -> Self {
        let text = serde_json::to_string_pretty(document).expect("plain numbers and text");
        Self::text(name, text + "\n")
    }
}
