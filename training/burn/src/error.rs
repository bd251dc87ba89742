//! The crate's error type, which also tells a run whether to recover, retry or give up.

use std::fmt;

use api_job::Rank;
use collective::CollectiveError;

/// The error that your closures return. `?` converts most errors and strings to it.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure that ends the run, described in one line. Return it from `main`.
///
/// The loss of another rank is not an error, because the run recovers from it.
#[derive(Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub(crate) kind: ErrorKind,
    message: String,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ErrorKind {
    /// The program or its input is wrong, so a restart cannot help.
    Usage,
    /// A restart may help.
    Retryable,
    /// The group of ranks broke, and must be formed again.
    Interrupted { culprit: Option<Rank> },
}

impl Error {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Usage, message: message.into() }
    }

    pub(crate) fn retryable(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Retryable, message: message.into() }
    }

    pub(crate) fn interrupted(message: impl Into<String>, culprit: Option<Rank>) -> Self {
        Self { kind: ErrorKind::Interrupted { culprit }, message: message.into() }
    }

    /// Wraps an error from encoding or decoding tensors.
    pub(crate) fn record(cause: impl fmt::Display) -> Self {
        Self::usage(format!("invalid Burn record: {cause}"))
    }

    pub(crate) fn collective(cause: CollectiveError) -> Self {
        Self::interrupted(cause.to_string(), cause.peer())
    }

    pub(crate) fn is_interruption(&self) -> bool {
        matches!(self.kind, ErrorKind::Interrupted { .. })
    }
}

// Rust prints the error of `main` with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}
