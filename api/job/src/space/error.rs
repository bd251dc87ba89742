//! The errors of hyperparameter search spaces.

use super::{MAX_CATEGORIES, MAX_PARAMETERS};

/// A search space or one of its ranges is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum SpaceError {
    /// A bound of an integer range is fractional or too large.
    #[error("`{bound}` is not a whole number between -1e14 and 1e14")]
    InvalidInteger {
        /// The bound as written, shortened.
        bound: String,
    },
    /// A bound is not a number or is too large.
    #[error("`{bound}` is not a number between -1e300 and 1e300")]
    InvalidNumber {
        /// The bound as written, shortened.
        bound: String,
    },
    /// The minimum exceeds the maximum.
    #[error("the range is empty: its minimum {low} is above its maximum {high}")]
    EmptyRange {
        /// The formatted minimum.
        low: String,
        /// The formatted maximum.
        high: String,
    },
    /// A logarithmic range starts at or below zero.
    #[error(
        "a logarithmic range must start above 0, not at {low}; raise the minimum or use a \
         linear scale"
    )]
    NonPositiveLogRange {
        /// The formatted minimum.
        low: String,
    },
    /// An integer range has a reverse logarithmic scale.
    #[error("integers cannot have a reverse logarithmic scale")]
    ReverseLogIntegers,
    /// A reverse logarithmic range is not within `[0, 1)`.
    #[error(
        "a reverse logarithmic range must start at 0 or above and end below 1; found \
         {low}..{high}"
    )]
    ReverseLogOutOfBounds {
        /// The formatted minimum.
        low: String,
        /// The formatted maximum.
        high: String,
    },
    /// There are no categories, or too many.
    #[error("found {count} values; expected 1 to {MAX_CATEGORIES}")]
    CategoryCount {
        /// The number of categories.
        count: usize,
    },
    /// A category is listed twice.
    #[error("the value `{value}` is listed twice")]
    DuplicateCategory {
        /// The category, shortened.
        value: String,
    },
    /// The text is neither an interval nor a list.
    #[error(
        "`{text}` is not a range; write 0..0.5, log:1e-5..1, reverse-log:0.9..0.999, int:2..10 \
         or adam,sgd"
    )]
    RangeSyntax {
        /// The rejected text, shortened.
        text: String,
    },
    /// The text is not of the form `NAME=RANGE`.
    #[error("found `{text}`; expected NAME=RANGE, such as lr=log:1e-5..1")]
    ParameterSyntax {
        /// The rejected text, shortened.
        text: String,
    },
    /// A parameter name is empty, too long or unprintable.
    #[error("a name must have 1 to 256 printable characters")]
    InvalidName,
    /// A parameter has two ranges.
    #[error("it has two ranges; remove one")]
    DuplicateParameter,
    /// There are more parameters than allowed.
    #[error("a search can have at most {MAX_PARAMETERS} parameters")]
    TooManyParameters,
    /// A parameter cannot be added to the space.
    #[error("parameter `{name}`: {problem}")]
    InParameter {
        /// The parameter's name, shortened.
        name: String,
        /// The error in its name or range.
        problem: Box<SpaceError>,
    },
    /// A SageMaker request has `AutoParameters`, whose ranges are chosen automatically, but does
    /// not enable Autotune.
    #[error("AutoParameters need Autotune")]
    AutotuneRequired,
}

crate::error_into_message!(SpaceError);
