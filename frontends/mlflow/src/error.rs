//! Errors as MLflow's clients read them.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use client::ClientError;
use serde::Serialize;

/// Most characters of a user's text in a message.
const SHOWN_MAX: usize = 200;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Code {
    InvalidParameterValue,
    BadRequest,
    InvalidState,
    ResourceDoesNotExist,
    ResourceAlreadyExists,
    EndpointNotFound,
    Unauthenticated,
    PermissionDenied,
    RequestLimitExceeded,
    TemporarilyUnavailable,
    InternalError,
}

impl Code {
    /// Clients repeat a request for minutes after 429 and 5xx. So `InvalidState` is not 500, as it is in MLflow.
    fn status(self) -> StatusCode {
        match self {
            Self::InvalidParameterValue
            | Self::BadRequest
            | Self::InvalidState
            | Self::ResourceAlreadyExists => StatusCode::BAD_REQUEST,
            Self::ResourceDoesNotExist | Self::EndpointNotFound => StatusCode::NOT_FOUND,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::PermissionDenied => StatusCode::FORBIDDEN,
            Self::RequestLimitExceeded => StatusCode::TOO_MANY_REQUESTS,
            Self::TemporarilyUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::InternalError => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Error {
    #[serde(rename = "error_code")]
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidParameterValue, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(Code::ResourceDoesNotExist, message)
    }

    pub(crate) fn missing(name: &str) -> Self {
        Self::invalid(format!("Missing value for required parameter '{name}'."))
    }

    /// The parameter `name` has a value that it cannot have.
    pub(crate) fn value(name: &str, value: &(impl Serialize + ?Sized), why: &str) -> Self {
        let value = shown(&serde_json::to_string(value).unwrap_or_default());
        Self::invalid(format!("Invalid value {value} for parameter '{name}' supplied: {why}"))
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let code = match error {
            ClientError::Unreachable { .. }
            | ClientError::NoMajority(_)
            | ClientError::Unavailable(_) => Code::TemporarilyUnavailable,
            ClientError::Denied(_) => Code::PermissionDenied,
            ClientError::NotFound(_) => Code::ResourceDoesNotExist,
            ClientError::Exists(_) | ClientError::Conflict(_) | ClientError::Invalid(_) => {
                Code::InvalidParameterValue
            }
            _ => Code::InternalError,
        };
        Self::new(code, error.to_string())
    }
}

impl From<gate::Refused> for Error {
    fn from(gate::Refused { status, message }: gate::Refused) -> Self {
        let code = match status {
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::NOT_FOUND => Code::ResourceDoesNotExist,
            StatusCode::TOO_MANY_REQUESTS => Code::RequestLimitExceeded,
            StatusCode::SERVICE_UNAVAILABLE => Code::TemporarilyUnavailable,
            _ => Code::PermissionDenied,
        };
        Self::new(code, message)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.code.status(), Json(self)).into_response()
    }
}

/// A user's text in a message: short, and on one line.
pub(crate) fn shown(text: &str) -> String {
    let printable = |letter: char| if letter.is_control() { ' ' } else { letter };
    let mut letters = text.chars();
    let start: String = letters.by_ref().take(SHOWN_MAX).map(printable).collect();
    if letters.next().is_some() { start + "…" } else { start }
}
