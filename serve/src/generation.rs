//! Runs text generation, and sends the response at once or as a stream. Each API format parses its
//! body into a [`GenerationRequest`].

use algorithms::{
    Completion, GenerateInput, InferenceRequest, InferenceResponse as Prediction, RequestError,
};
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use gateway::{OpenAiErrorCode, reject, with_retry_after};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

use crate::queue::{InferenceError, InferenceQueue, StreamEvent};
use crate::request::check_tokens;

/// The prompts to run, and how to format the response.
pub(crate) struct GenerationRequest {
    pub(crate) inputs: Vec<GenerateInput>,
    /// `None` if the response is not streamed.
    pub(crate) framing: Option<StreamFraming>,
    pub(crate) formatter: Box<dyn ReplyFormatter>,
}

/// How the JSON documents of a streamed response are separated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamFraming {
    /// Server-sent events.
    Events,
    /// Server-sent events, followed by `[DONE]` unless the model failed.
    EventsAndDone,
    /// JSON Lines.
    Lines,
}

/// Formats one request's response in a particular API's format.
pub(crate) trait ReplyFormatter: Send {
    /// Builds the non-streaming response from all completions.
    fn format_response(&mut self, completions: Vec<Completion>) -> Value;

    /// Builds the JSON documents to stream for one event.
    fn format_event(&mut self, event: StreamEvent) -> Vec<Value>;

    fn headers(&self) -> HeaderMap {
        HeaderMap::new()
    }
}

/// A failed request's HTTP status and message.
pub(crate) struct GenerationError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    pub(crate) code: Option<OpenAiErrorCode>,
}

impl From<String> for GenerationError {
    fn from(message: String) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message, code: None }
    }
}

impl GenerationError {
    /// Maps an error to a status and message. With `is_batch`, the message says which request is
    /// invalid.
    pub(crate) fn from_inference_error(cause: &InferenceError, is_batch: bool) -> Self {
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;
        let internal_error = StatusCode::INTERNAL_SERVER_ERROR;
        let (status, message) = match cause {
            InferenceError::InvalidRequest { index, error } if is_batch => {
                (StatusCode::BAD_REQUEST, format!("request {}: {error}", index + 1))
            }
            InferenceError::InvalidRequest { error, .. } => {
                (StatusCode::BAD_REQUEST, error.to_string())
            }
            InferenceError::AdapterRemoved(message) => (StatusCode::NOT_FOUND, message.clone()),
            InferenceError::ModelFailed => (
                internal_error,
                "the model failed while processing this request: the server is shutting down"
                    .into(),
            ),
            InferenceError::Gpu(error @ cuda::Error::OutOfMemory { .. }) => {
                let advice = "send a shorter text or fewer images, or use a GPU with more memory";
                (internal_error, format!("{error}; {advice}"))
            }
            InferenceError::EngineFailed(message) => (internal_error, message.clone()),
            InferenceError::Gpu(error) => (internal_error, error.to_string()),
            InferenceError::Closed => (unavailable, "the server is stopping".into()),
            InferenceError::QueueFull => {
                (unavailable, "the queue is full: try again in a moment".into())
            }
            InferenceError::QueueTimeout(time) => {
                let message = format!(
                    "the model is busy: the request has waited {:.1} s in the queue; try again in \
                     a moment, or raise serve.batch_max, serve.cache_size or serve.queue_wait",
                    time.as_secs_f32()
                );
                (unavailable, message)
            }
        };

        let code = match cause {
            InferenceError::InvalidRequest {
                error: RequestError::ContextLengthExceeded(_),
                ..
            } => Some(OpenAiErrorCode::ContextLengthExceeded),
            _ => None,
        };
        Self { status, message, code }
    }
}

impl IntoResponse for GenerationError {
    fn into_response(self) -> Response {
        let mut response = reject(self.status, &self.message);
        if let Some(code) = self.code {
            response.extensions_mut().insert(code);
        }

        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            with_retry_after(response)
        } else {
            response
        }
    }
}

/// Runs a request. Dropping the future or the response stream cancels it.
pub(crate) async fn generate_response(
    queue: &InferenceQueue,
    GenerationRequest { inputs, framing, mut formatter }: GenerationRequest,
    memory_permit: OwnedSemaphorePermit,
) -> Result<Response, GenerationError> {
    check_tokens(inputs.iter())?;
    // Several completions of the same prompt count as one request in error messages.
    let is_batch = inputs.iter().any(|input| input.prompt != inputs[0].prompt);
    let to_error = |cause| GenerationError::from_inference_error(&cause, is_batch);
    let headers = formatter.headers();

    let Some(framing) = framing else {
        let requests = inputs.into_iter().map(InferenceRequest::Generate).collect();
        let predictions = queue.predict(requests, memory_permit).await.map_err(to_error)?;
        let into_completion = |prediction| match prediction {
            Prediction::Text(completion) => Ok(completion),
            _ => Err("this model does not generate text".to_owned()),
        };
        let completions = predictions.into_iter().map(into_completion).collect::<Result<_, _>>()?;
        return Ok((headers, axum::Json(formatter.format_response(completions))).into_response());
    };

    let count = inputs.len();
    Ok(streaming_response(
        queue.stream(inputs, memory_permit).await.map_err(to_error)?,
        count,
        framing,
        formatter,
    ))
}

/// Builds a response that streams the events of `unfinished_count` generations.
pub(crate) fn streaming_response(
    stream_events: BoxStream<'static, StreamEvent>,
    mut unfinished_count: usize,
    framing: StreamFraming,
    mut formatter: Box<dyn ReplyFormatter>,
) -> Response {
    let headers = formatter.headers();
    let documents = stream_events.flat_map(move |event| {
        unfinished_count -= usize::from(matches!(event, StreamEvent::Finished { .. }));
        let done_marker = (unfinished_count == 0 && framing == StreamFraming::EventsAndDone)
            .then(|| "[DONE]".to_owned());
        stream::iter(
            formatter
                .format_event(event)
                .into_iter()
                .map(|part| part.to_string())
                .chain(done_marker),
        )
    });

    if framing == StreamFraming::Lines {
        let body = Body::from_stream(documents.map(|line| Ok::<_, !>(line + "\n")));
        (headers, [(header::CONTENT_TYPE, "application/jsonlines")], body).into_response()
    } else {
        let events = documents.map(|data| Ok::<_, !>(Event::default().data(data)));
        (headers, Sse::new(events)).into_response()
    }
}

/// Cohort's own format. A stream has `{"text": …}` chunks, then the remaining fields.
pub(crate) struct NativeReply;

impl ReplyFormatter for NativeReply {
    fn format_response(&mut self, completions: Vec<Completion>) -> Value {
        json!(completions.first())
    }

    fn format_event(&mut self, event: StreamEvent) -> Vec<Value> {
        vec![match event {
            StreamEvent::Chunk { part, .. } => json!({ "text": part.text }),
            StreamEvent::Finished { completion, .. } => {
                let mut summary = self.format_response(vec![completion]);
                summary.as_object_mut().and_then(|keys| keys.remove("text"));
                summary
            }
            StreamEvent::Failed(cause) => {
                json!({ "error": GenerationError::from_inference_error(&cause, false).message })
            }
        }]
    }
}
