//! Training errors, worded for the user who submitted the job.

/// An error from one of the built-in algorithms in this crate.
#[derive(Debug, thiserror::Error)]
pub enum LearnError {
    /// The job's data cannot be used.
    #[error(transparent)]
    Data(#[from] data::DataError),
    /// The hyperparameters conflict with each other or with the data, or a model's files are
    /// invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// Another rank has failed.
    #[error(transparent)]
    Collective(#[from] collective::CollectiveError),
}

impl From<String> for LearnError {
    fn from(message: String) -> Self {
        Self::InvalidInput(message)
    }
}
