//! Answers that break off after their head. HTTP/1.1 can only close the connection then, so a replica tells the gateway the
//! reason in a trailer, and the gateway makes an error of it again.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::Response;
use hyper::body::Frame;

/// The trailer with the reason.
const REASON: HeaderName = HeaderName::from_static("x-cohort-broken");
/// Longest reason. Hyper limits the size of trailers.
const REASON_CHARS_MAX: usize = 1_000;

/// Lets an error in the body of an answer of unknown length become a trailer. Only for callers that read it.
pub fn explain_breaks(mut answer: Response) -> Response {
    let has_length = answer.headers().contains_key(header::CONTENT_LENGTH);
    if has_length || answer.body().size_hint().exact().is_some() {
        return answer;
    }
    answer.headers_mut().insert(header::TRAILER, REASON.into());
    answer.map(|body| Body::new(Explained(Some(body))))
}

/// The reason in a frame of an answer, if it is the trailer.
pub(crate) fn reason(frame: &Frame<Bytes>) -> Option<String> {
    Some(String::from_utf8_lossy(frame.trailers_ref()?.get(REASON)?.as_bytes()).into_owned())
}

/// A body; `None` after an error.
struct Explained(Option<Body>);

impl HttpBody for Explained {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let error = match ready!(Pin::new(body).poll_frame(context)) {
            Some(Err(error)) => error,
            other => return Poll::Ready(other),
        };
        self.0 = None;
        let text = error.to_string().replace(char::is_control, " ");
        let text: String = text.chars().take(REASON_CHARS_MAX).collect();
        let frame = match HeaderValue::from_bytes(text.trim().as_bytes()) {
            Ok(text) => Ok(Frame::trailers(HeaderMap::from_iter([(REASON, text)]))),
            Err(_) => Err(error),
        };
        Poll::Ready(Some(frame))
    }
}
