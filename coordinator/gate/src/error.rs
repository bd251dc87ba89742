//! The error for a request that is denied access.

use axum::http::StatusCode;
use coordinator_core::permissions::AccessDenied;

/// A rejected request. Each frontend converts this to the format that its clients expect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessError {
    /// 401, 403, 404, 429 or 503.
    pub status: StatusCode,
    /// The message for the user.
    pub message: String,
}

impl AccessError {
    /// Creates the error for an authenticated caller that lacks permission.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self { status: StatusCode::FORBIDDEN, message: message.into() }
    }

    /// Creates the error for a missing resource. The message suggests no similar names, because
    /// they might belong to other projects.
    pub fn not_found(resource_kind: &str, name: &str) -> Self {
        Self {
            status: StatusCode::NOT_FOUND,
            message: format!("there is no {resource_kind} `{name:.80}`"),
        }
    }

    /// Creates the error for when access cannot be decided right now.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { status: StatusCode::SERVICE_UNAVAILABLE, message: message.into() }
    }
}

impl From<AccessDenied> for AccessError {
    fn from(
        AccessDenied { message, is_unauthenticated: lacks_valid_credentials }: AccessDenied,
    ) -> Self {
        let status =
            if lacks_valid_credentials { StatusCode::UNAUTHORIZED } else { StatusCode::FORBIDDEN };
        Self { status, message }
    }
}
