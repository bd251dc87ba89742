//! The errors of checking filters.

use api::document::unknown_name_message;

use super::{APPROVALS, MAX_CONDITIONS, MAX_VALUES, STATES, unknown_field_error};

/// A filter does not fit the records that it is applied to.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum FilterError {
    /// No kind of record has this name.
    #[error("{}", unknown_name_message("kind", name, known))]
    UnknownKind {
        /// The name, shortened.
        name: String,
        /// The names of all kinds.
        known: Vec<&'static str>,
    },
    /// The list of kinds is empty.
    #[error("no kind was specified: expected {}", known.join(", "))]
    NoKind {
        /// The names of all kinds.
        known: Vec<&'static str>,
    },
    /// The filter has too many conditions or values.
    #[error(
        "the filter has {conditions} conditions with {values} values: expected at most \
         {MAX_CONDITIONS} with {MAX_VALUES}"
    )]
    TooLarge {
        /// The number of conditions.
        conditions: usize,
        /// The number of values in all conditions.
        values: usize,
    },
    /// The records have no such field.
    #[error("{}", unknown_field_error(field, &Vec::from_iter(known.iter().map(String::as_str))))]
    UnknownField {
        /// The requested field.
        field: String,
        /// The fields and field prefixes that exist.
        known: Vec<String>,
    },
    /// The operator or value does not fit the field.
    #[error("`{field}` is compared with `{value}`: expected {expected}")]
    InvalidComparison {
        /// The field, shortened.
        field: String,
        /// The value, shortened.
        value: String,
        /// A description of what the field accepts.
        expected: &'static str,
    },
    /// The value is not a known state.
    #[error("{}", unknown_name_message("state", value, &STATES))]
    UnknownState {
        /// The value, shortened.
        value: String,
    },
    /// The value is not a known approval.
    #[error("{}", unknown_name_message("approval", value, &APPROVALS))]
    UnknownApproval {
        /// The value, shortened.
        value: String,
    },
}

api::error_into_message!(FilterError);
