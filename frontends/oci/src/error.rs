//! Errors in the format of the OCI distribution specification.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use client::ClientError;
use serde_json::json;
use store::StoreError;

/// The error response to a registry request.
#[derive(Clone, Debug)]
pub struct RegistryError {
    /// The HTTP status. Clients retry after a 503.
    pub status: StatusCode,
    /// An error code from the specification, such as `NAME_UNKNOWN`.
    pub code: &'static str,
    /// The message shown to the user.
    pub message: String,
}

pub(crate) type Result<T, E = RegistryError> = std::result::Result<T, E>;

impl RegistryError {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl ToString) -> Self {
        Self { status, code, message: message.to_string() }
    }

    pub(crate) fn invalid(code: &'static str, message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(crate) fn not_found(code: &'static str, message: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(crate) fn unavailable(message: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
    }
}

impl From<ClientError> for RegistryError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Denied(message) => Self::new(StatusCode::FORBIDDEN, "DENIED", message),
            ClientError::NotFound(message) => Self::not_found("MANIFEST_UNKNOWN", message),
            ClientError::Invalid(message) => Self::invalid("MANIFEST_INVALID", message),
            ClientError::Exists(message) => Self::new(StatusCode::CONFLICT, "DENIED", message),
            error => Self::unavailable(error),
        }
    }
}

impl From<gate::AccessError> for RegistryError {
    fn from(gate::AccessError { status, message }: gate::AccessError) -> Self {
        let code = match status {
            StatusCode::UNAUTHORIZED => "UNAUTHORIZED",
            StatusCode::TOO_MANY_REQUESTS => "TOOMANYREQUESTS",
            StatusCode::SERVICE_UNAVAILABLE => "UNAVAILABLE",
            _ => "DENIED",
        };
        Self::new(status, code, message)
    }
}

impl From<StoreError> for RegistryError {
    fn from(error: StoreError) -> Self {
        Self::unavailable(error)
    }
}

impl IntoResponse for RegistryError {
    fn into_response(self) -> Response {
        let errors = json!({ "errors": [{ "code": self.code, "message": self.message }] });
        let mut response = (self.status, axum::Json(errors)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"cohort\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}
