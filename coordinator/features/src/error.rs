//! The feature store's error type, and a helper that moves long computations off the async runtime.

use store::StoreError;

/// The reason that a feature store request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FeatureStoreError {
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
    SessionLost(String),
    /// The request cannot succeed until somebody repairs the store or its settings.
    #[error("{0}")]
    Broken(String),
    /// A single row of a write was rejected.
    #[error("row {row}: {error}")]
    InRow {
        /// The row's number, counted from the request's `first_row`.
        row: u64,
        /// Why the row was rejected.
        error: Box<FeatureStoreError>,
    },
}

pub(crate) type Result<T, E = FeatureStoreError> = std::result::Result<T, E>;

impl FeatureStoreError {
    /// Prepends `prefix` to the error message.
    pub(crate) fn with_prefix(mut self, prefix: &str) -> Self {
        match &mut self {
            Self::Invalid(message)
            | Self::NotFound(message)
            | Self::Conflict(message)
            | Self::Unavailable(message)
            | Self::SessionLost(message)
            | Self::Broken(message) => message.insert_str(0, prefix),
            Self::InRow { row, error } => {
                return error.clone().with_prefix(&format!("{prefix}row {row}: "));
            }
        }
        self
    }

    pub(crate) fn leader_replaced() -> Self {
        Self::SessionLost("the leader has changed, or has lost its online store: try again".into())
    }
}

impl From<StoreError> for FeatureStoreError {
    fn from(error: StoreError) -> Self {
        match error.is_retryable() {
            true => Self::Unavailable(error.to_string()),
            false => Self::Broken(error.to_string()),
        }
    }
}

/// Runs `work` on a separate thread if `is_long`, and inline otherwise.
pub(crate) async fn run_on_thread_if<T: Send + 'static>(
    is_long: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    match is_long {
        true => store::run_off_runtime(move || async move { work() }).await,
        false => work(),
    }
}
