//! Errors as registries report them.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use client::ClientError;
use serde_json::json;
use store::StoreError;

/// A request that has failed.
#[derive(Clone, Debug)]
pub struct Error {
    /// Clients repeat a request after 503.
    pub status: StatusCode,
    /// One of the specification, such as `NAME_UNKNOWN`.
    pub code: &'static str,
    /// For the user.
    pub message: String,
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl ToString) -> Self {
        Self { status, code, message: message.to_string() }
    }

    pub(crate) fn invalid(code: &'static str, message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(crate) fn missing(code: &'static str, message: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(crate) fn unavailable(message: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Denied(text) => Self::new(StatusCode::FORBIDDEN, "DENIED", text),
            ClientError::NotFound(text) => Self::missing("MANIFEST_UNKNOWN", text),
            ClientError::Invalid(text) => Self::invalid("MANIFEST_INVALID", text),
            ClientError::Exists(text) => Self::new(StatusCode::CONFLICT, "DENIED", text),
            error => Self::unavailable(error),
        }
    }
}

impl From<gate::Refused> for Error {
    fn from(gate::Refused { status, message }: gate::Refused) -> Self {
        let code = match status {
            StatusCode::UNAUTHORIZED => "UNAUTHORIZED",
            StatusCode::TOO_MANY_REQUESTS => "TOOMANYREQUESTS",
            StatusCode::SERVICE_UNAVAILABLE => "UNAVAILABLE",
            _ => "DENIED",
        };
        Self::new(status, code, message)
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        Self::unavailable(error)
    }
}

impl IntoResponse for Error {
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
