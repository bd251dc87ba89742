//! The errors of tuning specifications.

/// The specification of a hyperparameter search is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TuningSpecError {
    /// A count is zero or exceeds its limit.
    #[error("{key}: found {count}, expected 1 to {max}")]
    CountOutOfRange {
        /// The setting's name.
        key: &'static str,
        /// The rejected count.
        count: usize,
        /// The upper limit.
        max: usize,
    },
    /// The objective's target is infinite or NaN.
    #[error("target: expected a finite number")]
    NonFiniteTarget,
    /// Median stopping is combined with Hyperband.
    #[error(
        "early stopping by the median rule cannot be combined with Hyperband, which has its own early stopping"
    )]
    EarlyStoppingWithHyperband,
    /// Resource bounds are set for a strategy other than Hyperband.
    #[error("min-resource and max-resource need the strategy hyperband")]
    ResourceWithoutHyperband,
    /// The minimum resource is zero.
    #[error("min-resource: found 0, expected at least 1")]
    ZeroMinResource,
    /// The maximum resource does not exceed the minimum.
    #[error("max-resource: found {max}, expected more than min-resource = {min}")]
    EmptyResourceRange {
        /// The minimum resource.
        min: u64,
        /// The maximum resource.
        max: u64,
    },
    /// Two job definitions have the same name.
    #[error("two job definitions are named {name}")]
    DuplicateDefinition {
        /// The definition's name, quoted.
        name: String,
    },
    /// The only job definition is invalid.
    #[error("{problem}")]
    InvalidSoleDefinition {
        /// A description of the mistake.
        problem: String,
    },
    /// One of several job definitions is invalid.
    #[error("job definition {name}: {problem}")]
    InvalidDefinition {
        /// The definition's name, quoted.
        name: String,
        /// A description of the mistake.
        problem: String,
    },
}

api::error_into_message!(TuningSpecError);
