//! The errors of metric identifiers.

use super::{MAX_DIMENSIONS, Metric};

/// A metric's namespace, name, unit or dimensions are invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum MetricError {
    /// There are more dimensions than allowed.
    #[error("found {count} dimensions, expected at most {MAX_DIMENSIONS}")]
    TooManyDimensions {
        /// The number of dimensions.
        count: usize,
    },
    /// A name or value is empty, too long or unprintable.
    #[error("{text} is not a valid {part}: expected 1 to {max_chars} printable characters")]
    InvalidText {
        /// The rejected text, quoted.
        text: String,
        /// The part of the metric that has the text.
        part: &'static str,
        /// The length limit.
        max_chars: usize,
    },
    /// Endpoint metrics have no such dimension.
    #[error("endpoints have no dimension {dimension} here: expected {known}")]
    UnknownEndpointDimension {
        /// The dimension, quoted.
        dimension: String,
        /// The valid dimensions, separated by commas.
        known: String,
    },
    /// A built-in metric names no job, host or endpoint.
    #[error(
        "only metrics with the dimension {}, {} or {} are available here",
        Metric::JOB_DIMENSION,
        Metric::HOST_DIMENSION,
        Metric::ENDPOINT_DIMENSION
    )]
    MissingOwnerDimension,
}

api::error_into_message!(MetricError);
