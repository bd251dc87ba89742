//! Builds error responses: a JSON object with the message under `error`. On OpenAI routes `error`
//! is an object, because those clients read `error.message`.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

/// A response extension that holds the message passed to [`reject`].
#[derive(Clone)]
pub(crate) struct ErrorMessage(pub(crate) String);

/// Builds an error response.
pub fn reject(status: StatusCode, message: &str) -> Response {
    let mut response = (status, axum::Json(json!({ "error": message }))).into_response();
    response.extensions_mut().insert(ErrorMessage(message.into()));
    response
}

/// Marks an error as the cluster's rather than the model's, and names its kind. Replicas strip this
/// header from the responses of user code.
pub const REJECTION_HEADER: HeaderName = HeaderName::from_static("x-cohort-fault");

/// Why the gateway or a replica rejects a request. Each kind maps to a SageMaker API error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    /// The request is invalid, so retrying does not help.
    Invalid,
    /// A request limit has been reached.
    Throttled,
    /// The model is still being loaded.
    ModelNotReady,
    /// No replica can respond right now.
    Unavailable,
}

impl RejectionKind {
    /// Returns SageMaker's name for the error.
    pub fn name(self) -> &'static str {
        match self {
            Self::Invalid => "ValidationError",
            Self::Throttled => "ThrottlingException",
            Self::ModelNotReady => "ModelNotReadyException",
            Self::Unavailable => "ServiceUnavailable",
        }
    }

    /// Builds an error response with this kind in its headers.
    pub fn reject(self, status: StatusCode, message: &str) -> Response {
        let mut response = reject(status, message);
        response.headers_mut().insert(REJECTION_HEADER, HeaderValue::from_static(self.name()));
        response
    }

    /// Reads the kind from a response's headers.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let name = headers.get(REJECTION_HEADER)?;
        let kinds = [Self::Invalid, Self::Throttled, Self::ModelNotReady, Self::Unavailable];
        kinds.into_iter().find(|kind| name == kind.name())
    }
}

/// Adds a header that tells the client to retry after one second.
pub fn with_retry_after(mut response: Response) -> Response {
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

/// A value of `error.code` in OpenAI's API. Passed to [`format_openai_errors`] as a response
/// extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenAiErrorCode {
    /// The prompt has more tokens than the model's context.
    ContextLengthExceeded,
}

impl OpenAiErrorCode {
    fn name(self) -> &'static str {
        match self {
            Self::ContextLengthExceeded => "context_length_exceeded",
        }
    }
}

/// Builds an error in OpenAI's format. If the message starts with a name in backticks, that name
/// becomes `param`.
pub fn openai_error(status: StatusCode, message: &str, code: Option<OpenAiErrorCode>) -> Value {
    let kind = if status.is_server_error() { "server_error" } else { "invalid_request_error" };
    let param = message.strip_prefix('`').and_then(|rest| Some(rest.split_once('`')?.0));
    let code = match status {
        StatusCode::UNAUTHORIZED => Some("invalid_api_key"),
        _ => code.map(OpenAiErrorCode::name),
    };
    json!({ "error": { "message": message, "type": kind, "param": param, "code": code } })
}

/// Converts errors under `/v1/` and `/endpoints/NAME/v1/` to OpenAI's format.
pub async fn format_openai_errors(request: Request, next: Next) -> Response {
    // Also match `/completions` outside `/v1`. Such requests come from OpenAI clients with a wrong
    // base URL, and those clients cannot display any other error format.
    let is_completions_path = request.uri().path().ends_with("/completions");
    if !is_completions_path && !request.uri().path().contains("/v1") {
        return next.run(request).await;
    }

    let path = request.uri().path().to_owned();
    let response = next.run(request).await;

    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let is_openai = is_completions_path
        || matches!(segments.as_slice(), ["v1", ..] | ["endpoints", _, "v1", ..]);
    let status = response.status();
    if !is_openai || status.as_u16() < 400 {
        return response;
    }

    let message = match response.extensions().get::<ErrorMessage>() {
        Some(ErrorMessage(message)) => message.clone(),
        // The replica has written its own error body.
        None if response.headers().contains_key(header::CONTENT_TYPE) => return response,
        None => format!(
            "{status} at `{path}`: language models serve POST /v1/chat/completions, POST \
             /v1/completions and GET /v1/models, and embedding models serve POST /v1/embeddings"
        ),
    };
    let code = response.extensions().get::<OpenAiErrorCode>().copied();

    let (mut head, _) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Response::from_parts(head, Body::from(openai_error(status, &message, code).to_string()))
}
