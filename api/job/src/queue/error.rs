//! The errors of queue settings.

use super::{MAX_LABEL_CHARS, MAX_LABELS, MAX_PRIORITY};

/// A priority, host constraint or quota is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum QueueError {
    /// The priority is outside the allowed range.
    #[error("found priority {priority}, expected -{MAX_PRIORITY} to {MAX_PRIORITY}")]
    PriorityOutOfRange {
        /// The requested priority.
        priority: i32,
    },
    /// The GPU kind is too long, empty or has illegal characters.
    #[error(
        "`{kind}` is not a valid GPU type: expected words from the GPU name, such as H200 or A100-80GB"
    )]
    InvalidGpuKind {
        /// The GPU kind, escaped and shortened.
        kind: String,
    },
    /// There are more labels than allowed.
    #[error("found {count} labels, expected at most {MAX_LABELS}")]
    TooManyLabels {
        /// The number of labels.
        count: usize,
    },
    /// A label has an illegal key or value.
    #[error(
        "`{key}={value}` is not a label: expected KEY=VALUE, each with 1 to {MAX_LABEL_CHARS} \
         letters, digits or `-_./`"
    )]
    InvalidLabel {
        /// The key, escaped and shortened.
        key: String,
        /// The value, escaped and shortened.
        value: String,
    },
    /// A project neither borrows nor has a quota.
    #[error("a project that does not borrow needs a quota: set --gpus or --cpus, or --borrow true")]
    MissingQuota,
}

crate::error_into_message!(QueueError);
