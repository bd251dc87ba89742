//! The errors of data preparation flows.

use api::document::unknown_name_message;

use super::{MAX_BYTES, MAX_STEPS};

/// A data preparation flow is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum FlowError {
    /// A table's source is invalid.
    #[error("table `{name}`: {problem}")]
    InvalidSource {
        /// The table's name.
        name: String,
        /// A description of the mistake.
        problem: String,
    },
    /// A table's name is malformed or reserved.
    #[error("a table is named `{}`: expected lowercase letters, digits and `_`, and not `source`, \
         `data` or `model`", name.escape_debug())]
    InvalidTableName {
        /// The table's name.
        name: String,
    },
    /// A step is invalid.
    #[error("step {number}: {problem}")]
    InvalidStep {
        /// The step's position, counted from 1.
        number: usize,
        /// A description of the mistake.
        problem: String,
    },
    /// The output format is not supported.
    #[error("{}", unknown_name_message("format", format, supported))]
    UnknownFormat {
        /// The requested format.
        format: String,
        /// The supported formats.
        supported: Vec<&'static str>,
    },
    /// The flow has too many steps or bytes.
    #[error(
        "the flow has {steps} steps and {bytes} bytes, expected at most {MAX_STEPS} and \
         {MAX_BYTES}"
    )]
    TooLarge {
        /// The number of steps.
        steps: usize,
        /// The flow's size as JSON.
        bytes: usize,
    },
    /// A table has no URI.
    #[error("table `{name}` needs a URI, as in uri = \"table.csv\"")]
    MissingUri {
        /// The table's name.
        name: String,
    },
    /// The output would be written into an input table.
    #[error("the flow would write into its input table `{name}`: choose another output folder")]
    OutputOverlapsInput {
        /// The table's name.
        name: String,
    },
}

api::error_into_message!(FlowError);
