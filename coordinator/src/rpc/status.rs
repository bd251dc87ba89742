//! Converts errors to gRPC statuses, and records rejections so that a repeated request gets the
//! same error.

use api::Address;
use api::protocol::connect::{BUSY_KEY, LEADER_KEY};
use coordinator_core::{RecordKey, Rejection, Transaction};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// A transaction's *subject* is the record key that is remembered as the request's result. For a
/// rejected request, the key has this kind, and its id holds the status code and message.
pub(crate) const KIND_REJECTION: &str = "refusal";
/// Longer messages are truncated before they are recorded.
const MAX_REJECTION_CHARS: usize = 500;

/// Returns a transaction that records a rejection, if the rejection depends on the state of the
/// records.
pub(crate) fn rejection_transaction(status: &Status) -> Option<Transaction> {
    let code = status.code();
    let message = status.message();
    let id = format!("{} {message:.limit$}", i32::from(code), limit = MAX_REJECTION_CHARS);
    let subject = Some(RecordKey::new(KIND_REJECTION, id));
    matches!(code, Code::NotFound | Code::AlreadyExists | Code::FailedPrecondition)
        .then(|| Transaction { subject, ..Transaction::default() })
}

/// Decodes a rejection recorded by [`rejection_transaction`].
pub(crate) fn recorded_rejection(subject: &RecordKey) -> Status {
    let (code, message) = subject.id.split_once(' ').unwrap_or_default();
    Status::new(code.parse().map_or(Code::Aborted, Code::from_i32), message)
}

/// Marks an error that passes with time, so that the command line keeps waiting.
pub(crate) fn mark_busy(mut status: Status) -> Status {
    status.metadata_mut().insert(BUSY_KEY, MetadataValue::from_static("1"));
    status
}

/// Returns the retryable error for a coordinator that lost leadership before it could respond.
pub(crate) fn leadership_lost() -> Status {
    mark_busy(Status::unavailable("this coordinator is no longer the leader: try again"))
}

/// Converts a rejection from the leader's state machine to a gRPC status.
pub(crate) fn rejection_status(rejection: Rejection) -> Status {
    match rejection {
        Rejection::NotFound(message) => Status::not_found(message),
        Rejection::Exists(message) => Status::already_exists(message),
        Rejection::Conflict(message) => Status::failed_precondition(message),
        Rejection::Invalid(message) => Status::invalid_argument(message),
        Rejection::Denied(denial) if denial.is_unauthenticated => {
            Status::unauthenticated(denial.message)
        }
        Rejection::Denied(denial) => Status::permission_denied(denial.message),
        Rejection::Unavailable(error) => Status::unavailable(error.to_string()),
    }
}

/// Returns the error for a worker that connects to a follower.
pub(crate) fn not_leader_error(leader: Option<&Address>) -> Status {
    let mut status = Status::failed_precondition(match leader {
        Some(address) => format!("this coordinator is not the leader: connect to `{address}`"),
        None => "no coordinator is the leader yet: try again".to_owned(),
    });

    if let Some(address) = leader
        && let Ok(value) = address.to_string().parse()
    {
        status.metadata_mut().insert(LEADER_KEY, value);
    }
    status
}
