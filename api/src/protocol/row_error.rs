//! Identifies the row that caused a feature group write to be rejected. The error is sent in the
//! gRPC status details.

use serde::{Deserialize, Serialize};
use tonic::Status;

/// The size limit of the status details. gRPC sends both the details and the message in HTTP/2
/// headers, whose size is limited.
const MAX_DETAILS_BYTES: usize = 2048;
/// This many characters fit into the details even if JSON escapes each of them.
const SHORTENED_PROBLEM_CHARS: usize = 300;

/// A problem with one row of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("row {row}: {problem}")]
pub struct RowError {
    /// The row's number, counted from the request's `first_row`.
    pub row: u64,
    /// The message, without the row's number.
    pub problem: String,
}

impl RowError {
    /// Builds the status that reports this error. The details of a very long error have only its
    /// beginning.
    pub fn to_status(&self, code: tonic::Code) -> Status {
        let mut details = serde_json::to_vec(self).unwrap_or_default();
        if details.len() > MAX_DETAILS_BYTES {
            let problem = self.problem.chars().take(SHORTENED_PROBLEM_CHARS).chain(['…']).collect();
            details = serde_json::to_vec(&Self { row: self.row, problem }).unwrap_or_default();
        }

        Status::with_details(code, self.to_string(), details.into())
    }

    /// Returns `None` if the status is not about one row.
    pub fn from_status(status: &Status) -> Option<Self> {
        serde_json::from_slice(status.details()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_is_found_in_short_and_long_errors() {
        let round_trip = |error: &RowError| {
            RowError::from_status(&error.to_status(tonic::Code::InvalidArgument))
        };
        let short_error = RowError { row: 7, problem: "feature `n`: not a number".into() };
        let long_error = RowError { row: 8, problem: "x".repeat(MAX_DETAILS_BYTES) };

        assert_eq!(round_trip(&short_error), Some(short_error));
        assert_eq!(round_trip(&long_error).map(|error| error.row), Some(8));
        assert_eq!(RowError::from_status(&Status::not_found("no such group")), None);
    }
}
