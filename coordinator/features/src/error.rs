//! Why a request fails.

use store::StoreError;

/// Why a request fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
    /// There is no such group or record.
    #[error("{0}")]
    NotFound(String),
    /// The state of the group or of the record does not allow it.
    #[error("{0}")]
    Conflict(String),
    /// It may work later. A write may have happened.
    #[error("{0}")]
    Unavailable(String),
    /// The same, and the group must be opened again.
    #[error("{0}")]
    Lost(String),
    /// It cannot work until somebody repairs the store or its settings.
    #[error("{0}")]
    Broken(String),
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// The same error with a text before its message.
    pub(crate) fn after(mut self, start: &str) -> Self {
        let (Self::Invalid(text)
        | Self::NotFound(text)
        | Self::Conflict(text)
        | Self::Unavailable(text)
        | Self::Lost(text)
        | Self::Broken(text)) = &mut self;
        text.insert_str(0, start);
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

/// Runs work that takes long on a thread of its own, and other work at once.
pub(crate) async fn compute<T: Send + 'static>(
    is_long: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    match is_long {
        true => store::off_runtime(move || async move { work() }).await,
        false => work(),
    }
}
