//! Tests of the HTTP server with a small model: formats, mistakes, batching, a full queue,
//! streaming and graceful shutdown, all over real sockets. `endpoint` tests several servers as the
//! replicas of an endpoint.

mod endpoint;
mod speller;

use std::io::Write;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use algorithms::{ImageInput, ModelDescriptor, Predictor, Request, RequestError, Response, Writer};
use api::config::ServeSection;
use api::units::{ByteSize, Span};
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use serve::{LoadedModel, Server, ServerOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// Nothing here takes long; a hang fails instead of blocking the run.
const GUARD: Duration = Duration::from_secs(30);

/// A gate that the model waits at, so that tests decide when it computes.
#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    shut: bool,
    /// The sums, or the prompt, of everything that came to the gate.
    batches: Vec<Vec<String>>,
}

impl Gate {
    fn pass(&self, batch: Vec<String>) {
        let mut state = self.state.lock().expect("not poisoned");
        state.batches.push(batch);
        self.changed.notify_all();
        let waited =
            self.changed.wait_timeout_while(state, GUARD, |s| s.shut).expect("not poisoned");
        assert!(!waited.1.timed_out(), "the gate stayed shut");
    }

    fn set_shut(&self, shut: bool) {
        self.state.lock().expect("not poisoned").shut = shut;
        self.changed.notify_all();
    }

    fn batches(&self) -> Vec<Vec<String>> {
        self.state.lock().expect("not poisoned").batches.clone()
    }
}

/// Sums pixels, counts the bytes of pictures, spells prompts letter by letter. It fails on a sum of
/// 666.
struct Summer(Arc<Gate>, Writer);

fn sum(request: &Request) -> String {
    match request {
        Request::Image(ImageInput::Pixels { values, .. }) => values.iter().sum::<f32>().to_string(),
        Request::Image(ImageInput::Encoded(bytes)) => format!("{} bytes", bytes.len()),
        other => panic!("no image: {other:?}"),
    }
}

impl Predictor for Summer {
    fn predict(&mut self, requests: Vec<Request>) -> Vec<Result<Response, RequestError>> {
        let sums: Vec<String> = requests.iter().map(sum).collect();
        self.0.pass(sums.clone());
        assert!(!sums.contains(&"666".into()), "the number of the beast");
        let class = |label| Response::Class { label, probability: 1.0, probabilities: Vec::new() };
        sums.into_iter().map(|label| Ok(class(label))).collect()
    }

    fn writer(&mut self) -> Option<&mut Writer> {
        Some(&mut self.1)
    }

    fn request_types(&self) -> Vec<String> {
        ["application/json", "application/jsonlines", "text/csv", "text/plain", "image/*"]
            .map(String::from)
            .to_vec()
    }

    fn check(&self, request: &Request) -> Result<(), RequestError> {
        match request {
            Request::Image(ImageInput::Pixels { values, .. }) if values.len() != 2 => {
                Err(RequestError::Invalid(format!("found {} pixels, expected 2", values.len())))
            }
            _ => Ok(()),
        }
    }
}

struct Running {
    url: String,
    gate: Arc<Gate>,
    shutdown: CancellationToken,
    server: tokio::task::JoinHandle<Result<(), serve::ServeError>>,
    client: reqwest::Client,
}

async fn start(section: ServeSection) -> Running {
    let (server, gate) = bind(section).await;
    run(server, gate)
}

async fn bind(section: ServeSection) -> (Server, Arc<Gate>) {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let gate = Arc::new(Gate::default());
    let descriptor = ModelDescriptor {
        algorithm: "summer".into(),
        version: 1,
        parameters: serde_json::Value::Null,
        answers_with_list: false,
        pictures: Vec::new(),
        source: None,
    };
    let predictor = Box::new(Summer(Arc::clone(&gate), speller::writer(Arc::clone(&gate))));
    let model =
        LoadedModel { descriptor, predictor, sha256: "00".into(), gpu: None, dialect: None };
    let listen = "127.0.0.1:0".parse().expect("an address");
    let server = Server::bind(ServerOptions { listen, section }, model).await.expect("bound");
    (server, gate)
}

fn run(server: Server, gate: Arc<Gate>) -> Running {
    let url = format!("http://{}", server.address());
    let shutdown = CancellationToken::new();
    let server = tokio::spawn(server.run(shutdown.clone()));
    Running { url, gate, shutdown, server, client: reqwest::Client::new() }
}

/// Sends a request; the status and the body of the answer.
async fn answer(request: reqwest::RequestBuilder) -> (u16, String) {
    let sent = tokio::time::timeout(GUARD, request.send()).await;
    let answer = sent.expect("in time").expect("an answer");
    (answer.status().as_u16(), answer.text().await.expect("a body"))
}

impl Running {
    async fn post(&self, content_type: &str, body: &str) -> (u16, String) {
        let request = self.client.post(format!("{}/invocations", self.url));
        answer(request.header("content-type", content_type).body(body.to_owned())).await
    }

    async fn get(&self, path: &str) -> (u16, String) {
        answer(self.client.get(format!("{}{path}", self.url))).await
    }

    /// Posts from a task of its own, which can be aborted: then the connection closes.
    fn ask(&self, body: String) -> tokio::task::JoinHandle<(u16, String)> {
        tokio::spawn(answer(self.client.post(format!("{}/invocations", self.url)).body(body)))
    }

    /// Waits until so many batches have come to the gate.
    async fn wait_for_batches(&self, count: usize) {
        let gate = Arc::clone(&self.gate);
        let waited = tokio::task::spawn_blocking(move || {
            let state = gate.state.lock().expect("not poisoned");
            let few = |s: &mut GateState| s.batches.len() < count;
            gate.changed.wait_timeout_while(state, GUARD, few).expect("not poisoned").1.timed_out()
        });
        assert!(!waited.await.expect("no panic"), "no batch arrived");
    }

    /// Waits until a counter or gauge has a value.
    async fn wait_for_metric(&self, line: &str) {
        let seen = async {
            while !self.get("/metrics").await.1.lines().any(|found| found == line) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(GUARD, seen).await.unwrap_or_else(|_| panic!("never `{line}`"));
    }

    /// A connection of its own, with something already sent on it.
    async fn connect(&self, sent: &str) -> TcpStream {
        let address = self.url.strip_prefix("http://").expect("a URL");
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(sent.as_bytes()).await.expect("sent");
        stream
    }

    async fn stop(self) {
        self.shutdown.cancel();
        let ended = tokio::time::timeout(GUARD, self.server).await.expect("in time");
        ended.expect("no panic").expect("a clean end");
    }
}

/// Reads until the end of a text has arrived.
async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = Vec::new();
    let read = async {
        while !String::from_utf8_lossy(&text).contains(end) {
            let byte = stream.read_u8().await.expect("more to come");
            text.push(byte);
        }
    };
    tokio::time::timeout(GUARD, read).await.expect("in time");
    String::from_utf8_lossy(&text).into_owned()
}

/// A body of several images with the sums given.
fn instances(sums: impl Iterator<Item = usize>) -> String {
    let pixels: Vec<String> = sums.map(|sum| format!(r#"{{"pixels":[{sum},0]}}"#)).collect();
    format!(r#"{{"instances":[{}]}}"#, pixels.join(","))
}

#[tokio::test]
async fn forms_and_mistakes() {
    let section = ServeSection { body_max: ByteSize(4096), ..ServeSection::default() };
    let running = start(section).await;
    let (status, body) = running.get("/ping").await;
    assert!(status == 200 && body.contains("summer"), "{status} {body}");

    let (status, body) = running.post("application/json", r#"{"pixels":[1,2]}"#).await;
    assert!(status == 200 && body.contains(r#""label":"3""#), "{status} {body}");
    let (status, body) = running.post("text/csv", "1,2\n3,4\n").await;
    assert_eq!((status, body.as_str()), (200, "3,1\n7,1\n"));
    let lines = "{\"pixels\":[1,1]}\n{\"pixels\":[2,2]}\n";
    let (status, body) = running.post("application/jsonlines", lines).await;
    assert!(status == 200 && body.lines().count() == 2, "{status} {body}");

    for (content_type, body, expected_status, expected) in [
        ("application/json", "{", 400, "not JSON"),
        ("application/json", r#"{"pixels":[1]}"#, 400, "found 1 pixels, expected 2"),
        ("text/csv", "1,2\n1\n", 400, "line 2 has 1 cells, expected 2"),
        ("application/jsonlines", "[1,2]\n[1]\n", 400, "request 2: found 1 pixels"),
        ("application/json", r#"{"prompt":"","stream":true}"#, 400, "`prompt` is empty"),
        ("application/json", r#"{"prompt":"a","max_tokens":70000}"#, 400, "at most 65536"),
        ("application/xml", "<a/>", 415, "not one this model reads"),
        ("text/csv", "1,x\n", 400, "row 1, column 2"),
    ] {
        let (status, answer) = running.post(content_type, body).await;
        assert_eq!(status, expected_status, "{answer}");
        let answer: serde_json::Value = serde_json::from_str(&answer).expect("a JSON error");
        assert!(answer["error"].as_str().expect("a text").contains(expected), "{answer}");
    }
    let (status, answer) = running.post("text/csv", &"1,".repeat(4096)).await;
    assert!(status == 413 && answer.contains("error"), "{status} {answer}");
    assert_eq!(running.get("/nowhere").await.0, 404);

    let (_, metrics) = running.get("/metrics").await;
    assert!(metrics.contains("cohort_serve_responses_total{status=\"415\"} 1"), "{metrics}");
    running.stop().await;
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::default());
    packed.write_all(bytes).expect("written to memory");
    packed.finish().expect("written to memory")
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut packed = ZlibEncoder::new(Vec::new(), Compression::default());
    packed.write_all(bytes).expect("written to memory");
    packed.finish().expect("written to memory")
}

#[tokio::test]
async fn bodies_are_read_as_clients_send_them() {
    let running = start(ServeSection { body_max: ByteSize(4096), ..ServeSection::default() }).await;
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
    let two_members = [gzip(b"1,2\n"), gzip(b"3,4\n")].concat();
    let packed = gzip(json);
    let bomb = gzip(&vec![b' '; 1 << 24]);
    let zstd = |bytes: &[u8]| zstd::encode_all(bytes, 0).expect("packed in memory");
    let three = r#""label":"3""#;

    for (headers, body, status, expected) in [
        // Types from the header or from the content.
        ("", json, 200, three),
        ("content-type: application/x-www-form-urlencoded", json, 200, three),
        ("content-type: application/octet-stream", png, 200, r#""label":"12 bytes""#),
        ("content-type: image/webp", png, 200, r#""label":"12 bytes""#),
        ("content-type: multipart/form-data; boundary=XX", &upload, 200, r#""label":"12 bytes""#),
        ("content-type: text/plain; charset=latin1", b"\xe9", 200, r#""text":"é""#),
        ("content-type: application/json", &utf16, 200, three),
        ("content-type: application/x-www-form-urlencoded", b"a=b", 400, "not JSON"),
        ("content-type: application/xml", b"<a/>", 415, "not one this model reads"),
        // Compressed.
        ("content-encoding: gzip", &packed, 200, three),
        ("content-encoding: deflate", &deflate(json), 200, three),
        ("content-encoding: zstd", &zstd(json), 200, three),
        ("content-encoding: gzip\r\ncontent-type: text/csv", &two_members, 200, "3,1\n7,1\n"),
        ("content-encoding: gzip", &bomb, 413, "serve.body_max"),
        ("content-encoding: zstd", &zstd(&[b' '; 4097]), 413, "serve.body_max"),
        ("content-encoding: gzip", &packed[..packed.len() - 9], 400, "cannot be read"),
        ("content-encoding: gzip", json, 400, "gzip"),
        ("content-encoding: br", json, 415, "gzip, deflate, zstd"),
        ("content-type: application/json", &packed, 415, "`content-encoding: gzip`"),
        // Answers.
        ("accept: text/csv", json, 200, "3,1\n"),
        ("accept: application/json\r\ncontent-type: text/csv", b"1,2", 200, "{\"predictions\":["),
        ("accept: text/html", json, 406, "application/jsonlines or text/csv"),
    ] {
        let length = body.len();
        let head = format!(
            "POST /invocations HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
             content-length: {length}\r\n{headers}\r\n\r\n"
        );
        let mut stream = running.connect(&head.replace("\r\n\r\n\r\n", "\r\n\r\n")).await;
        stream.write_all(body).await.expect("sent");
        let mut answer = Vec::new();
        let read = tokio::time::timeout(GUARD, stream.read_to_end(&mut answer)).await;
        read.expect("in time").expect("a whole answer");
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{headers}: {answer}");
        assert!(answer.contains(expected), "{headers}: {answer}");
    }
    running.wait_for_metric("cohort_serve_queue_bytes 0").await;
    running.stop().await;
}

#[tokio::test]
async fn a_compressed_body_takes_the_share_of_its_unpacked_bytes() {
    let section = ServeSection {
        body_max: ByteSize(8 << 10),
        batch_wait: Span::millis(0),
        ..ServeSection::default()
    };
    let running = start(section).await;
    running.gate.set_shut(true);
    let body = format!(r#"{{"pixels":[1,0]{}}}"#, " ".repeat(5 << 10));
    let request = running.client.post(format!("{}/invocations", running.url));
    let request = request.header("content-encoding", "gzip").body(gzip(body.as_bytes()));
    let waiting = tokio::spawn(request.send());
    running.wait_for_batches(1).await;
    running.wait_for_metric("cohort_serve_queue_bytes 6144").await;
    running.gate.set_shut(false);
    assert_eq!(waiting.await.expect("no panic").expect("an answer").status(), 200);
    running.stop().await;
}

#[tokio::test]
async fn waiting_requests_are_computed_together_and_a_full_queue_is_refused() {
    let section =
        ServeSection { queue_max: 3, batch_wait: Span::millis(0), ..ServeSection::default() };
    let running = start(section).await;
    running.gate.set_shut(true);
    let ask = |n: usize| running.ask(format!(r#"{{"pixels":[{n},0]}}"#));
    let first = ask(0);
    running.wait_for_batches(1).await;
    // The model holds the first; three more fill the queue, in any order of arrival.
    let mut waiting: Vec<_> = (1..4).map(&ask).collect();
    running.wait_for_metric("cohort_serve_queue_depth 3").await;
    let (status, body) = running.post("application/json", r#"{"pixels":[9,0]}"#).await;
    assert!(status == 503 && body.contains("queue is full"), "{status} {body}");
    // One of them leaves: its place is free although the model is still busy.
    waiting.remove(0).abort();
    running.wait_for_metric("cohort_serve_abandoned_total 1").await;
    assert!(running.get("/metrics").await.1.contains("cohort_serve_queue_bytes 4096"));
    let two_units = format!(r#"{{"pixels":[4,0]{}}}"#, " ".repeat(1500));
    waiting.push(running.ask(two_units));
    running.wait_for_metric("cohort_serve_queue_bytes 5120").await;
    running.gate.set_shut(false);
    waiting.push(first);
    for answer in waiting {
        assert_eq!(answer.await.expect("no panic").0, 200);
    }
    let sizes: Vec<usize> = running.gate.batches().iter().map(Vec::len).collect();
    assert_eq!(sizes, [1, 3], "the three that waited were one batch");
    running.stop().await;
}

#[tokio::test]
async fn an_abandoned_body_is_computed_no_further() {
    let section =
        ServeSection { batch_max: 4, batch_wait: Span::millis(0), ..ServeSection::default() };
    let running = start(section).await;
    running.gate.set_shut(true);
    let large = running.ask(instances(0..1024));
    running.wait_for_batches(1).await;
    large.abort();
    running.wait_for_metric("cohort_serve_abandoned_total 1").await;
    let small = running.ask(r#"{"pixels":[7,0]}"#.into());
    running.wait_for_metric("cohort_serve_queue_depth 1").await;
    running.gate.set_shut(false);
    assert_eq!(small.await.expect("no panic").0, 200);
    assert_eq!(running.gate.batches(), [vec!["0", "1", "2", "3"], vec!["7"]]);
    running.wait_for_metric("cohort_serve_queue_bytes 0").await;

    // A text ends at the next step, and those that wait are not begun.
    running.gate.set_shut(true);
    let texts = r#"{"instances":["endless","endless","endless","endless","never"]}"#;
    let large = running.ask(texts.into());
    running.wait_for_batches(3).await;
    large.abort();
    running.wait_for_metric("cohort_serve_abandoned_total 2").await;
    running.gate.set_shut(false);
    let (status, body) = running.post("application/json", r#"{"prompt":"next"}"#).await;
    assert!(status == 200 && body.contains(r#""text":"next""#), "{status} {body}");
    assert_eq!(running.gate.batches()[2..], [vec!["endless"; 4], vec!["next"]]);
    running.stop().await;
}

#[tokio::test]
async fn a_large_body_shares_the_model_with_small_ones() {
    let section =
        ServeSection { batch_max: 4, batch_wait: Span::millis(0), ..ServeSection::default() };
    let running = start(section).await;
    running.gate.set_shut(true);
    let large = running.ask(instances(0..9));
    running.wait_for_batches(1).await;
    let small = running.ask(instances(70..72));
    let bad = running.ask(r#"{"pixels":[1,2,3]}"#.into());
    running.wait_for_metric("cohort_serve_queue_depth 2").await;
    running.gate.set_shut(false);
    let (status, body) = large.await.expect("no panic");
    let labels: Vec<usize> =
        (0..9).filter(|n| body.contains(&format!(r#""label":"{n}""#))).collect();
    assert_eq!((status, labels.len()), (200, 9), "{body}");
    assert_eq!(small.await.expect("no panic").0, 200);
    assert_eq!(bad.await.expect("no panic").0, 400);
    let expected = [vec!["0", "1", "2", "3"], vec!["70", "71", "4", "5"], vec!["6", "7", "8"]];
    assert_eq!(running.gate.batches(), expected, "the small body went first, with a share each");
    running.stop().await;
}

#[tokio::test]
async fn an_answer_names_the_adapter_that_has_written_it() {
    let running = start(ServeSection::default()).await;
    for (names, expected) in [
        (r#""model": "shop""#, "shop"),
        (r#""model": "base""#, "base"),
        (r#""model": "shpo""#, "default"),
        (r#""model": "base", "adapter": "shop""#, "shop"),
    ] {
        let request = running.client.post(format!("{}/v1/completions", running.url));
        let answer = request.body(format!(r#"{{"prompt": "a", {names}}}"#)).send().await;
        let body = answer.expect("an answer").text().await.expect("a body");
        assert!(body.contains(&format!(r#""model":"{expected}""#)), "{names}: {body}");
    }
    for (path, key) in
        [("v1/completions", "model"), ("v1/completions", "adapter"), ("invocations", "adapter")]
    {
        let request = running.client.post(format!("{}/{path}", running.url));
        let answer = request.body(format!(r#"{{"prompt": "a", "{key}": "bank"}}"#)).send().await;
        let answer = answer.expect("an answer");
        assert_eq!(answer.status(), 404, "{path} {key}");
        assert!(answer.text().await.expect("a body").contains("`bank` has been removed"));
    }
    let shown = running.client.get(format!("{}/v1/models/bank", running.url)).send().await;
    assert_eq!(shown.expect("an answer").status(), 404);
    running.stop().await;
}

#[tokio::test]
async fn texts_wait_for_the_cache_and_then_are_refused() {
    // A page of the speller has one byte.
    let (cache_size, queue_wait) = (ByteSize(2), Span::millis(0));
    let running = start(ServeSection { cache_size, queue_wait, ..ServeSection::default() }).await;
    let (status, body) = running.post("text/plain", "a").await;
    assert!(status == 400 && body.contains("64 tokens, but this server's holds 32"), "{body}");
    running.gate.set_shut(true);
    let long = r#"{"prompt":"more than one page","max_tokens":4}"#;
    let first = running.ask(format!(r#"{{"instances":[{long},{long}]}}"#));
    running.wait_for_batches(1).await;
    let late = running.client.post(format!("{}/invocations", running.url)).body(long).send();
    let late = tokio::spawn(late);
    running.wait_for_metric("cohort_serve_queue_depth 2").await;
    running.gate.set_shut(false);
    let late = late.await.expect("no panic").expect("an answer");
    assert!(late.status() == 503 && late.headers().contains_key("retry-after"), "{late:?}");
    let (status, body) = first.await.expect("no panic");
    assert_eq!((status, body.matches(r#""more""#).count()), (200, 2), "it had begun: {body}");
    running.wait_for_metric(r#"cohort_serve_cache_pages{state="used"} 0"#).await;
    running.stop().await;
}

#[tokio::test]
async fn bodies_beyond_the_byte_budget_are_refused_before_they_are_read() {
    let section = ServeSection {
        body_max: ByteSize(4 << 10),
        queue_bytes: ByteSize(8 << 10),
        ..ServeSection::default()
    };
    let running = start(section).await;
    running.gate.set_shut(true);
    let body = instances(100..300);
    assert!((3073..=4096).contains(&body.len()), "{} bytes, four units", body.len());
    let first = running.ask(body.clone());
    running.wait_for_batches(1).await;
    let second = running.ask(body.clone());
    running.wait_for_metric("cohort_serve_queue_bytes 8192").await;

    let (status, answer) = running.post("application/json", r#"{"pixels":[9,0]}"#).await;
    assert!(status == 503 && answer.contains("serve.queue_bytes"), "{status} {answer}");
    // A client that asks first gets the answer before it sends the body, even if the length is
    // unknown.
    for length in ["content-length: 4000", "transfer-encoding: chunked"] {
        let head = format!(
            "POST /invocations HTTP/1.1\r\nhost: x\r\n{length}\r\nexpect: 100-continue\r\n\r\n"
        );
        let answer = read_until(&mut running.connect(&head).await, "\r\n\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
        assert!(answer.contains("retry-after: 1"), "{answer}");
    }
    running.gate.set_shut(false);
    assert_eq!(first.await.expect("no panic").0, 200);
    assert_eq!(second.await.expect("no panic").0, 200);
    running.wait_for_metric("cohort_serve_queue_bytes 0").await;
    assert_eq!(running.post("application/json", &body).await.0, 200, "there is room again");
    running.stop().await;
}

#[tokio::test]
async fn a_full_gpu_fails_one_request_and_a_broken_one_ends_the_server() {
    let running = start(ServeSection::default()).await;
    for (prompt, expected, text) in [
        ("too long", 500, "out of memory"),
        ("short", 200, "short"),
        ("fault", 500, "the GPU has failed in attention: ECC"),
    ] {
        let (status, body) = running.post("text/plain", prompt).await;
        assert!(status == expected && body.contains(text), "{status} {body}");
    }
    let ended = tokio::time::timeout(GUARD, running.server).await.expect("in time");
    let error = ended.expect("no panic").expect_err("the process must fail");
    assert!(error.to_string().contains("failed in attention"), "{error}");
}

#[tokio::test]
async fn a_model_that_panics_ends_the_server() {
    let running = start(ServeSection::default()).await;
    running.gate.set_shut(true);
    let fatal = running.ask(r#"{"pixels":[666,0]}"#.into());
    running.wait_for_batches(1).await;
    let waiting = running.ask(r#"{"pixels":[1,0]}"#.into());
    running.wait_for_metric("cohort_serve_queue_depth 1").await;
    // An upload that has begun keeps the server from ending before the test has asked it.
    let head = "POST /invocations HTTP/1.1\r\nhost: x\r\ncontent-length: 16\r\n\
                expect: 100-continue\r\n\r\n";
    let mut upload = running.connect(head).await;
    read_until(&mut upload, "100 Continue\r\n\r\n").await;
    running.gate.set_shut(false);

    let (status, body) = fatal.await.expect("no panic");
    assert!(status == 500 && body.contains("the model failed"), "{status} {body}");
    let (status, body) = waiting.await.expect("no panic");
    assert!(status == 503 && body.contains("stopping"), "{status} {body}");
    let (status, body) = running.get("/ping").await;
    assert!(status == 500 && body.contains("the number of the beast"), "{status} {body}");
    assert!(!running.server.is_finished(), "the upload still runs");
    upload.write_all(br#"{"pixels":[1,0]}"#).await.expect("sent");
    let answer = read_until(&mut upload, "\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");

    let ended = tokio::time::timeout(GUARD, running.server).await.expect("in time");
    let error = ended.expect("no panic").expect_err("the process must fail");
    assert!(error.to_string().contains("panicked: the number of the beast"), "{error}");
    assert_eq!(error.exit_class(), api::ExitClass::Internal);
}

#[tokio::test]
async fn a_stream_that_is_not_read_does_not_delay_others() {
    let running = start(ServeSection::default()).await;
    // Far more than the buffers of two sockets hold.
    let body = r#"{"prompt":"flood","max_tokens":64,"stream":true}"#;
    let length = body.len();
    let head = format!("POST /invocations HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n");
    let mut stalled = running.connect(&format!("{head}{body}")).await;
    running.wait_for_batches(1).await;
    let (status, body) = running.post("application/json", r#"{"prompt":"next"}"#).await;
    assert!(status == 200 && body.contains(r#""text":"next""#), "{status} {body}");
    // Nothing is lost for a reader who was only slow.
    let text = read_until(&mut stalled, "\r\n\r\n").await;
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    let mut rest = Vec::new();
    let mut chunk = vec![0; 1 << 20];
    let read = async {
        while !rest.ends_with(b"[DONE]\n\n\r\n0\r\n\r\n") {
            let count = stalled.read(&mut chunk).await.expect("more to come");
            assert!(count > 0, "the stream was cut off");
            rest.extend_from_slice(&chunk[..count]);
        }
    };
    tokio::time::timeout(GUARD, read).await.expect("in time");
    assert!(rest.len() > 64 << 20, "{} bytes", rest.len());
    running.stop().await;
}

#[tokio::test]
async fn text_is_streamed_and_running_requests_finish_at_shutdown() {
    let running = start(ServeSection::default()).await;
    let (status, body) = running.post("application/json", r#"{"prompt":"hi","stream":true}"#).await;
    assert_eq!(status, 200);
    let data: Vec<&str> = body.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
    assert_eq!(data[..2], [r#"{"text":"h"}"#, r#"{"text":"i"}"#], "{body}");
    assert_eq!(data.last(), Some(&"[DONE]"), "{body}");

    let messages = r#"{"messages":[{"role":"user","content":"yo"}]}"#;
    let (status, body) = running.post("application/json", messages).await;
    assert!(status == 200 && body.contains(r#""text":"yo""#), "{status} {body}");

    running.gate.set_shut(true);
    let before = running.gate.batches().len();
    let slow = running.ask(r#"{"pixels":[5,5]}"#.into());
    running.wait_for_batches(before + 1).await;
    running.shutdown.cancel();
    running.gate.set_shut(false);
    assert_eq!(slow.await.expect("no panic").0, 200);
    running.stop().await;
}
