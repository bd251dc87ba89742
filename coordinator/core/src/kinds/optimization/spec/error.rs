//! The errors of optimization specifications.

use api::resources::ResourcesError;

use super::MAX_INPUT_ELEMENTS;

/// The specification of a model optimization is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum OptimizationSpecError {
    /// An option is outside its allowed range.
    #[error("`{name}` is {value}, expected {min} to {max}")]
    OptionOutOfRange {
        /// The option's name.
        name: &'static str,
        /// The rejected value.
        value: f64,
        /// The lower limit.
        min: f64,
        /// The upper limit.
        max: f64,
    },
    /// An input shape has no elements, or too many.
    #[error("found the shape {shape}, expected 1 to {MAX_INPUT_ELEMENTS} numbers")]
    InvalidShape {
        /// The formatted shape, shortened.
        shape: String,
    },
    /// Neither data nor input shapes are given.
    #[error("expected data to verify the model with")]
    MissingData,
    /// Quantization is requested without data.
    #[error("int8 needs data to verify the model with")]
    Int8WithoutData,
    /// A label is named without data.
    #[error("a label needs data")]
    LabelWithoutData,
    /// An accuracy limit is set without a label.
    #[error("`accuracy-loss` needs a `label`")]
    AccuracyLossWithoutLabel,
    /// A content type is not printable ASCII.
    #[error("a content type must consist of ASCII characters")]
    NonAsciiContentType,
    /// The requested resources are invalid.
    #[error(transparent)]
    Resources(#[from] ResourcesError),
}

api::error_into_message!(OptimizationSpecError);
