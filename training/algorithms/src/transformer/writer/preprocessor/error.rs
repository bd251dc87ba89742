//! The errors of text generation requests.

use super::{MAX_PROMPT_BYTES, MAX_STOP_BYTES, MAX_STOP_SEQUENCES, MAX_TEMPERATURE};

/// A text generation request is invalid for any model.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum GenerateInputError {
    /// The prompt or conversation is empty.
    #[error("`{field}` is empty, expected some text to continue")]
    EmptyPrompt {
        /// The request field.
        field: &'static str,
    },
    /// The prompt or conversation exceeds the size limit.
    #[error("`{field}` has {bytes} bytes, expected at most {MAX_PROMPT_BYTES}")]
    PromptTooLong {
        /// The request field.
        field: &'static str,
        /// The prompt's length.
        bytes: usize,
    },
    /// A token count is outside its allowed range.
    #[error("`{field}` is {value}, expected {min} to {max}")]
    CountOutOfRange {
        /// The request field.
        field: &'static str,
        /// The rejected value.
        value: u32,
        /// The lower limit.
        min: u32,
        /// The upper limit.
        max: u32,
    },
    /// The temperature is outside the allowed range.
    #[error("`temperature` is {value}, expected 0 to {MAX_TEMPERATURE}")]
    TemperatureOutOfRange {
        /// The rejected temperature.
        value: f32,
    },
    /// An optional limit is zero.
    #[error("`{field}` is 0, expected at least 1, or omit it")]
    ZeroLimit {
        /// The request field.
        field: &'static str,
    },
    /// There are more stop sequences than allowed.
    #[error("`stop` has {count} strings, expected at most {MAX_STOP_SEQUENCES}")]
    TooManyStops {
        /// The number of stop sequences.
        count: usize,
    },
    /// A stop sequence is empty or too long.
    #[error("`stop` has a string of {bytes} bytes, expected 1 to {MAX_STOP_BYTES}")]
    StopLength {
        /// The sequence's length.
        bytes: usize,
    },
    /// A logit bias is outside the allowed range.
    #[error("`logit_bias` has the value {value}, expected -100 to 100")]
    LogitBiasOutOfRange {
        /// The rejected bias.
        value: f32,
    },
    /// A sampling parameter is outside its allowed range.
    #[error("`{field}` is {value}, expected {min} to {max}")]
    SamplingOutOfRange {
        /// The request field.
        field: &'static str,
        /// The rejected value.
        value: f64,
        /// The lower limit.
        min: f64,
        /// The upper limit.
        max: f64,
    },
}

api_job::error_into_message!(GenerateInputError);
