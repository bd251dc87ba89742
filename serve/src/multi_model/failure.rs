//! Errors in finding or loading a model on a multi-model endpoint.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use gateway::{RejectionKind, reject};

/// Each variant holds a complete message for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ModelLoadError {
    /// The name, or the archive, cannot be used.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    /// The store or the disk has failed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    NotReady(String),
    /// The model exceeds the memory or disk limit.
    #[error("{0}")]
    TooLarge(String),
    /// The container responded with 507.
    #[error("{0}")]
    ContainerFull(String),
    /// The model failed while loading or handling a request.
    #[error("{0}")]
    ModelFailed(String),
}

impl IntoResponse for ModelLoadError {
    fn into_response(self) -> Response {
        match self {
            Self::Invalid(message) => {
                RejectionKind::Invalid.reject(StatusCode::BAD_REQUEST, &message)
            }
            Self::NotFound(message) => {
                RejectionKind::Invalid.reject(StatusCode::NOT_FOUND, &message)
            }
            Self::Unavailable(message) => {
                RejectionKind::Unavailable.reject(StatusCode::BAD_GATEWAY, &message)
            }
            Self::NotReady(message) => gateway::with_retry_after(
                RejectionKind::ModelNotReady.reject(StatusCode::TOO_MANY_REQUESTS, &message),
            ),
            Self::TooLarge(message) | Self::ContainerFull(message) => {
                reject(StatusCode::INSUFFICIENT_STORAGE, &message)
            }
            Self::ModelFailed(message) => reject(StatusCode::INTERNAL_SERVER_ERROR, &message),
        }
    }
}
