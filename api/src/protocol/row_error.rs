//! Identifies the row that caused a feature group write to be rejected. The error is sent in the
//! gRPC status details.

use serde::{Deserialize, Serialize};
use tonic::Status;

use super::legacy_text;

/// The size limit of the status details. gRPC sends both the details and the message in HTTP/2
/// headers, whose size is limited.
const MAX_DETAILS_BYTES: usize = 2048;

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
    /// Builds the status that reports this error. A very long error is sent only as a message.
    pub fn to_status(&self, code: tonic::Code) -> Status {
        let details = serde_json::to_vec(self).unwrap_or_default();
        if details.len() > MAX_DETAILS_BYTES {
            return Status::new(code, self.to_string());
        }

        Status::with_details(code, self.to_string(), details.into())
    }

    /// Returns `None` if the status is not about one row.
    pub fn from_status(status: &Status) -> Option<Self> {
        let from_details = serde_json::from_slice(status.details()).ok();
        from_details.or_else(|| legacy_text::parse_row_error(status.message()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_is_found_with_and_without_details() {
        let error = RowError { row: 7, problem: "feature `n`: not a number".into() };
        let current_status = error.to_status(tonic::Code::InvalidArgument);
        let legacy_status = Status::invalid_argument("row 7: feature `n`: not a number");

        assert_eq!(current_status.message(), legacy_status.message());
        assert_eq!(RowError::from_status(&current_status), Some(error.clone()));
        assert_eq!(RowError::from_status(&legacy_status), Some(error));
        assert_eq!(RowError::from_status(&Status::not_found("no such group")), None);
    }
}
