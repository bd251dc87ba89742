//! The errors of recommendation specifications.

use api::units::TimeSpan;

use super::{MAX_DURATION, MAX_RATE};

/// The specification of an inference recommendation is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum RecommendationSpecError {
    /// A count is zero or exceeds its limit.
    #[error("found {count} {quantity}, expected 1 to {max}")]
    CountOutOfRange {
        /// The name of what is counted.
        quantity: &'static str,
        /// The rejected count.
        count: usize,
        /// The upper limit.
        max: usize,
    },
    /// A setting has no replicas, no threads or an empty batch.
    #[error("found 0 replicas, threads or requests in a batch, expected at least 1")]
    ZeroSetting,
    /// The request rate is outside the allowed range.
    #[error("found {rate} requests per second, expected more than 0 and at most {MAX_RATE}")]
    RateOutOfRange {
        /// The requests per second.
        rate: f64,
    },
    /// The load tests are too short or too long.
    #[error("found a test duration of {duration}, expected 100ms to {MAX_DURATION}")]
    DurationOutOfRange {
        /// The duration of each test.
        duration: TimeSpan,
    },
}

api::error_into_message!(RecommendationSpecError);
