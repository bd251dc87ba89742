//! The error for a request that is denied access.

use axum::http::StatusCode;
use coordinator_core::rights::Denied;

/// A refusal. Each frontend converts it to the format that its clients expect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// 401, 403, 404, 429 or 503.
    pub status: StatusCode,
    /// The message for the user.
    pub message: String,
}

impl Refused {
    /// The caller is known, and may not do this.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self { status: StatusCode::FORBIDDEN, message: message.into() }
    }

    /// The resource does not exist. The message suggests no similar names, because they might
    /// belong to other projects.
    pub fn missing(what: &str, name: &str) -> Self {
        Self { status: StatusCode::NOT_FOUND, message: format!("there is no {what} `{name:.80}`") }
    }

    /// Access cannot be decided right now.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { status: StatusCode::SERVICE_UNAVAILABLE, message: message.into() }
    }
}

impl From<Denied> for Refused {
    fn from(Denied { message, is_unknown }: Denied) -> Self {
        let status = if is_unknown { StatusCode::UNAUTHORIZED } else { StatusCode::FORBIDDEN };
        Self { status, message }
    }
}
