//! Reports errors that occur after a response's headers were sent. HTTP/1.1 can then only close the
//! connection, so a replica sends the reason in a trailer, and the gateway turns it back into an
//! error.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::Response;
use hyper::body::Frame;

/// The trailer with the reason.
const REASON_TRAILER: HeaderName = HeaderName::from_static("x-cohort-broken");
/// Hyper limits the size of trailers.
const MAX_REASON_CHARS: usize = 1_000;

/// Converts an error in a streaming response body into a trailer. Use this only for callers that
/// read the trailer.
pub fn report_errors_in_trailer(mut response: Response) -> Response {
    let has_length = response.headers().contains_key(header::CONTENT_LENGTH);
    if has_length || response.body().size_hint().exact().is_some() {
        return response;
    }

    response.headers_mut().insert(header::TRAILER, REASON_TRAILER.into());
    response.map(|body| Body::new(ErrorTrailerBody(Some(body))))
}

/// Returns the error reason if `frame` is the error trailer.
pub(crate) fn trailer_reason(frame: &Frame<Bytes>) -> Option<String> {
    Some(
        String::from_utf8_lossy(frame.trailers_ref()?.get(REASON_TRAILER)?.as_bytes()).into_owned(),
    )
}

/// Wraps a body and turns its error into a trailer. Holds `None` after the error.
struct ErrorTrailerBody(Option<Body>);

impl HttpBody for ErrorTrailerBody {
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
        let message = error.to_string().replace(char::is_control, " ");
        let message: String = message.chars().take(MAX_REASON_CHARS).collect();
        let frame = match HeaderValue::from_bytes(message.trim().as_bytes()) {
            Ok(message) => Ok(Frame::trailers(HeaderMap::from_iter([(REASON_TRAILER, message)]))),
            Err(_) => Err(error),
        };
        Poll::Ready(Some(frame))
    }
}
