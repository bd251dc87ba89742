//! The errors of reading tool definitions.

use super::MAX_TOOLS;

/// A list of tool definitions cannot be read.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ToolsError {
    /// The value is not a JSON list.
    #[error("`{key}` must be a list of functions")]
    NotAList {
        /// The JSON key of the list.
        key: String,
    },
    /// There are more tools than allowed.
    #[error("`{key}` has {count} tools, expected at most {MAX_TOOLS}")]
    TooMany {
        /// The JSON key of the list.
        key: String,
        /// The number of tools.
        count: usize,
    },
    /// An element is not a valid tool.
    #[error("`{key}[{index}]` {problem}")]
    InvalidTool {
        /// The JSON key of the list.
        key: String,
        /// The element's position.
        index: usize,
        /// A description of the mistake.
        problem: String,
    },
    /// Two tools have the same name.
    #[error("`{key}[{index}]` has the same name as an earlier tool, `{name}`")]
    DuplicateName {
        /// The JSON key of the list.
        key: String,
        /// The element's position.
        index: usize,
        /// The shared name.
        name: String,
    },
}

api_job::error_into_message!(ToolsError);
