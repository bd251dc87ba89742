//! Defines the client's errors, and converts gRPC statuses to them.

use std::collections::BTreeMap;
use std::error::Error;

use api::protocol::connect::{ConnectError, NO_MAJORITY_KEY, REQUEST_ID_KEY};
use api::random::RandomError;
use api::{Address, ExitClass};
use tonic::{Code, Status};

/// A request that has failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No coordinator could be reached.
    #[error("cannot reach a coordinator at {tried}: {problem}; is the cluster running?")]
    Unreachable {
        /// The addresses that were tried.
        tried: String,
        /// The error from the last address.
        problem: String,
    },
    /// Too few coordinators respond to form a majority.
    #[error("{0}")]
    NoMajority(String),
    /// The coordinators respond, but cannot execute the request now.
    #[error("the cluster cannot do this now: {0}")]
    Unavailable(String),
    /// The cluster token or a certificate was rejected.
    #[error("{0}")]
    Denied(String),
    /// There is no such record.
    #[error("{0}")]
    NotFound(String),
    /// A record of this name exists.
    #[error("{0}")]
    Exists(String),
    /// The record's current state does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Certificates or token cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// No coordinator's address was given.
    #[error("coordinator.members is empty: it needs the address of at least one coordinator")]
    NoAddress,
    /// The system's random number generator failed.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// The response cannot be parsed, perhaps because the coordinator runs a different release.
    #[error("cannot read the response from the coordinator: {0}")]
    Protocol(String),
}

pub(crate) type Result<T, E = ClientError> = std::result::Result<T, E>;

/// An extension trait for the result of a request for a record that may not exist.
pub trait Optional<T> {
    /// Turns [`ClientError::NotFound`] into `None`.
    fn optional(self) -> Result<Option<T>>;
}

impl<T> Optional<T> for Result<T> {
    fn optional(self) -> Result<Option<T>> {
        match self {
            Err(ClientError::NotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }
}

impl ClientError {
    /// Returns the class that determines the exit code.
    pub fn exit_class(&self) -> ExitClass {
        match self {
            Self::Unreachable { .. } | Self::NoMajority(_) | Self::Unavailable(_) => {
                ExitClass::Unavailable
            }
            Self::Denied(_) => ExitClass::Denied,
            Self::NotFound(_) => ExitClass::NotFound,
            Self::Exists(_) | Self::Conflict(_) => ExitClass::Conflict,
            Self::Invalid(_) | Self::Connect(_) | Self::NoAddress => ExitClass::Usage,
            Self::Random(_) | Self::Protocol(_) => ExitClass::Internal,
        }
    }

    /// Converts the final status of a request that was sent to `addresses`.
    pub(crate) fn from_status(addresses: &[Address], status: &Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            _ if is_no_majority(status) => Self::NoMajority(message),
            _ if is_retryable(status) && came_from_coordinator(status) => {
                Self::Unavailable(message)
            }
            _ if is_retryable(status) => {
                let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                Self::Unreachable {
                    tried: addresses.join(", "),
                    problem: format_error_chain(status),
                }
            }
            Code::Unauthenticated | Code::PermissionDenied => Self::Denied(message),
            // The leader no longer knows whether it has applied the request.
            Code::DataLoss => Self::Unavailable(message),
            Code::NotFound => Self::NotFound(message),
            Code::AlreadyExists => Self::Exists(message),
            Code::FailedPrecondition | Code::Aborted => Self::Conflict(message),
            Code::InvalidArgument | Code::OutOfRange | Code::ResourceExhausted => {
                Self::Invalid(message)
            }
            code => {
                let id = status.metadata().get(REQUEST_ID_KEY).and_then(|id| id.to_str().ok());
                let id = id.map(|id| format!(" (request {id})")).unwrap_or_default();
                Self::Protocol(format!("{code}: {message}{id}"))
            }
        }
    }
}

/// Returns whether a retry could succeed, perhaps on another coordinator. Request ids make retries
/// safe. A broken connection can appear as any of these codes.
pub(crate) fn is_retryable(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
    ) || (status.code() == Code::Internal && !came_from_coordinator(status))
}

/// Returns whether a coordinator reports that it sees no majority.
pub(crate) fn is_no_majority(status: &Status) -> bool {
    status.metadata().contains_key(NO_MAJORITY_KEY)
}

/// Picks the failure to report. A coordinator's response ranks above a broken connection, and a
/// coordinator that sees a majority ranks above one that does not.
pub(crate) fn most_informative_failure(failures: &BTreeMap<usize, Status>) -> Option<&Status> {
    failures.values().max_by_key(|status| (came_from_coordinator(status), !is_no_majority(status)))
}

/// Returns whether a coordinator sent the status. Such a status has no local source error.
pub(crate) fn came_from_coordinator(status: &Status) -> bool {
    status.source().is_none() && status.code() != Code::DeadlineExceeded
}

/// Formats the message and its causes, without repetitions.
fn format_error_chain(status: &Status) -> String {
    let mut message = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        let cause_message = error.to_string();
        if !message.contains(&cause_message) {
            message = format!("{message}: {cause_message}");
        }
        cause = error.source();
    }
    message
}
