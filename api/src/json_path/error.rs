//! The errors of JSON paths.

use super::{MAX_PATH_BYTES, TOO_MANY_REPEATS, describe_missing_member};

/// A JSON path is malformed or does not match a document.
#[derive(Debug, thiserror::Error)]
pub enum JsonPathError {
    /// The path exceeds the size limit.
    #[error("the path has {bytes} bytes, expected at most {MAX_PATH_BYTES}")]
    TooLong {
        /// The path's length.
        bytes: usize,
    },
    /// The path cannot be parsed.
    #[error(
        "cannot parse the path `{path}` at `{rest}`: expected .name, ['a','b'], [0,-1], [1:] or \
         [*]"
    )]
    Syntax {
        /// The whole path.
        path: String,
        /// The remainder, starting at the malformed step.
        rest: String,
    },
    /// The document cannot be parsed.
    #[error("it is not JSON: {0}")]
    InvalidJson(serde_json::Error),
    /// The path selects several values where one is needed.
    #[error("the path selects several values, expected one")]
    SeveralValues,
    /// The selection would duplicate too much of the document.
    #[error("{TOO_MANY_REPEATS}")]
    TooManyRepeats,
    /// An object or named list has no such member.
    #[error("{}", describe_missing_member(name, known))]
    MissingMember {
        /// The requested name.
        name: String,
        /// The names that do exist, at most 1,000.
        known: Vec<String>,
    },
    /// A list has no element at the index.
    #[error("there is no index [{index}] in a list of length {length}, counted from 0")]
    IndexOutOfBounds {
        /// The index, negative if counted from the end.
        index: i64,
        /// The list's length.
        length: usize,
    },
    /// A step selects a member of a value that is not an object.
    #[error("found {found}, expected an object with `{name}`")]
    ExpectedObject {
        /// The value's actual type.
        found: &'static str,
        /// The requested member.
        name: String,
    },
    /// A step selects elements of a value that is not a list.
    #[error("found {found}, expected a list")]
    ExpectedList {
        /// The value's actual type.
        found: &'static str,
    },
}

crate::error_into_message!(JsonPathError);
