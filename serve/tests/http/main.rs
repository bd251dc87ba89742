//! Tests the HTTP server with a mock model over real sockets: formats, invalid requests, batching,
//! a full queue, streaming and graceful shutdown. `endpoint` tests several servers as the replicas
//! of an endpoint.

mod echo_model;
mod endpoint;

use std::io::Write;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use algorithms::{
    ImageInput, InferenceRequest, InferenceResponse, ModelDescriptor, Predictor, RequestError,
    TextGenerator,
};
use api::config::ServeSection;
use api::units::{ByteSize, TimeSpan};
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use serve::{LoadedModel, ModelServer, ServerOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// Nothing here takes long; a hang fails instead of blocking the run.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A gate that the model waits at, so that tests decide when it computes.
#[derive(Default)]
struct ModelGate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    is_closed: bool,
    /// The labels or prompts of each batch that has reached the gate.
    batches: Vec<Vec<String>>,
}

impl ModelGate {
    fn record_and_wait(&self, batch: Vec<String>) {
        let mut state = self.state.lock().expect("not poisoned");
        state.batches.push(batch);
        self.changed.notify_all();
        let wait_result = self
            .changed
            .wait_timeout_while(state, TEST_TIMEOUT, |s| s.is_closed)
            .expect("not poisoned");
        assert!(!wait_result.1.timed_out(), "the gate stayed shut");
    }

    fn set_closed(&self, is_closed: bool) {
        self.state.lock().expect("not poisoned").is_closed = is_closed;
        self.changed.notify_all();
    }

    fn batches(&self) -> Vec<Vec<String>> {
        self.state.lock().expect("not poisoned").batches.clone()
    }
}

/// A mock model that sums pixels, counts the bytes of images and echoes prompts. It panics on a sum
/// of 666.
struct SummingModel(Arc<ModelGate>, TextGenerator);

fn label_for(request: &InferenceRequest) -> String {
    match request {
        InferenceRequest::Image(ImageInput::Pixels { values, .. }) => {
            values.iter().sum::<f32>().to_string()
        }
        InferenceRequest::Image(ImageInput::Encoded(bytes)) => format!("{} bytes", bytes.len()),
        other => panic!("not an image: {other:?}"),
    }
}

impl Predictor for SummingModel {
    fn predict(
        &mut self,
        requests: Vec<InferenceRequest>,
    ) -> Vec<Result<InferenceResponse, RequestError>> {
        let sums: Vec<String> = requests.iter().map(label_for).collect();
        self.0.record_and_wait(sums.clone());
        assert!(!sums.contains(&"666".into()), "the number of the beast");
        let class =
            |label| InferenceResponse::Class { label, probability: 1.0, probabilities: Vec::new() };
        sums.into_iter().map(|label| Ok(class(label))).collect()
    }

    fn text_generator(&mut self) -> Option<&mut TextGenerator> {
        Some(&mut self.1)
    }

    fn request_types(&self) -> Vec<String> {
        ["application/json", "application/jsonlines", "text/csv", "text/plain", "image/*"]
            .map(String::from)
            .to_vec()
    }

    fn check(&self, request: &InferenceRequest) -> Result<(), RequestError> {
        match request {
            InferenceRequest::Image(ImageInput::Pixels { values, .. }) if values.len() != 2 => {
                Err(RequestError::Invalid(format!("found {} pixels, expected 2", values.len())))
            }
            _ => Ok(()),
        }
    }
}

struct TestServer {
    url: String,
    gate: Arc<ModelGate>,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<Result<(), serve::ServeError>>,
    client: reqwest::Client,
}

async fn start_server(config: ServeSection) -> TestServer {
    let (server, gate) = bind_server(config).await;
    spawn_server(server, gate)
}

async fn bind_server(config: ServeSection) -> (ModelServer, Arc<ModelGate>) {
    api::protocol::tls::install_crypto_provider();
    let gate = Arc::new(ModelGate::default());
    let descriptor = ModelDescriptor {
        algorithm: "summer".into(),
        version: 1,
        parameters: serde_json::Value::Null,
        responds_with_list: false,
        visualizations: Vec::new(),
        source: None,
    };
    let predictor =
        Box::new(SummingModel(Arc::clone(&gate), echo_model::create_generator(Arc::clone(&gate))));
    let model =
        LoadedModel { descriptor, predictor, sha256: "00".into(), gpu: None, dialect: None };

    let listen = "127.0.0.1:0".parse().expect("an address");
    let options = ServerOptions { listen, config, allows_other_users: false };
    let server = ModelServer::bind(options, model).await.expect("bound");
    (server, gate)
}

fn spawn_server(server: ModelServer, gate: Arc<ModelGate>) -> TestServer {
    let url = format!("http://{}", server.address());
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(server.run(shutdown.clone()));
    TestServer { url, gate, shutdown, task, client: reqwest::Client::new() }
}

/// Sends a request, and returns the response's status and body.
async fn send_request(request: reqwest::RequestBuilder) -> (u16, String) {
    let result = tokio::time::timeout(TEST_TIMEOUT, request.send()).await;
    let response = result.expect("in time").expect("an answer");
    (response.status().as_u16(), response.text().await.expect("a body"))
}

impl TestServer {
    async fn post(&self, content_type: &str, body: &str) -> (u16, String) {
        let request = self.client.post(format!("{}/invocations", self.url));
        send_request(request.header("content-type", content_type).body(body.to_owned())).await
    }

    async fn get(&self, path: &str) -> (u16, String) {
        send_request(self.client.get(format!("{}{path}", self.url))).await
    }

    /// Posts from a separate task. Aborting the task closes the connection.
    fn spawn_post(&self, body: String) -> tokio::task::JoinHandle<(u16, String)> {
        tokio::spawn(send_request(self.client.post(format!("{}/invocations", self.url)).body(body)))
    }

    /// Waits until `count` batches have reached the gate.
    async fn wait_for_batches(&self, count: usize) {
        let gate = Arc::clone(&self.gate);
        let wait_result = tokio::task::spawn_blocking(move || {
            let state = gate.state.lock().expect("not poisoned");
            let has_too_few = |s: &mut GateState| s.batches.len() < count;
            gate.changed
                .wait_timeout_while(state, TEST_TIMEOUT, has_too_few)
                .expect("not poisoned")
                .1
                .timed_out()
        });
        assert!(!wait_result.await.expect("no panic"), "no batch arrived");
    }

    /// Waits until a counter or gauge has a value.
    async fn wait_for_metric(&self, line: &str) {
        let polling = async {
            while !self.get("/metrics").await.1.lines().any(|metric_line| metric_line == line) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, polling)
            .await
            .unwrap_or_else(|_| panic!("never `{line}`"));
    }

    /// Opens a raw connection and sends `initial_data`.
    async fn connect(&self, initial_data: &str) -> TcpStream {
        let address = self.url.strip_prefix("http://").expect("a URL");
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(initial_data.as_bytes()).await.expect("sent");
        stream
    }

    async fn stop(self) {
        self.shutdown.cancel();
        let result = tokio::time::timeout(TEST_TIMEOUT, self.task).await.expect("in time");
        result.expect("no panic").expect("a clean end");
    }
}

/// Reads until `terminator` has arrived.
async fn read_until(stream: &mut TcpStream, terminator: &str) -> String {
    let mut text = Vec::new();
    let read = async {
        while !String::from_utf8_lossy(&text).contains(terminator) {
            let byte = stream.read_u8().await.expect("more to come");
            text.push(byte);
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, read).await.expect("in time");
    String::from_utf8_lossy(&text).into_owned()
}

/// Builds a body with one image for each pixel sum.
fn instances_body(sums: impl Iterator<Item = usize>) -> String {
    let pixels: Vec<String> = sums.map(|sum| format!(r#"{{"pixels":[{sum},0]}}"#)).collect();
    format!(r#"{{"instances":[{}]}}"#, pixels.join(","))
}

#[tokio::test]
async fn accepts_each_format_and_rejects_invalid_bodies() {
    let config = ServeSection { body_max: ByteSize(4096), ..ServeSection::default() };
    let server = start_server(config).await;
    let (status, body) = server.get("/ping").await;
    assert!(status == 200 && body.contains("summer"), "{status} {body}");

    let (status, body) = server.post("application/json", r#"{"pixels":[1,2]}"#).await;
    assert!(status == 200 && body.contains(r#""label":"3""#), "{status} {body}");
    let (status, body) = server.post("text/csv", "1,2\n3,4\n").await;
    assert_eq!((status, body.as_str()), (200, "3,1\n7,1\n"));
    let lines = "{\"pixels\":[1,1]}\n{\"pixels\":[2,2]}\n";
    let (status, body) = server.post("application/jsonlines", lines).await;
    assert!(status == 200 && body.lines().count() == 2, "{status} {body}");

    for (content_type, body, expected_status, expected) in [
        ("application/json", "{", 400, "not JSON"),
        ("application/json", r#"{"pixels":[1]}"#, 400, "found 1 pixels, expected 2"),
        ("text/csv", "1,2\n1\n", 400, "line 2 has 1 cells, expected 2"),
        ("application/jsonlines", "[1,2]\n[1]\n", 400, "request 2: found 1 pixels"),
        ("application/json", r#"{"prompt":"","stream":true}"#, 400, "`prompt` is empty"),
        ("application/json", r#"{"prompt":"a","max_tokens":70000}"#, 400, "at most 65536"),
        ("application/xml", "<a/>", 415, "not supported by this model"),
        ("text/csv", "1,x\n", 400, "row 1, column 2"),
    ] {
        let (status, response) = server.post(content_type, body).await;
        assert_eq!(status, expected_status, "{response}");
        let response: serde_json::Value = serde_json::from_str(&response).expect("a JSON error");
        assert!(response["error"].as_str().expect("a text").contains(expected), "{response}");
    }

    let (status, response) = server.post("text/csv", &"1,".repeat(4096)).await;
    assert!(status == 413 && response.contains("error"), "{status} {response}");
    assert_eq!(server.get("/nowhere").await.0, 404);

    let (_, metrics) = server.get("/metrics").await;
    assert!(metrics.contains("cohort_serve_responses_total{status=\"415\"} 1"), "{metrics}");
    server.stop().await;
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).expect("written to memory");
    encoder.finish().expect("written to memory")
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).expect("written to memory");
    encoder.finish().expect("written to memory")
}

#[tokio::test]
async fn bodies_are_read_as_clients_send_them() {
    let server =
        start_server(ServeSection { body_max: ByteSize(4096), ..ServeSection::default() }).await;
    let json = br#"{"pixels":[1,2]}"#.as_slice();
    let png = b"\x89PNG\r\n\x1a\n\0\0\0\x0d".as_slice();
    let utf16: Vec<u8> =
        "\u{feff}{\"pixels\":[1,2]}".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let upload = [
        b"--XX\r\nContent-Disposition: form-data; name=\"f\"; filename=\"a.png\"\r\n\r\n",
        png,
        b"\r\n--XX--\r\n",
    ]
    .concat();
    let concatenated_gzip = [gzip(b"1,2\n"), gzip(b"3,4\n")].concat();
    let gzipped = gzip(json);
    let gzip_bomb = gzip(&vec![b' '; 1 << 24]);
    let zstd = |bytes: &[u8]| zstd::encode_all(bytes, 0).expect("packed in memory");
    let label_three = r#""label":"3""#;

    for (headers, body, status, expected) in [
        // Types from the header or from the content.
        ("", json, 200, label_three),
        ("content-type: application/x-www-form-urlencoded", json, 200, label_three),
        ("content-type: application/octet-stream", png, 200, r#""label":"12 bytes""#),
        ("content-type: image/webp", png, 200, r#""label":"12 bytes""#),
        ("content-type: multipart/form-data; boundary=XX", &upload, 200, r#""label":"12 bytes""#),
        ("content-type: text/plain; charset=latin1", b"\xe9", 200, r#""text":"é""#),
        ("content-type: application/json", &utf16, 200, label_three),
        ("content-type: application/x-www-form-urlencoded", b"a=b", 400, "not JSON"),
        ("content-type: application/xml", b"<a/>", 415, "not supported by this model"),
        // Compressed.
        ("content-encoding: gzip", &gzipped, 200, label_three),
        ("content-encoding: deflate", &deflate(json), 200, label_three),
        ("content-encoding: zstd", &zstd(json), 200, label_three),
        ("content-encoding: gzip\r\ncontent-type: text/csv", &concatenated_gzip, 200, "3,1\n7,1\n"),
        ("content-encoding: gzip", &gzip_bomb, 413, "serve.body_max"),
        ("content-encoding: zstd", &zstd(&[b' '; 4097]), 413, "serve.body_max"),
        ("content-encoding: gzip", &gzipped[..gzipped.len() - 9], 400, "cannot be read"),
        ("content-encoding: gzip", json, 400, "gzip"),
        ("content-encoding: br", json, 415, "gzip, deflate, zstd"),
        ("content-type: application/json", &gzipped, 415, "`content-encoding: gzip`"),
        // Response formats.
        ("accept: text/csv", json, 200, "3,1\n"),
        ("accept: application/json\r\ncontent-type: text/csv", b"1,2", 200, "{\"predictions\":["),
        ("accept: text/html", json, 406, "application/jsonlines or text/csv"),
    ] {
        let length = body.len();
        let head = format!(
            "POST /invocations HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
             content-length: {length}\r\n{headers}\r\n\r\n"
        );
        let mut stream = server.connect(&head.replace("\r\n\r\n\r\n", "\r\n\r\n")).await;
        stream.write_all(body).await.expect("sent");

        let mut response = Vec::new();
        let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut response)).await;
        read.expect("in time").expect("a whole answer");
        let response = String::from_utf8_lossy(&response);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{headers}: {response}");
        assert!(response.contains(expected), "{headers}: {response}");
    }

    server.wait_for_metric("cohort_serve_queue_bytes 0").await;
    server.stop().await;
}

#[tokio::test]
async fn compressed_body_is_budgeted_by_decompressed_size() {
    let config = ServeSection {
        body_max: ByteSize(8 << 10),
        batch_wait: TimeSpan::millis(0),
        ..ServeSection::default()
    };
    let server = start_server(config).await;
    server.gate.set_closed(true);

    let body = format!(r#"{{"pixels":[1,0]{}}}"#, " ".repeat(5 << 10));
    let request = server.client.post(format!("{}/invocations", server.url));
    let request = request.header("content-encoding", "gzip").body(gzip(body.as_bytes()));
    let pending = tokio::spawn(request.send());
    server.wait_for_batches(1).await;
    // The body has just over 5 KiB, and the budget rounds sizes up to whole KiB.
    server.wait_for_metric("cohort_serve_queue_bytes 6144").await;

    server.gate.set_closed(false);
    assert_eq!(pending.await.expect("no panic").expect("an answer").status(), 200);
    server.stop().await;
}

#[tokio::test]
async fn queued_requests_are_batched_and_overflow_is_rejected() {
    let config =
        ServeSection { queue_max: 3, batch_wait: TimeSpan::millis(0), ..ServeSection::default() };
    let server = start_server(config).await;
    server.gate.set_closed(true);

    let post_pixel = |n: usize| server.spawn_post(format!(r#"{{"pixels":[{n},0]}}"#));
    let first = post_pixel(0);
    server.wait_for_batches(1).await;

    // The first request blocks the model at the gate. Three more fill the queue, in any order.
    let mut pending: Vec<_> = (1..4).map(&post_pixel).collect();
    server.wait_for_metric("cohort_serve_queue_depth 3").await;
    let (status, body) = server.post("application/json", r#"{"pixels":[9,0]}"#).await;
    assert!(status == 503 && body.contains("queue is full"), "{status} {body}");

    // A client that disconnects frees its queue slot, even though the model is still busy.
    pending.remove(0).abort();
    server.wait_for_metric("cohort_serve_abandoned_total 1").await;
    // Each of the four bodies counts as 1 KiB, because the budget rounds up.
    assert!(server.get("/metrics").await.1.contains("cohort_serve_queue_bytes 4096"));
    let two_kib_body = format!(r#"{{"pixels":[4,0]{}}}"#, " ".repeat(1500));
    pending.push(server.spawn_post(two_kib_body));
    server.wait_for_metric("cohort_serve_queue_bytes 5120").await;

    server.gate.set_closed(false);
    pending.push(first);
    for response in pending {
        assert_eq!(response.await.expect("no panic").0, 200);
    }
    let sizes: Vec<usize> = server.gate.batches().iter().map(Vec::len).collect();
    assert_eq!(sizes, [1, 3], "the three that waited were one batch");
    server.stop().await;
}

#[tokio::test]
async fn an_abandoned_body_is_computed_no_further() {
    let config =
        ServeSection { batch_max: 4, batch_wait: TimeSpan::millis(0), ..ServeSection::default() };
    let server = start_server(config).await;
    server.gate.set_closed(true);

    let large_request = server.spawn_post(instances_body(0..1024));
    server.wait_for_batches(1).await;
    large_request.abort();
    server.wait_for_metric("cohort_serve_abandoned_total 1").await;

    let small_request = server.spawn_post(r#"{"pixels":[7,0]}"#.into());
    server.wait_for_metric("cohort_serve_queue_depth 1").await;
    server.gate.set_closed(false);
    assert_eq!(small_request.await.expect("no panic").0, 200);
    assert_eq!(server.gate.batches(), [vec!["0", "1", "2", "3"], vec!["7"]]);
    server.wait_for_metric("cohort_serve_queue_bytes 0").await;

    // Running generations stop at the next step, and waiting ones never start.
    server.gate.set_closed(true);
    let prompts = r#"{"instances":["endless","endless","endless","endless","never"]}"#;
    let large_request = server.spawn_post(prompts.into());
    server.wait_for_batches(3).await;
    large_request.abort();
    server.wait_for_metric("cohort_serve_abandoned_total 2").await;
    server.gate.set_closed(false);
    let (status, body) = server.post("application/json", r#"{"prompt":"next"}"#).await;
    assert!(status == 200 && body.contains(r#""text":"next""#), "{status} {body}");
    assert_eq!(server.gate.batches()[2..], [vec!["endless"; 4], vec!["next"]]);
    server.stop().await;
}

#[tokio::test]
async fn a_large_body_shares_the_model_with_small_ones() {
    let config =
        ServeSection { batch_max: 4, batch_wait: TimeSpan::millis(0), ..ServeSection::default() };
    let server = start_server(config).await;
    server.gate.set_closed(true);

    let large_request = server.spawn_post(instances_body(0..9));
    server.wait_for_batches(1).await;
    let small_request = server.spawn_post(instances_body(70..72));
    let invalid_request = server.spawn_post(r#"{"pixels":[1,2,3]}"#.into());
    server.wait_for_metric("cohort_serve_queue_depth 2").await;

    server.gate.set_closed(false);
    let (status, body) = large_request.await.expect("no panic");
    let labels: Vec<usize> =
        (0..9).filter(|n| body.contains(&format!(r#""label":"{n}""#))).collect();
    assert_eq!((status, labels.len()), (200, 9), "{body}");
    assert_eq!(small_request.await.expect("no panic").0, 200);
    assert_eq!(invalid_request.await.expect("no panic").0, 400);
    let expected = [vec!["0", "1", "2", "3"], vec!["70", "71", "4", "5"], vec!["6", "7", "8"]];
    assert_eq!(server.gate.batches(), expected, "the small body went first, with a share each");
    server.stop().await;
}

#[tokio::test]
async fn response_names_the_adapter_used() {
    let server = start_server(ServeSection::default()).await;
    for (fields, expected) in [
        (r#""model": "shop""#, "shop"),
        (r#""model": "base""#, "base"),
        (r#""model": "shpo""#, "default"),
        (r#""model": "base", "adapter": "shop""#, "shop"),
    ] {
        let request = server.client.post(format!("{}/v1/completions", server.url));
        let response = request.body(format!(r#"{{"prompt": "a", {fields}}}"#)).send().await;
        let body = response.expect("an answer").text().await.expect("a body");
        assert!(body.contains(&format!(r#""model":"{expected}""#)), "{fields}: {body}");
    }

    for (path, key) in
        [("v1/completions", "model"), ("v1/completions", "adapter"), ("invocations", "adapter")]
    {
        let request = server.client.post(format!("{}/{path}", server.url));
        let response = request.body(format!(r#"{{"prompt": "a", "{key}": "bank"}}"#)).send().await;
        let response = response.expect("an answer");
        assert_eq!(response.status(), 404, "{path} {key}");
        assert!(response.text().await.expect("a body").contains("`bank` has been removed"));
    }

    let model_response = server.client.get(format!("{}/v1/models/bank", server.url)).send().await;
    assert_eq!(model_response.expect("an answer").status(), 404);
    server.stop().await;
}

#[tokio::test]
async fn generations_time_out_waiting_for_cache_space() {
    // The mock's cache pages are one byte each.
    let cache_size = ByteSize(2);
    let queue_wait = TimeSpan::millis(0);
    let server =
        start_server(ServeSection { cache_size, queue_wait, ..ServeSection::default() }).await;
    let (status, body) = server.post("text/plain", "a").await;
    assert!(
        status == 400 && body.contains("64 tokens, but this server's cache holds 32"),
        "{body}"
    );

    server.gate.set_closed(true);
    let long_prompt = r#"{"prompt":"more than one page","max_tokens":4}"#;
    let first = server.spawn_post(format!(r#"{{"instances":[{long_prompt},{long_prompt}]}}"#));
    server.wait_for_batches(1).await;

    let late_request =
        server.client.post(format!("{}/invocations", server.url)).body(long_prompt).send();
    let late_request = tokio::spawn(late_request);
    server.wait_for_metric("cohort_serve_queue_depth 2").await;

    server.gate.set_closed(false);
    let late_response = late_request.await.expect("no panic").expect("an answer");
    assert!(
        late_response.status() == 503 && late_response.headers().contains_key("retry-after"),
        "{late_response:?}"
    );
    let (status, body) = first.await.expect("no panic");
    assert_eq!((status, body.matches(r#""more""#).count()), (200, 2), "it had begun: {body}");
    server.wait_for_metric(r#"cohort_serve_cache_pages{state="used"} 0"#).await;
    server.stop().await;
}

#[tokio::test]
async fn bodies_over_the_byte_budget_are_rejected_unread() {
    let config = ServeSection {
        body_max: ByteSize(4 << 10),
        queue_bytes: ByteSize(8 << 10),
        ..ServeSection::default()
    };
    let server = start_server(config).await;
    server.gate.set_closed(true);

    let body = instances_body(100..300);
    assert!((3073..=4096).contains(&body.len()), "{} bytes, four units", body.len());
    let first = server.spawn_post(body.clone());
    server.wait_for_batches(1).await;
    let second = server.spawn_post(body.clone());
    server.wait_for_metric("cohort_serve_queue_bytes 8192").await;

    let (status, response) = server.post("application/json", r#"{"pixels":[9,0]}"#).await;
    assert!(status == 503 && response.contains("serve.queue_bytes"), "{status} {response}");

    // With `Expect: 100-continue`, the rejection comes before the body is sent, even if its length
    // is unknown.
    for length in ["content-length: 4000", "transfer-encoding: chunked"] {
        let head = format!(
            "POST /invocations HTTP/1.1\r\nhost: x\r\n{length}\r\nexpect: 100-continue\r\n\r\n"
        );
        let response = read_until(&mut server.connect(&head).await, "\r\n\r\n").await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        assert!(response.contains("retry-after: 1"), "{response}");
    }

    server.gate.set_closed(false);
    assert_eq!(first.await.expect("no panic").0, 200);
    assert_eq!(second.await.expect("no panic").0, 200);
    server.wait_for_metric("cohort_serve_queue_bytes 0").await;
    assert_eq!(server.post("application/json", &body).await.0, 200, "there is room again");
    server.stop().await;
}

#[tokio::test]
async fn gpu_oom_fails_one_request_and_gpu_failure_stops_the_server() {
    let server = start_server(ServeSection::default()).await;
    for (prompt, expected, text) in [
        ("too long", 500, "out of memory"),
        ("short", 200, "short"),
        ("fault", 500, "the GPU has failed in attention: ECC"),
    ] {
        let (status, body) = server.post("text/plain", prompt).await;
        assert!(status == expected && body.contains(text), "{status} {body}");
    }

    let result = tokio::time::timeout(TEST_TIMEOUT, server.task).await.expect("in time");
    let error = result.expect("no panic").expect_err("the process must fail");
    assert!(error.to_string().contains("failed in attention"), "{error}");
}

#[tokio::test]
async fn model_panic_stops_the_server() {
    let server = start_server(ServeSection::default()).await;
    server.gate.set_closed(true);
    let fatal_request = server.spawn_post(r#"{"pixels":[666,0]}"#.into());
    server.wait_for_batches(1).await;
    let pending = server.spawn_post(r#"{"pixels":[1,0]}"#.into());
    server.wait_for_metric("cohort_serve_queue_depth 1").await;

    // An unfinished upload keeps the server alive while the test queries it.
    let head = "POST /invocations HTTP/1.1\r\nhost: x\r\ncontent-length: 16\r\n\
                expect: 100-continue\r\n\r\n";
    let mut upload = server.connect(head).await;
    read_until(&mut upload, "100 Continue\r\n\r\n").await;
    server.gate.set_closed(false);

    let (status, body) = fatal_request.await.expect("no panic");
    assert!(status == 500 && body.contains("the model failed"), "{status} {body}");
    let (status, body) = pending.await.expect("no panic");
    assert!(status == 503 && body.contains("stopping"), "{status} {body}");
    let (status, body) = server.get("/ping").await;
    assert!(status == 500 && body.contains("the number of the beast"), "{status} {body}");
    assert!(!server.task.is_finished(), "the upload still runs");
    upload.write_all(br#"{"pixels":[1,0]}"#).await.expect("sent");
    let response = read_until(&mut upload, "\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");

    let result = tokio::time::timeout(TEST_TIMEOUT, server.task).await.expect("in time");
    let error = result.expect("no panic").expect_err("the process must fail");
    assert!(error.to_string().contains("panicked: the number of the beast"), "{error}");
    assert_eq!(error.exit_class(), api::ExitClass::Internal);
}

#[tokio::test]
async fn a_stream_that_is_not_read_does_not_delay_others() {
    let server = start_server(ServeSection::default()).await;
    // `flood` generates 1 MiB per token, so the response far exceeds the socket buffers.
    let body = r#"{"prompt":"flood","max_tokens":64,"stream":true}"#;
    let length = body.len();
    let head = format!("POST /invocations HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n");
    let mut stalled_client = server.connect(&format!("{head}{body}")).await;
    server.wait_for_batches(1).await;

    let (status, body) = server.post("application/json", r#"{"prompt":"next"}"#).await;
    assert!(status == 200 && body.contains(r#""text":"next""#), "{status} {body}");

    // A slow reader still receives everything.
    let text = read_until(&mut stalled_client, "\r\n\r\n").await;
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    let mut rest = Vec::new();
    let mut chunk = vec![0; 1 << 20];
    let read = async {
        while !rest.ends_with(b"[DONE]\n\n\r\n0\r\n\r\n") {
            let count = stalled_client.read(&mut chunk).await.expect("more to come");
            assert!(count > 0, "the stream was cut off");
            rest.extend_from_slice(&chunk[..count]);
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, read).await.expect("in time");
    assert!(rest.len() > 64 << 20, "{} bytes", rest.len());
    server.stop().await;
}

#[tokio::test]
async fn text_is_streamed_and_running_requests_finish_at_shutdown() {
    let server = start_server(ServeSection::default()).await;
    let (status, body) = server.post("application/json", r#"{"prompt":"hi","stream":true}"#).await;
    assert_eq!(status, 200);
    let data: Vec<&str> = body.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
    assert_eq!(data[..2], [r#"{"text":"h"}"#, r#"{"text":"i"}"#], "{body}");
    assert_eq!(data.last(), Some(&"[DONE]"), "{body}");

    let messages = r#"{"messages":[{"role":"user","content":"yo"}]}"#;
    let (status, body) = server.post("application/json", messages).await;
    assert!(status == 200 && body.contains(r#""text":"yo""#), "{status} {body}");

    server.gate.set_closed(true);
    let batch_count = server.gate.batches().len();
    let in_flight = server.spawn_post(r#"{"pixels":[5,5]}"#.into());
    server.wait_for_batches(batch_count + 1).await;
    server.shutdown.cancel();
    server.gate.set_closed(false);
    assert_eq!(in_flight.await.expect("no panic").0, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_unix_user_is_refused() {
    use std::os::unix::process::CommandExt;

    const NOBODY: u32 = 65_534;
    if !nix::unistd::geteuid().is_root() {
        eprintln!("SKIPPED: only root can connect as another user");
        return;
    }
    let server = start_server(ServeSection::default()).await;
    assert_eq!(server.get("/ping").await.0, 200);

    let port = server.url.rsplit(':').next().expect("a port");
    let script = format!(
        r"exec 3<>/dev/tcp/127.0.0.1/{port}
          printf 'GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n' >&3
          head -n 1 <&3"
    );
    let mut command = std::process::Command::new("/bin/bash");
    command.args(["-c", &script]).current_dir("/").uid(NOBODY);
    let output = tokio::task::spawn_blocking(move || command.output()).await.expect("joined");
    let output = output.expect("bash runs");
    assert!(output.stdout.starts_with(b"HTTP/1.1 403"), "{output:?}");
}
