//! Data capture: a replica stores a sample of its requests and responses as files in SageMaker's
//! format.
//!
//! The request path only copies bytes. A background task writes them, so a slow or broken store
//! never delays a response. Records that do not fit in the queue are counted as lost.

mod line;
mod writer;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use api::lock;
use api::spec::serving::DataCaptureConfig as Settings;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};

pub(crate) use self::writer::CaptureWriter;

/// Exchanges with a larger request or response body are not captured.
const MAX_BODY_BYTES: usize = 25 << 20;
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The approximate size of an exchange, excluding its bodies.
const OVERHEAD_BYTES: usize = 512;

/// State shared by the request handlers and the writer.
pub(crate) struct DataCapture {
    settings: Settings,
    /// False at first, so that a new replica's self-check request is not captured.
    is_enabled: AtomicBool,
    rng_state: AtomicU64,
    queue: Mutex<CaptureQueue>,
    /// Counts of requests since the last report.
    sampled_count: AtomicU64,
    written_count: AtomicU64,
    lost_count: AtomicU64,
}

#[derive(Default)]
struct CaptureQueue {
    exchanges: Vec<CapturedExchange>,
    bytes: usize,
}

/// A request and its response.
#[derive(Default)]
struct CapturedExchange {
    time_ms: u64,
    inference_id: Option<HeaderValue>,
    attributes: Option<HeaderValue>,
    input: CapturedPayload,
    output: CapturedPayload,
}

#[derive(Default)]
struct CapturedPayload {
    content_type: Option<HeaderValue>,
    encoding: Option<HeaderValue>,
    bytes: Vec<u8>,
    is_too_large: bool,
}

/// Copies a header value. A clone would keep the connection's whole buffer alive.
fn copy_header(headers: &HeaderMap, name: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(headers.get(name)?.as_bytes()).ok()
}

impl CapturedPayload {
    fn from_headers(headers: &HeaderMap) -> Self {
        let [content_type, encoding] = [header::CONTENT_TYPE, header::CONTENT_ENCODING]
            .map(|name| copy_header(headers, name.as_str()));
        Self { content_type, encoding, ..Self::default() }
    }

    fn append(&mut self, bytes: &[u8]) {
        self.is_too_large |= self.bytes.len() + bytes.len() > MAX_BODY_BYTES;
        match self.is_too_large {
            true => self.bytes = Vec::new(),
            false => self.bytes.extend_from_slice(bytes),
        }
    }
}

impl DataCapture {
    pub(crate) fn new(settings: Settings) -> Arc<Self> {
        let rng_state = u64::from_str_radix(&store::nonce(), 16).unwrap_or_default().into();
        let (is_enabled, queue, sampled_count, written_count, lost_count) = Default::default();
        Arc::new(Self {
            settings,
            is_enabled,
            rng_state,
            queue,
            sampled_count,
            written_count,
            lost_count,
        })
    }

    /// Starts capturing, once requests come from users.
    fn enable(&self) {
        self.is_enabled.store(true, Relaxed);
    }

    /// Returns the request counts since the last call.
    pub(crate) fn take_metrics(&self) -> BTreeMap<String, f64> {
        let counts = [
            ("taken", &self.sampled_count),
            ("written", &self.written_count),
            ("lost", &self.lost_count),
        ];
        counts
            .map(|(name, counter)| (format!("capture:{name}"), counter.swap(0, Relaxed) as f64))
            .into()
    }

    /// Returns the next SplitMix64 random number. Sampling is random because taking every n-th
    /// request could capture only one of several alternating clients.
    fn next_random(&self) -> u64 {
        let mut bits = self.rng_state.fetch_add(0x9E37_79B9_7F4A_7C15, Relaxed);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }

    fn should_sample(&self) -> bool {
        self.is_enabled.load(Relaxed) && self.next_random() % 100 < self.settings.percent.into()
    }

    fn enqueue(&self, mut exchange: CapturedExchange) {
        exchange.time_ms = api::now_ms();
        let CapturedExchange { input, output, .. } = &exchange;
        let bytes = input.bytes.len() + output.bytes.len() + OVERHEAD_BYTES;
        self.sampled_count.fetch_add(1, Relaxed);

        let mut queue = lock(&self.queue);
        if input.is_too_large || output.is_too_large || queue.bytes + bytes > MAX_QUEUED_BYTES {
            self.lost_count.fetch_add(1, Relaxed);
        } else {
            queue.bytes += bytes;
            queue.exchanges.push(exchange);
        }
    }
}

/// Captures sampled invocations whose response succeeded and was fully sent.
pub(crate) async fn capture_middleware(
    State(capture): State<Arc<DataCapture>>,
    request: Request,
    next: Next,
) -> Response {
    let is_invocation = matches!(
        request.uri().path(),
        "/invocations" | "/v1/chat/completions" | "/v1/completions" | "/v1/embeddings"
    );
    let is_probe = request.headers().contains_key(gateway::PROBE_HEADER);
    let is_invocation = is_invocation || request.uri().path().ends_with("/infer");
    if !is_invocation || is_probe || !capture.should_sample() {
        return next.run(request).await;
    }

    let headers = request.headers();
    let exchange = Arc::new(Mutex::new(CapturedExchange {
        inference_id: copy_header(headers, "x-amzn-sagemaker-inference-id"),
        attributes: copy_header(headers, "x-amzn-sagemaker-custom-attributes"),
        input: CapturedPayload::from_headers(headers),
        ..CapturedExchange::default()
    }));
    let Settings { input, output, .. } = capture.settings;
    let request = request.map(|inner| match input {
        true => Body::new(CapturingBody {
            inner,
            exchange: Arc::clone(&exchange),
            response_state: None,
        }),
        false => inner,
    });

    let response = next.run(request).await;
    if !response.status().is_success() {
        return response;
    }

    let mut payload = CapturedPayload::from_headers(response.headers());
    // Monitors parse predictions, so store the model's own response without its explanations.
    let unexplained = response.extensions().get::<crate::explain::UnexplainedResponse>();
    if let Some(unexplained) = unexplained.filter(|_| output) {
        payload.content_type.clone_from(&unexplained.content_type);
        payload.append(&unexplained.body);
    }
    lock(&exchange).output = payload;

    let captures_output = output && unexplained.is_none();
    let remaining_bytes = crate::container::content_length(response.headers());
    let response_state = Some(ResponseState { capture, captures_output, remaining_bytes });
    response.map(|inner| Body::new(CapturingBody { inner, exchange, response_state }))
}

/// A body that is copied as it streams.
struct CapturingBody {
    inner: Body,
    exchange: Arc<Mutex<CapturedExchange>>,
    /// `None` for a request body.
    response_state: Option<ResponseState>,
}

struct ResponseState {
    capture: Arc<DataCapture>,
    captures_output: bool,
    /// The bytes still to come, if known. A stream's length may be known only from its header.
    remaining_bytes: Option<u64>,
}

impl HttpBody for CapturingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { inner, exchange, response_state } = &mut *self;
        let frame = ready!(Pin::new(inner).poll_frame(context));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());

        match (response_state, data) {
            (None, Some(data)) => lock(exchange).input.append(data),
            (Some(response_state), Some(data)) => {
                response_state.remaining_bytes = response_state
                    .remaining_bytes
                    .map(|remaining_bytes| remaining_bytes.saturating_sub(data.len() as u64));
                if response_state.captures_output {
                    lock(exchange).output.append(data);
                }
            }
            (Some(response_state), None) if frame.is_none() => {
                response_state.remaining_bytes = Some(0)
            }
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

impl Drop for CapturingBody {
    fn drop(&mut self) {
        // Enqueue here rather than in `poll_frame`, because the server does not poll a body of
        // known length to end-of-stream.
        let is_complete = |state: &&ResponseState| {
            state.remaining_bytes == Some(0) || self.inner.size_hint().exact() == Some(0)
        };
        if let Some(response_state) = self.response_state.as_ref().filter(is_complete) {
            response_state.capture.enqueue(std::mem::take(&mut lock(&self.exchange)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tower::Service;

    use super::*;

    #[tokio::test]
    async fn stream_is_captured_once_content_length_is_reached() {
        let capture =
            DataCapture::new(Settings { percent: 100, output: true, ..Settings::default() });
        capture.enable();
        let handler = || async {
            let chunks = futures::stream::iter(["ab", "cd"].map(Ok::<_, std::io::Error>));
            ([(header::CONTENT_LENGTH, "4")], Body::from_stream(chunks))
        };
        let layer = axum::middleware::from_fn_with_state(Arc::clone(&capture), capture_middleware);
        let mut router = axum::Router::new().fallback(handler).layer(layer);

        // The first client leaves halfway. Like the server, neither polls to end-of-stream.
        for chunks in [1, 2] {
            let request = Request::post("/invocations").body(Body::empty()).expect("valid");
            let body = router.call(request).await.expect("answers").into_body();
            assert_eq!(body.into_data_stream().take(chunks).count().await, chunks);
        }

        let exchanges = &lock(&capture.queue).exchanges;
        assert_eq!(Vec::from_iter(exchanges.iter().map(|it| &it.output.bytes[..])), [b"abcd"]);
    }

    #[test]
    fn sampling_rate_holds_for_alternating_clients() {
        let capture = DataCapture::new(Settings { percent: 50, ..Settings::default() });
        capture.rng_state.store(1, Relaxed);
        assert!(!(0..100).any(|_| capture.should_sample()), "it is not open yet");

        capture.enable();
        let mut sample_counts = [0; 2];
        (0..20_000).for_each(|turn| sample_counts[turn % 2] += u32::from(capture.should_sample()));
        assert!(
            sample_counts.iter().all(|count| (4_800..5_200).contains(count)),
            "{sample_counts:?}"
        );
    }

    #[test]
    fn exchanges_over_the_limits_count_as_lost() {
        let capture = DataCapture::new(Settings::default());
        for megabytes in [26, 20, 20, 20, 20] {
            let mut exchange = CapturedExchange::default();
            exchange.input.append(&vec![0; megabytes << 20]);
            capture.enqueue(exchange);
        }

        let counts = capture.take_metrics();
        assert_eq!((counts["capture:taken"], counts["capture:lost"]), (5.0, 2.0));
        assert_eq!(lock(&capture.queue).exchanges.len(), 3);
    }
}
