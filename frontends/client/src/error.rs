//! Why a request to a cluster failed.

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
        /// What went wrong with the last one.
        problem: String,
    },
    /// Too few coordinators answer.
    #[error("{0}")]
    NoMajority(String),
    /// The coordinators answer, but cannot carry out the request now.
    #[error("the cluster cannot do this now: {0}")]
    Unavailable(String),
    /// The cluster token or a certificate was refused.
    #[error("{0}")]
    Denied(String),
    /// There is no such record.
    #[error("{0}")]
    NotFound(String),
    /// A record of this name exists.
    #[error("{0}")]
    Exists(String),
    /// The state does not allow it.
    #[error("{0}")]
    Conflict(String),
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
    /// Certificates or token cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// No coordinator's address was given.
    #[error("coordinator.members is empty: it needs the address of at least one coordinator")]
    NoAddress,
    /// No randomness.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// The answer cannot be read, perhaps because the coordinator has another version.
    #[error("cannot read the answer of the coordinator: {0}")]
    Protocol(String),
}

pub(crate) type Result<T, E = ClientError> = std::result::Result<T, E>;

/// For requests whose record may be absent.
pub trait Optional<T> {
    /// Turns [`ClientError::NotFound`] into `None`.
    fn optional(self) -> Result<Option<T>>;
}

impl<T> Optional<T> for Result<T> {
    fn optional(self) -> Result<Option<T>> {
        match self {
            Err(ClientError::NotFound(_)) => Ok(None),
            found => found.map(Some),
        }
    }
}

impl ClientError {
    /// The class of the exit code.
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

    /// The error for a status with which a request to the coordinators at `tried` ended.
    pub(crate) fn new(tried: &[Address], status: &Status) -> Self {
        let text = status.message().to_owned();
        match status.code() {
            _ if is_no_majority(status) => Self::NoMajority(text),
            _ if is_retryable(status) && came_from_coordinator(status) => Self::Unavailable(text),
            _ if is_retryable(status) => {
                let tried: Vec<String> = tried.iter().map(ToString::to_string).collect();
                Self::Unreachable { tried: tried.join(", "), problem: chain(status) }
            }
            Code::Unauthenticated | Code::PermissionDenied => Self::Denied(text),
            Code::NotFound => Self::NotFound(text),
            Code::AlreadyExists => Self::Exists(text),
            Code::FailedPrecondition | Code::Aborted => Self::Conflict(text),
            Code::InvalidArgument | Code::OutOfRange | Code::ResourceExhausted => {
                Self::Invalid(text)
            }
            code => {
                let id = status.metadata().get(REQUEST_ID_KEY).and_then(|id| id.to_str().ok());
                let id = id.map(|id| format!(" (request {id})")).unwrap_or_default();
                Self::Protocol(format!("{code}: {text}{id}"))
            }
        }
    }
}

/// Whether it can help to try again, perhaps with another coordinator. Requests have an id, so they
/// can be repeated. A broken connection appears as any of these codes.
pub(crate) fn is_retryable(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
    ) || (status.code() == Code::Internal && !came_from_coordinator(status))
}

/// Whether a coordinator reports that it sees no majority.
pub(crate) fn is_no_majority(status: &Status) -> bool {
    status.metadata().contains_key(NO_MAJORITY_KEY)
}

/// The most informative failure: an answer of a coordinator before a broken connection, and one
/// that sees a majority before one that does not.
pub(crate) fn most_telling(failures: &BTreeMap<usize, Status>) -> Option<&Status> {
    failures.values().max_by_key(|status| (came_from_coordinator(status), !is_no_majority(status)))
}

/// A status that a coordinator sent has no local cause.
fn came_from_coordinator(status: &Status) -> bool {
    status.source().is_none() && status.code() != Code::DeadlineExceeded
}

/// The message with its causes, each only once.
fn chain(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}
