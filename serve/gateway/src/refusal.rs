//! Answers to requests that fail: a JSON object with the message under `error`. On the routes of
//! OpenAI's API, `error` is an object, because the clients of that API look for `error.message`.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

/// The message of an answer that [`refuse`] has made.
#[derive(Clone)]
pub(crate) struct Message(pub(crate) String);

/// An answer with this status and message.
pub fn refuse(status: StatusCode, message: &str) -> Response {
    let mut response = (status, axum::Json(json!({ "error": message }))).into_response();
    response.extensions_mut().insert(Message(message.into()));
    response
}

/// Says that an error is the cluster's, not the model's, and which one it is. Replicas remove it from the answers of programs.
pub const FAULT_HEADER: HeaderName = HeaderName::from_static("x-cohort-fault");

/// Why the gateway or a replica refuses a request. Each is one error of SageMaker's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is wrong, and asking again does not help.
    Invalid,
    /// A limit of requests is reached.
    Throttled,
    /// The model is still being loaded.
    ModelNotReady,
    /// Nothing can answer now.
    Unavailable,
}

impl Fault {
    /// The name of SageMaker's error.
    pub fn name(self) -> &'static str {
        match self {
            Self::Invalid => "ValidationError",
            Self::Throttled => "ThrottlingException",
            Self::ModelNotReady => "ModelNotReadyException",
            Self::Unavailable => "ServiceUnavailable",
        }
    }

    /// A refusal that names this fault.
    pub fn refuse(self, status: StatusCode, message: &str) -> Response {
        let mut response = refuse(status, message);
        response.headers_mut().insert(FAULT_HEADER, HeaderValue::from_static(self.name()));
        response
    }

    /// The fault that an answer names.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let name = headers.get(FAULT_HEADER)?;
        let all = [Self::Invalid, Self::Throttled, Self::ModelNotReady, Self::Unavailable];
        all.into_iter().find(|fault| name == fault.name())
    }
}

/// The same answer with a header that asks the caller to try again after a second.
pub fn retry_later(mut response: Response) -> Response {
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

/// A value of `error.code` in OpenAI's API. As an extension of a response, it reaches [`openai_errors`].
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

/// An error in OpenAI's form. A message that begins with a name in backticks is about that parameter.
pub fn openai_error(status: StatusCode, message: &str, code: Option<OpenAiErrorCode>) -> Value {
    let kind = if status.is_server_error() { "server_error" } else { "invalid_request_error" };
    let param = message.strip_prefix('`').and_then(|rest| Some(rest.split_once('`')?.0));
    let code = match status {
        StatusCode::UNAUTHORIZED => Some("invalid_api_key"),
        _ => code.map(OpenAiErrorCode::name),
    };
    json!({ "error": { "message": message, "type": kind, "param": param, "code": code } })
}

/// Middleware that gives OpenAI's form to errors under `/v1/` and `/endpoints/NAME/v1/`.
pub async fn openai_errors(request: Request, next: Next) -> Response {
    // Also with a wrong base URL: its client shows no other form.
    let is_astray = request.uri().path().ends_with("/completions");
    if !is_astray && !request.uri().path().contains("/v1") {
        return next.run(request).await;
    }
    let path = request.uri().path().to_owned();
    let response = next.run(request).await;
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let is_openai =
        is_astray || matches!(parts.as_slice(), ["v1", ..] | ["endpoints", _, "v1", ..]);
    let status = response.status();
    if !is_openai || status.as_u16() < 400 {
        return response;
    }
    let message = match response.extensions().get::<Message>() {
        Some(Message(message)) => message.clone(),
        // A replica has written its own.
        None if response.headers().contains_key(header::CONTENT_TYPE) => return response,
        None => format!(
            "{status} at `{path}`: language models answer POST /v1/chat/completions, \
             POST /v1/completions and GET /v1/models, and models for embeddings POST /v1/embeddings"
        ),
    };
    let code = response.extensions().get::<OpenAiErrorCode>().copied();
    let (mut head, _) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Response::from_parts(head, Body::from(openai_error(status, &message, code).to_string()))
}
