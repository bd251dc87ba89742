//! Converts errors to gRPC statuses, and records refusals so that a repeated request gets the same
//! one.

use api::Address;
use api::protocol::connect::LEADER_KEY;
use coordinator_core::{RecordKey, Refusal, Transaction};
use tonic::{Code, Status};

/// The kind of a refused request's transaction subject. The subject's id holds the status code and
/// message.
pub(crate) const KIND_REFUSAL: &str = "refusal";
/// Longer messages are truncated before they are recorded.
const REFUSAL_CHARS_MAX: usize = 500;

/// Returns a transaction that records a refusal, if the refusal depends on the state of the
/// records.
pub(crate) fn remember(status: &Status) -> Option<Transaction> {
    let (code, text) = (status.code(), status.message());
    let id = format!("{} {text:.REFUSAL_CHARS_MAX$}", i32::from(code));
    let subject = Some(RecordKey::new(KIND_REFUSAL, id));
    matches!(code, Code::NotFound | Code::AlreadyExists | Code::FailedPrecondition)
        .then(|| Transaction { subject, ..Transaction::default() })
}

/// Decodes a refusal recorded by [`refusal_transaction`].
pub(crate) fn remembered(subject: &RecordKey) -> Status {
    let (code, text) = subject.id.split_once(' ').unwrap_or_default();
    Status::new(code.parse().map_or(Code::Aborted, Code::from_i32), text)
}

/// Returns the retryable error for a coordinator that lost leadership before it could respond.
pub(crate) fn leadership_lost() -> Status {
    Status::unavailable("this coordinator no longer leads: try again")
}

/// Converts a refusal from the decision core.
pub(crate) fn refused(refusal: Refusal) -> Status {
    match refusal {
        Refusal::NotFound(text) => Status::not_found(text),
        Refusal::Exists(text) => Status::already_exists(text),
        Refusal::Conflict(text) => Status::failed_precondition(text),
        Refusal::Invalid(text) => Status::invalid_argument(text),
        Refusal::Denied(denied) if denied.is_unknown => Status::unauthenticated(denied.message),
        Refusal::Denied(denied) => Status::permission_denied(denied.message),
        Refusal::Unavailable(fault) => Status::unavailable(fault.to_string()),
    }
}

/// Returns the error for a worker that connects to a follower.
pub(crate) fn not_leading(leader: Option<&Address>) -> Status {
    let mut status = Status::failed_precondition(match leader {
        Some(address) => format!("this coordinator does not lead: connect to `{address}`"),
        None => "no coordinator leads yet: try again".to_owned(),
    });

    if let Some(address) = leader
        && let Ok(value) = address.to_string().parse()
    {
        status.metadata_mut().insert(LEADER_KEY, value);
    }
    status
}
