//! Errors in the format that MLflow clients expect.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use client::ClientError;
use serde::Serialize;

/// The maximum number of characters of user input quoted in a message.
const MAX_QUOTED_CHARS: usize = 200;

pub(crate) type Result<T, E = MlflowError> = std::result::Result<T, E>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum ErrorCode {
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

impl ErrorCode {
    /// Returns the HTTP status. Unlike in MLflow, `InvalidState` is not a 500, because clients
    /// retry 429 and 5xx responses for minutes.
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
pub(crate) struct MlflowError {
    #[serde(rename = "error_code")]
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
}

impl MlflowError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidParameterValue, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::ResourceDoesNotExist, message)
    }

    pub(crate) fn missing_parameter(name: &str) -> Self {
        Self::invalid(format!("Missing value for required parameter '{name}'."))
    }

    /// Creates an error for an invalid value of the parameter `name`.
    pub(crate) fn value(name: &str, value: &(impl Serialize + ?Sized), reason: &str) -> Self {
        let value = sanitize_for_message(&serde_json::to_string(value).unwrap_or_default());
        Self::invalid(format!("Invalid value {value} for parameter '{name}' supplied: {reason}"))
    }
}

impl From<ClientError> for MlflowError {
    fn from(error: ClientError) -> Self {
        let code = match error {
            ClientError::Unreachable { .. }
            | ClientError::NoMajority(_)
            | ClientError::Unavailable(_) => ErrorCode::TemporarilyUnavailable,
            ClientError::Denied(_) => ErrorCode::PermissionDenied,
            ClientError::NotFound(_) => ErrorCode::ResourceDoesNotExist,
            ClientError::Exists(_) | ClientError::Conflict(_) | ClientError::Invalid(_) => {
                ErrorCode::InvalidParameterValue
            }
            _ => ErrorCode::InternalError,
        };
        Self::new(code, error.to_string())
    }
}

impl From<gate::AccessError> for MlflowError {
    fn from(gate::AccessError { status, message }: gate::AccessError) -> Self {
        let code = match status {
            StatusCode::UNAUTHORIZED => ErrorCode::Unauthenticated,
            StatusCode::NOT_FOUND => ErrorCode::ResourceDoesNotExist,
            StatusCode::TOO_MANY_REQUESTS => ErrorCode::RequestLimitExceeded,
            StatusCode::SERVICE_UNAVAILABLE => ErrorCode::TemporarilyUnavailable,
            _ => ErrorCode::PermissionDenied,
        };
        Self::new(code, message)
    }
}

impl IntoResponse for MlflowError {
    fn into_response(self) -> Response {
        (self.code.status(), Json(self)).into_response()
    }
}

/// Truncates user input and puts it on one line, for quoting in a message.
pub(crate) fn sanitize_for_message(text: &str) -> String {
    let printable = |character: char| if character.is_control() { ' ' } else { character };
    let mut characters = text.chars();
    let prefix: String = characters.by_ref().take(MAX_QUOTED_CHARS).map(printable).collect();
    if characters.next().is_some() { prefix + "…" } else { prefix }
}
