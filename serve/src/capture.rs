//! Data capture: a replica keeps a share of its requests, with their answers, as files in SageMaker's format.
//!
//! A request only copies its bytes. Another task writes them, so a slow or broken store delays no answer: what finds no room
//! in memory meanwhile is counted as lost.

mod line;
mod writer;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use api::lock;
use api::spec::serving::Capture as Settings;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};

pub(crate) use self::writer::Writer;

/// A request with a larger body or answer is not kept.
const BODY_BYTES_MAX: usize = 25 << 20;
/// Most bytes that wait for the writer.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// About what a request takes besides its bodies.
const OVERHEAD_BYTES: usize = 512;

/// What the requests and the writer share.
pub(crate) struct Capture {
    settings: Settings,
    /// The request with which a new replica checks itself is no user's.
    is_open: AtomicBool,
    random: AtomicU64,
    waiting: Mutex<Waiting>,
    /// Counts of requests since the last report.
    taken: AtomicU64,
    written: AtomicU64,
    lost: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    exchanges: Vec<Exchange>,
    bytes: usize,
}

/// A request and its answer.
#[derive(Default)]
struct Exchange {
    time_ms: u64,
    inference_id: Option<HeaderValue>,
    attributes: Option<HeaderValue>,
    input: Content,
    output: Content,
}

#[derive(Default)]
struct Content {
    content_type: Option<HeaderValue>,
    encoding: Option<HeaderValue>,
    bytes: Vec<u8>,
    is_too_large: bool,
}

/// A copy of a header's value. A clone would keep the whole buffer of the connection.
fn value(headers: &HeaderMap, name: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(headers.get(name)?.as_bytes()).ok()
}

impl Content {
    fn of(headers: &HeaderMap) -> Self {
        let [content_type, encoding] = [header::CONTENT_TYPE, header::CONTENT_ENCODING]
            .map(|name| value(headers, name.as_str()));
        Self { content_type, encoding, ..Self::default() }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.is_too_large |= self.bytes.len() + bytes.len() > BODY_BYTES_MAX;
        match self.is_too_large {
            true => self.bytes = Vec::new(),
            false => self.bytes.extend_from_slice(bytes),
        }
    }
}

impl Capture {
    pub(crate) fn new(settings: Settings) -> Arc<Self> {
        let random = u64::from_str_radix(&store::nonce(), 16).unwrap_or_default().into();
        let (is_open, waiting, taken, written, lost) = Default::default();
        Arc::new(Self { settings, is_open, random, waiting, taken, written, lost })
    }

    /// From now on, requests are those of users.
    fn open(&self) {
        self.is_open.store(true, Relaxed);
    }

    /// The numbers of requests since the last call.
    pub(crate) fn take_interval(&self) -> BTreeMap<String, f64> {
        let counts = [("taken", &self.taken), ("written", &self.written), ("lost", &self.lost)];
        counts.map(|(name, it)| (format!("capture:{name}"), it.swap(0, Relaxed) as f64)).into()
    }

    /// SplitMix64. Taking every n-th request would show only one of several callers that take turns.
    fn random(&self) -> u64 {
        let mut bits = self.random.fetch_add(0x9E37_79B9_7F4A_7C15, Relaxed);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }

    fn is_chosen(&self) -> bool {
        self.is_open.load(Relaxed) && self.random() % 100 < self.settings.percent.into()
    }

    fn keep(&self, mut exchange: Exchange) {
        exchange.time_ms = api::now_ms();
        let Exchange { input, output, .. } = &exchange;
        let bytes = input.bytes.len() + output.bytes.len() + OVERHEAD_BYTES;
        self.taken.fetch_add(1, Relaxed);
        let mut waiting = lock(&self.waiting);
        if input.is_too_large || output.is_too_large || waiting.bytes + bytes > WAITING_BYTES_MAX {
            self.lost.fetch_add(1, Relaxed);
        } else {
            waiting.bytes += bytes;
            waiting.exchanges.push(exchange);
        }
    }
}

/// The layer around a replica's routes. It keeps only requests that have got their whole answer, with success.
pub(crate) async fn layer(
    State(capture): State<Arc<Capture>>,
    request: Request,
    next: Next,
) -> Response {
    let is_invocation = matches!(
        request.uri().path(),
        "/invocations" | "/v1/chat/completions" | "/v1/completions" | "/v1/embeddings"
    );
    let is_probe = request.headers().contains_key(gateway::PROBE_HEADER);
    let is_invocation = is_invocation || request.uri().path().ends_with("/infer");
    if !is_invocation || is_probe || !capture.is_chosen() {
        return next.run(request).await;
    }
    let headers = request.headers();
    let exchange = Arc::new(Mutex::new(Exchange {
        inference_id: value(headers, "x-amzn-sagemaker-inference-id"),
        attributes: value(headers, "x-amzn-sagemaker-custom-attributes"),
        input: Content::of(headers),
        ..Exchange::default()
    }));
    let Settings { input, output, .. } = capture.settings;
    let request = request.map(|inner| match input {
        true => Body::new(Copied { inner, exchange: Arc::clone(&exchange), answer: None }),
        false => inner,
    });
    let response = next.run(request).await;
    if !response.status().is_success() {
        return response;
    }
    lock(&exchange).output = Content::of(response.headers());
    let left = crate::container::length_of(response.headers());
    let answer = Some(Answer { capture, is_copied: output, left });
    response.map(|inner| Body::new(Copied { inner, exchange, answer }))
}

/// A body that is copied while it passes.
struct Copied {
    inner: Body,
    exchange: Arc<Mutex<Exchange>>,
    /// Absent: it is the request.
    answer: Option<Answer>,
}

struct Answer {
    capture: Arc<Capture>,
    is_copied: bool,
    /// The bytes still to come, if known. A stream can have its length only in the header.
    left: Option<u64>,
}

impl HttpBody for Copied {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { inner, exchange, answer } = &mut *self;
        let frame = ready!(Pin::new(inner).poll_frame(context));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        match (answer, data) {
            (None, Some(data)) => lock(exchange).input.add(data),
            (Some(answer), Some(data)) => {
                answer.left = answer.left.map(|left| left.saturating_sub(data.len() as u64));
                if answer.is_copied {
                    lock(exchange).output.add(data);
                }
            }
            (Some(answer), None) if frame.is_none() => answer.left = Some(0),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for Copied {
    fn drop(&mut self) {
        // The server does not ask a body of known length for its end.
        let is_whole =
            |it: &&Answer| it.left == Some(0) || self.inner.size_hint().exact() == Some(0);
        if let Some(answer) = self.answer.as_ref().filter(is_whole) {
            answer.capture.keep(std::mem::take(&mut lock(&self.exchange)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tower::Service;

    use super::*;

    #[tokio::test]
    async fn a_stream_is_kept_once_it_has_the_length_of_its_header() {
        let capture = Capture::new(Settings { percent: 100, output: true, ..Settings::default() });
        capture.open();
        let answer = || async {
            let parts = futures::stream::iter(["ab", "cd"].map(Ok::<_, std::io::Error>));
            ([(header::CONTENT_LENGTH, "4")], Body::from_stream(parts))
        };
        let layer = axum::middleware::from_fn_with_state(Arc::clone(&capture), layer);
        let mut router = axum::Router::new().fallback(answer).layer(layer);
        // The first caller leaves halfway. Like the server, neither asks for the end.
        for parts in [1, 2] {
            let request = Request::post("/invocations").body(Body::empty()).expect("valid");
            let body = router.call(request).await.expect("answers").into_body();
            assert_eq!(body.into_data_stream().take(parts).count().await, parts);
        }
        let kept = &lock(&capture.waiting).exchanges;
        assert_eq!(Vec::from_iter(kept.iter().map(|it| &it.output.bytes[..])), [b"abcd"]);
    }

    #[test]
    fn the_share_holds_for_each_of_two_callers_that_take_turns() {
        let capture = Capture::new(Settings { percent: 50, ..Settings::default() });
        capture.random.store(1, Relaxed);
        assert!(!(0..100).any(|_| capture.is_chosen()), "it is not open yet");
        capture.open();
        let mut chosen = [0; 2];
        (0..20_000).for_each(|turn| chosen[turn % 2] += u32::from(capture.is_chosen()));
        assert!(chosen.iter().all(|count| (4_800..5_200).contains(count)), "{chosen:?}");
    }

    #[test]
    fn what_finds_no_room_is_counted() {
        let capture = Capture::new(Settings::default());
        for megabytes in [26, 20, 20, 20, 20] {
            let mut exchange = Exchange::default();
            exchange.input.add(&vec![0; megabytes << 20]);
            capture.keep(exchange);
        }
        let counts = capture.take_interval();
        assert_eq!((counts["capture:taken"], counts["capture:lost"]), (5.0, 2.0));
        assert_eq!(lock(&capture.waiting).exchanges.len(), 3);
    }
}
