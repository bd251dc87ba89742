//! Has a language model write, and sends the answer whole or as a stream. The formats only translate:
//! each reads a body into an [`Order`].

use std::convert::Infallible;

use algorithms::{GenerateInput, Request, RequestError, Response as Answer, Written};
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use gateway::{OpenAiErrorCode, refuse, retry_later};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

use crate::queue::{Piece, Queue, Refusal};
use crate::request::check_tokens;

/// What a request asks for.
pub(crate) struct Order {
    pub(crate) inputs: Vec<GenerateInput>,
    /// None: the answer is sent whole.
    pub(crate) framing: Option<Framing>,
    pub(crate) reply: Box<dyn Reply>,
}

/// How the documents of a stream are separated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Server-sent events.
    Events,
    /// The same, and `[DONE]` unless the model has failed.
    EventsAndDone,
    /// One document a line.
    Lines,
}

/// Writes the answer to one request.
pub(crate) trait Reply: Send {
    /// The document for the texts of all inputs.
    fn whole(&mut self, texts: Vec<Written>) -> Value;

    /// The documents of a stream for one piece.
    fn parts(&mut self, piece: Piece) -> Vec<Value>;

    fn headers(&self) -> HeaderMap {
        HeaderMap::new()
    }
}

/// Why a request gets no answer.
pub(crate) struct Failure {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    pub(crate) code: Option<OpenAiErrorCode>,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message, code: None }
    }
}

impl Failure {
    /// With `several`, the message says which request is wrong.
    pub(crate) fn of(refusal: &Refusal, several: bool) -> Self {
        let (busy, broken) = (StatusCode::SERVICE_UNAVAILABLE, StatusCode::INTERNAL_SERVER_ERROR);
        let (status, message) = match refusal {
            Refusal::Mistake { at, error } if several => {
                (StatusCode::BAD_REQUEST, format!("request {}: {error}", at + 1))
            }
            Refusal::Mistake { error, .. } => (StatusCode::BAD_REQUEST, error.to_string()),
            Refusal::Removed(message) => (StatusCode::NOT_FOUND, message.clone()),
            Refusal::Broken => {
                (broken, "the model failed while it computed this request: the server ends".into())
            }
            Refusal::Gpu(error @ cuda::Error::OutOfMemory { .. }) => {
                let advice = "send a shorter text or fewer images, or use a GPU with more memory";
                (broken, format!("{error}; {advice}"))
            }
            Refusal::Failed(message) => (broken, message.clone()),
            Refusal::Gpu(error) => (broken, error.to_string()),
            Refusal::Closed => (busy, "the server is stopping".into()),
            Refusal::Full => (busy, "the queue is full: try again in a moment".into()),
            Refusal::Waited(time) => {
                let message = format!(
                    "the model is busy: the request has waited {:.1} s for its turn; try again in \
                     a moment, or raise serve.batch_max, serve.cache_size or serve.queue_wait",
                    time.as_secs_f32()
                );
                (busy, message)
            }
        };

        let code = match refusal {
            Refusal::Mistake { error: RequestError::ContextLengthExceeded(_), .. } => {
                Some(OpenAiErrorCode::ContextLengthExceeded)
            }
            _ => None,
        };
        Self { status, message, code }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = refuse(self.status, &self.message);
        if let Some(code) = self.code {
            response.extensions_mut().insert(code);
        }

        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            retry_later(response)
        } else {
            response
        }
    }
}

/// Answers an order. Its work stops when the future or the stream is dropped.
pub(crate) async fn write(
    queue: &Queue,
    Order { inputs, framing, mut reply }: Order,
    share: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    check_tokens(inputs.iter())?;
    let several = inputs.iter().any(|input| input.prompt != inputs[0].prompt);
    let (failure, headers) = (|refusal| Failure::of(&refusal, several), reply.headers());
    let Some(framing) = framing else {
        let requests = inputs.into_iter().map(Request::Generate).collect();
        let answers = queue.ask(requests, share).await.map_err(failure)?;
        let text = |answer| match answer {
            Answer::Text(written) => Ok(written),
            _ => Err("this model writes no text".to_owned()),
        };
        let texts = answers.into_iter().map(text).collect::<Result<_, _>>()?;
        return Ok((headers, axum::Json(reply.whole(texts))).into_response());
    };
    let count = inputs.len();
    Ok(streamed(queue.stream(inputs, share).await.map_err(failure)?, count, framing, reply))
}

/// The answer with the pieces of `running` texts.
pub(crate) fn streamed(
    pieces: BoxStream<'static, Piece>,
    mut running: usize,
    framing: Framing,
    mut reply: Box<dyn Reply>,
) -> Response {
    let headers = reply.headers();
    let documents = pieces.flat_map(move |piece| {
        running -= usize::from(matches!(piece, Piece::End { .. }));
        let done = (running == 0 && framing == Framing::EventsAndDone).then(|| "[DONE]".to_owned());
        stream::iter(reply.parts(piece).into_iter().map(|part| part.to_string()).chain(done))
    });
    if framing == Framing::Lines {
        let body = Body::from_stream(documents.map(|line| Ok::<_, Infallible>(line + "\n")));
        (headers, [(header::CONTENT_TYPE, "application/jsonlines")], body).into_response()
    } else {
        let events = documents.map(|data| Ok::<_, Infallible>(Event::default().data(data)));
        (headers, Sse::new(events)).into_response()
    }
}

/// Our own format. A stream has `{"text": …}`, and the other fields at the end.
pub(crate) struct Plain;

impl Reply for Plain {
    fn whole(&mut self, texts: Vec<Written>) -> Value {
        json!(texts.first())
    }

    fn parts(&mut self, piece: Piece) -> Vec<Value> {
        vec![match piece {
            Piece::Part { part, .. } => json!({ "text": part.text }),
            Piece::End { written, .. } => {
                let mut end = self.whole(vec![written]);
                end.as_object_mut().and_then(|keys| keys.remove("text"));
                end
            }
            Piece::Failed(refusal) => json!({ "error": Failure::of(&refusal, false).message }),
        }]
    }
}
