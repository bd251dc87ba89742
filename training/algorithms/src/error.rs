//! Errors about a job's model, written for the person who submitted the job.

use std::path::Path;

use data::DataError;

/// An error that prevents an algorithm from being set up.
#[derive(Debug, thiserror::Error)]
pub enum AlgorithmError {
    /// No such algorithm.
    #[error("{0}")]
    Unknown(String),
    /// The input data is unusable.
    #[error(transparent)]
    Data(#[from] DataError),
    /// A learner cannot use its data, its hyperparameters or its model.
    #[error(transparent)]
    Learner(#[from] learners::LearnError),
    /// The hyperparameters are inconsistent.
    #[error("{0}")]
    Hyperparameters(String),
    /// The requested adapter change is not possible.
    #[error("{0}")]
    Adapter(String),
    /// A model file cannot be used.
    #[error("model `{path}`: {message}")]
    Model {
        /// The file's path.
        path: String,
        /// A description of what was found and what was expected.
        message: String,
    },
}

impl AlgorithmError {
    /// Reports an unusable model file, typically one from another framework.
    pub(crate) fn model_file(path: impl AsRef<Path>, message: impl Into<String>) -> Self {
        Self::Model { path: path.as_ref().display().to_string(), message: message.into() }
    }

    /// Reports an unsupported setting in an imported model's `config.json`.
    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::model_file("config.json", message)
    }

    /// Reports an unusable `model.json`.
    pub(crate) fn descriptor(message: impl Into<String>) -> Self {
        Self::Model { path: "model.json".into(), message: message.into() }
    }

    /// Reports an unusable `model.safetensors`.
    pub(crate) fn weights(message: impl Into<String>) -> Self {
        Self::Model { path: "model.safetensors".into(), message: message.into() }
    }
}
