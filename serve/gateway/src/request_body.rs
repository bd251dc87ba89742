//! Discards the part of a request body that its handler leaves unread.
//!
//! Otherwise hyper closes the connection after the response, without announcing it. A client
//! that is still sending then misses the response, and one that has finished loses its next request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Request, Response, Version, header};
use futures::StreamExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The time limit for discarding the rest of a body. The connection is then closed. It exceeds the
/// time that `body` allows for reading the largest default body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(90);
/// Discarding also ends if the client sends nothing for this long.
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Wraps the request's body, so that whatever its handler leaves unread is received and discarded.
pub(crate) fn discard_on_drop(request: Request<Incoming>) -> (Request<Body>, PendingContinue) {
    let is_http2 = request.version() == Version::HTTP_2;
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
    // A gRPC stream may never end, and HTTP/2 can cancel it without closing the connection.
    if is_http2 && is_grpc {
        return (request.map(Body::new), PendingContinue::default());
    }

    let expects_continue = !is_http2 && request.headers().contains_key(header::EXPECT);
    let pending_continue = PendingContinue(expects_continue.then(CancellationToken::new));

    let request = request.map(|incoming| {
        let unread = (!incoming.is_end_stream()).then_some(incoming);
        Body::new(RequestBody { unread, pending_continue: pending_continue.clone() })
    });
    (request, pending_continue)
}

/// Tracks whether the client may still wait for `100 Continue`, which hyper sends when the body is
/// first read. The token is cancelled once the client gets that or the response.
#[derive(Clone, Default)]
pub(crate) struct PendingContinue(Option<CancellationToken>);

impl PendingContinue {
    /// Announces the connection's end if the client was never asked for its body. The server cannot
    /// know whether the next bytes are that body or a new request.
    ///
    /// An empty body is never asked for either. On the same connection, botocore would reuse this
    /// response's status for its next upload.
    pub(crate) fn close_if_pending(&self, response: &mut Response<Body>) {
        if self.0.as_ref().is_some_and(|token| !token.is_cancelled()) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            self.mark_answered();
        }
    }

    fn mark_answered(&self) {
        if let Some(token) = &self.0 {
            token.cancel();
        }
    }

    async fn wait_until_answered(self) {
        if let Some(token) = self.0 {
            token.cancelled().await;
        }
    }
}

struct RequestBody {
    /// `None` once the body has ended or failed.
    unread: Option<Incoming>,
    pending_continue: PendingContinue,
}

impl hyper::body::Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Self { unread, pending_continue } = self.get_mut();
        let Some(incoming) = unread else { return Poll::Ready(None) };
        pending_continue.mark_answered();

        let frame = ready!(Pin::new(&mut *incoming).poll_frame(context));
        if incoming.is_end_stream() || !matches!(frame, Some(Ok(_))) {
            *unread = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.unread.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.unread.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(incoming) = self.unread.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(discard(incoming, self.pending_continue.clone()));
        }
    }
}

async fn discard(incoming: Incoming, pending_continue: PendingContinue) {
    let read_to_end = async {
        // An earlier read would invite the upload that is being refused. A later one is still
        // needed, because a client may send its body without waiting.
        pending_continue.wait_until_answered().await;

        let mut chunks = Body::new(incoming).into_data_stream();
        while let Ok(Some(Ok(_))) = timeout(DISCARD_IDLE_TIMEOUT, chunks.next()).await {}
    };

    // After a timeout, hyper closes the connection.
    let _ = timeout(DISCARD_TIMEOUT, read_to_end).await;
}
