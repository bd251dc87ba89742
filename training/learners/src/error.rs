//! Why learning cannot go on, written for the person who submitted the job.

/// An error of a learner.
#[derive(Debug, thiserror::Error)]
pub enum LearnError {
    /// Its data cannot be used.
    #[error(transparent)]
    Data(#[from] data::DataError),
    /// The hyperparameters do not fit each other or the data, or the files of a model are wrong.
    #[error("{0}")]
    Mistake(String),
    /// Another rank has failed.
    #[error(transparent)]
    Group(#[from] collective::CollectiveError),
}

impl From<String> for LearnError {
    fn from(message: String) -> Self {
        Self::Mistake(message)
    }
}
