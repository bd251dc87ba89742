//! Why a request may not pass.

use axum::http::StatusCode;
use coordinator_core::rights::Denied;

/// A refusal. Each front gives it the form that its clients read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// 401, 403, 404, 429 or 503.
    pub status: StatusCode,
    /// For the user.
    pub message: String,
}

impl Refused {
    /// The caller is known, and may not do this.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self { status: StatusCode::FORBIDDEN, message: message.into() }
    }

    /// There is nothing to decide about. The message suggests no names, which may be those of other projects.
    pub fn missing(what: &str, name: &str) -> Self {
        Self { status: StatusCode::NOT_FOUND, message: format!("there is no {what} `{name:.80}`") }
    }

    /// It cannot be decided now.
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
