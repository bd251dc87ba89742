//! Errors about a job's model, written for the person who submitted the job.

use std::path::Path;

use data::DataError;

/// An algorithm that cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum AlgorithmError {
    /// No such algorithm.
    #[error("{0}")]
    Unknown(String),
    /// Its data cannot be used.
    #[error(transparent)]
    Data(#[from] DataError),
    /// A learner cannot use its data, its hyperparameters or its model.
    #[error(transparent)]
    Learner(#[from] learners::LearnError),
    /// Its hyperparameters do not fit each other.
    #[error("{0}")]
    Hyperparameters(String),
    /// The adapters of a model cannot be changed in this way.
    #[error("{0}")]
    Adapter(String),
    /// A model file cannot be used.
    #[error("model `{path}`: {message}")]
    Model {
        /// Which file.
        path: String,
        /// What was found, what was expected.
        message: String,
    },
}

impl AlgorithmError {
    /// A file of a model of other software cannot be used.
    pub(crate) fn foreign(path: impl AsRef<Path>, message: impl Into<String>) -> Self {
        Self::Model { path: path.as_ref().display().to_string(), message: message.into() }
    }

    /// `config.json` of other software describes something that cannot be used.
    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::foreign("config.json", message)
    }

    /// `model.json` cannot be used.
    pub(crate) fn descriptor(message: impl Into<String>) -> Self {
        Self::Model { path: "model.json".into(), message: message.into() }
    }

    /// `model.safetensors` cannot be used.
    pub(crate) fn weights(message: impl Into<String>) -> Self {
        Self::Model { path: "model.safetensors".into(), message: message.into() }
    }
}
