//! The feature store's error type, and a helper that moves long computations off the async runtime.

use store::StoreError;

/// The reason that a feature store request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// There is no such group or record.
    #[error("{0}")]
    NotFound(String),
    /// The state of the group or record does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// A retry may succeed. A write may or may not have been applied.
    #[error("{0}")]
    Unavailable(String),
    /// Like `Unavailable`, but the group must also be reopened.
    #[error("{0}")]
    Lost(String),
    /// The request cannot succeed until somebody repairs the store or its settings.
    #[error("{0}")]
    Broken(String),
    /// One row of a write is refused.
    #[error("row {row}: {error}")]
    InRow {
        /// The row's number, counted from the request's `first_row`.
        row: u64,
        /// Why the row is refused.
        error: Box<Error>,
    },
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Prepends `prefix` to the error message.
    pub(crate) fn after(mut self, start: &str) -> Self {
        match &mut self {
            Self::Invalid(text)
            | Self::NotFound(text)
            | Self::Conflict(text)
            | Self::Unavailable(text)
            | Self::Lost(text)
            | Self::Broken(text) => text.insert_str(0, start),
            Self::InRow { row, error } => {
                return error.clone().after(&format!("{start}row {row}: "));
            }
        }
        self
    }

    pub(crate) fn replaced() -> Self {
        Self::Lost("the leader has changed, or has lost its online store: try again".into())
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error.is_retryable() {
            true => Self::Unavailable(error.to_string()),
            false => Self::Broken(error.to_string()),
        }
    }
}

/// Runs `work` on a separate thread if `is_long`, and inline otherwise.
pub(crate) async fn compute<T: Send + 'static>(
    is_long: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    match is_long {
        true => store::off_runtime(move || async move { work() }).await,
        false => work(),
    }
}
