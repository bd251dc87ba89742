//! Errors in the format of AWS's JSON protocol.

use api::protocol::offload::TaskError;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

/// An API error. Clients distinguish errors by `kind`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError {
    /// The AWS error code, such as `ValidationException`.
    pub(crate) kind: &'static str,
    pub(crate) message: String,
    pub(crate) status: StatusCode,
}

pub(crate) type Result<T, E = ApiError> = std::result::Result<T, E>;

impl ApiError {
    pub(crate) fn new(kind: &'static str, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), status: StatusCode::BAD_REQUEST }
    }

    pub(crate) fn validation(message: impl Into<String>) -> Self {
        Self::new("ValidationException", message)
    }

    /// Creates a 403 error, such as for an invalid signature or key.
    pub(crate) fn denied(kind: &'static str, message: impl Into<String>) -> Self {
        Self { status: StatusCode::FORBIDDEN, ..Self::new(kind, message) }
    }

    /// Returns whether the same request can succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        self.status.is_server_error()
    }

    /// Creates a 503 error, which clients retry.
    pub(crate) fn unavailable(error: &impl ToString) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        Self { status, ..Self::new("ServiceUnavailable", error.to_string()) }
    }
}

impl From<ApiError> for TaskError {
    fn from(error: ApiError) -> Self {
        Self { is_temporary: error.is_temporary(), message: error.message, code: None }
    }
}

impl From<client::ClientError> for ApiError {
    fn from(error: client::ClientError) -> Self {
        match error {
            client::ClientError::Invalid(message) => Self::validation(message),
            client::ClientError::NotFound(message) => Self::new("ResourceNotFound", message),
            client::ClientError::Exists(message) | client::ClientError::Conflict(message) => {
                Self::new("ResourceInUse", message)
            }
            client::ClientError::Denied(message) => Self::denied("AccessDeniedException", message),
            error => Self::unavailable(&error),
        }
    }
}

impl From<gate::AccessError> for ApiError {
    fn from(gate::AccessError { status, message }: gate::AccessError) -> Self {
        match status {
            StatusCode::TOO_MANY_REQUESTS => {
                Self { status, ..Self::new("ThrottlingException", message) }
            }
            StatusCode::SERVICE_UNAVAILABLE => Self::unavailable(&message),
            StatusCode::NOT_FOUND => Self::new("ResourceNotFound", message),
            _ => Self::denied("AccessDeniedException", message),
        }
    }
}

impl From<store::StoreError> for ApiError {
    fn from(error: store::StoreError) -> Self {
        // Host errors, such as a full disk, are temporary too.
        match error.is_retryable() || matches!(error, store::StoreError::Host { .. }) {
            true => Self::unavailable(&error),
            false => Self::validation(error.to_string()),
        }
    }
}

impl From<std::io::Error> for ApiError {
    fn from(error: std::io::Error) -> Self {
        Self::unavailable(&error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = json!({ "__type": self.kind, "message": self.message }).to_string();
        let mut response = (self.status, body).into_response();
        let headers = response.headers_mut();
        let json = HeaderValue::from_static("application/x-amz-json-1.1");
        headers.insert(header::CONTENT_TYPE, json);
        headers.insert("x-amzn-errortype", HeaderValue::from_static(self.kind));
        response
    }
}
