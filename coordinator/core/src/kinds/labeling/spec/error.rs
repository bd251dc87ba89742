//! The errors of labeling job specifications.

use api::resources::ResourcesError;

use super::MAX_NAME_BYTES;

/// The specification of a labeling job is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum LabelingSpecError {
    /// The data or output is neither a file URI nor a bucket URI.
    #[error("found {uri}, expected `file:///…` or `s3://…`")]
    InvalidUri {
        /// The URI, quoted.
        uri: String,
    },
    /// A count is outside its allowed range.
    #[error("the number of {quantity} is {count}, expected {min} to {max}")]
    CountOutOfRange {
        /// The name of what is counted.
        quantity: &'static str,
        /// The rejected count.
        count: usize,
        /// The lower limit.
        min: usize,
        /// The upper limit.
        max: usize,
    },
    /// A class or attribute name is blank, too long or unprintable.
    #[error("found the name {name}, expected 1 to {MAX_NAME_BYTES} bytes in one line")]
    InvalidName {
        /// The name, quoted.
        name: String,
    },
    /// A class is listed twice.
    #[error("found the class {name} twice")]
    DuplicateClass {
        /// The class, quoted.
        name: String,
    },
    /// The attribute has a name that manifests reserve.
    #[error(
        "the attribute is {name}, but manifests reserve `source` and the suffixes `-ref` and \
         `-metadata`"
    )]
    ReservedAttribute {
        /// The attribute, quoted.
        name: String,
    },
    /// The task type does not support active learning.
    #[error("active learning works only for text and image classification")]
    ActiveLearningUnsupported,
    /// The target accuracy is not within `[0.5, 1)`.
    #[error("the accuracy is {accuracy}, expected at least 0.5 and less than 1")]
    AccuracyOutOfRange {
        /// The rejected accuracy.
        accuracy: f64,
    },
    /// The requested resources are invalid.
    #[error(transparent)]
    Resources(#[from] ResourcesError),
}

api::error_into_message!(LabelingSpecError);
