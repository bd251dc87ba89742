//! The errors of schedule timings.

use api::units::TimeSpan;

use super::{MAX_INTERVAL, MIN_INTERVAL};

/// The timing of a schedule is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TimingError {
    /// The interval between runs is too short or too long.
    #[error("a run every {interval}: expected {MIN_INTERVAL} to {MAX_INTERVAL}")]
    IntervalOutOfRange {
        /// The rejected interval.
        interval: TimeSpan,
    },
    /// The schedule does not have exactly one of a cron expression, a rate and a time.
    #[error("expected either a cron expression, a rate or a single time")]
    AmbiguousTiming,
    /// The time zone is unknown but resembles a known one.
    #[error("there is no time zone `{name}`: did you mean `{suggestion}`?")]
    MisspelledZone {
        /// The requested time zone, shortened.
        name: String,
        /// The closest known time zone.
        suggestion: String,
    },
    /// The time zone is unknown.
    #[error("there is no time zone `{name}`: expected a name such as `Europe/Berlin`")]
    UnknownZone {
        /// The requested time zone, shortened.
        name: String,
    },
    /// A start, end or single time cannot be parsed.
    #[error("{text} is not a valid time: expected one such as 2026-03-30T02:30")]
    InvalidTime {
        /// The rejected time, quoted.
        text: String,
    },
    /// The cron expression as a whole is malformed.
    #[error("the cron expression `{expression:.80}` {problem}: expected {expected}")]
    InvalidCron {
        /// The cron expression.
        expression: String,
        /// A description of the mistake.
        problem: String,
        /// A description of the expected form.
        expected: &'static str,
    },
    /// One field of the cron expression is malformed.
    #[error(
        "the cron expression `{expression:.80}` is invalid: the {name} `{value:.40}` {problem}"
    )]
    InvalidCronField {
        /// The cron expression.
        expression: String,
        /// The field's name.
        name: &'static str,
        /// The field's text.
        value: String,
        /// A description of the mistake.
        problem: String,
    },
}

api::error_into_message!(TimingError);
