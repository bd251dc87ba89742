//! Reads models that other software has made.
//!
//! Whatever the format, a model is presented as Hugging Face's `transformers` stores it: with its
//! `config.json`, its `tokenizer.json`, and its tensors under the names and with the shapes of that
//! library. Tensors are read one at a time, so a large model needs the memory of one tensor.

mod folder;
mod generation;
mod gguf;
#[cfg(test)]
mod tests;

use std::path::Path;

pub use inference::Format;
use serde::{Deserialize, Serialize};

use crate::error::AlgorithmError;
pub use crate::transformer::check_config;
use folder::open_folder;
pub(crate) use folder::{Documents, FolderTensors};
pub use folder::{ONLY_PICKLES, PICKLES, TOOL_TEMPLATE};
pub(crate) use generation::unsupported_generation;
use gguf::open_gguf;

/// A model of other software.
pub struct ForeignModel {
    /// `config.json`.
    pub config: serde_json::Value,
    /// `tokenizer.json`, if the model has one.
    pub tokenizer: Option<String>,
    /// `tokenizer_config.json`, or null.
    pub(crate) tokenizer_config: serde_json::Value,
    /// `generation_config.json`, or null.
    pub(crate) generation: serde_json::Value,
    /// Sentences about files and settings that are not used.
    pub(crate) left_out: Vec<String>,
    /// The Jinja template that makes a prompt of a conversation, if the model has one.
    pub chat_template: Option<String>,
    /// The template for conversations with tools, if that is another one.
    pub(crate) tool_template: Option<String>,
    /// The weights.
    pub tensors: Box<dyn ForeignTensors>,
    /// The type that the matrices get; none: each keeps its own.
    pub format: Option<Format>,
}

/// A model on the Hugging Face hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// `ORG/NAME`.
    pub repository: String,
    /// The hash of the commit.
    pub commit: String,
    /// The GGUF file in it, if the model is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
}

impl ForeignModel {
    /// About as many bytes as its weights will have.
    pub fn bytes(&self) -> u64 {
        let size = |(name, shape): &(String, Vec<usize>)| {
            let format = self.format.or(self.tensors.format(name).ok());
            let (numbers, bytes) = format.unwrap_or(Format::F32).block();
            (shape.iter().product::<usize>() / numbers * bytes) as u64
        };
        self.tensors.list().iter().map(size).sum()
    }
}

/// The tensors of a model of other software.
pub trait ForeignTensors {
    /// Name and shape of every tensor.
    fn list(&self) -> Vec<(String, Vec<usize>)>;

    /// The type in which a tensor is kept.
    ///
    /// # Errors
    /// If the tensor is missing, or of a type that cannot be read.
    fn format(&self, name: &str) -> Result<Format, AlgorithmError>;

    /// The rows of one tensor, and the type that these bytes have.
    ///
    /// # Errors
    /// The same, and if the tensor is damaged.
    fn rows(&mut self, name: &str) -> Result<(Format, Vec<u8>), AlgorithmError>;

    /// The elements of one tensor, row-major.
    ///
    /// # Errors
    /// Those of [`rows`](Self::rows).
    fn read(&mut self, name: &str) -> Result<Vec<f32>, AlgorithmError> {
        self.rows(name).map(|(format, bytes)| format.decode(&bytes))
    }
}

/// Opens a folder as Hugging Face stores models, or a GGUF file.
///
/// # Errors
/// If a file is missing or damaged; the message names it.
pub fn open(path: &Path) -> Result<ForeignModel, AlgorithmError> {
    if path.is_dir() { open_folder(path) } else { open_gguf(path) }
}
