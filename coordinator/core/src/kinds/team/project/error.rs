//! The errors of project settings.

use api::budget::BudgetError;
use api::cleanup::CleanupRuleError;
use api::queue::QueueError;

use super::MAX_SPEC_BYTES;

/// A project's settings are invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ProjectSpecError {
    /// The settings exceed the size limit.
    #[error("it has {bytes} bytes, expected at most {MAX_SPEC_BYTES}")]
    TooLarge {
        /// The size of the settings as JSON.
        bytes: usize,
    },
    /// A folder is relative or contains `..`.
    #[error("found the folder {folder}, expected an absolute path without `..`")]
    InvalidFolder {
        /// The folder, quoted.
        folder: String,
    },
    /// The quota is invalid.
    #[error(transparent)]
    Quota(#[from] QueueError),
    /// The budget is invalid.
    #[error(transparent)]
    Budget(#[from] BudgetError),
    /// The cleanup rules are invalid.
    #[error(transparent)]
    Cleanup(#[from] CleanupRuleError),
}
