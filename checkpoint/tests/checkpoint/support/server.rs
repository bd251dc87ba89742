//! S3 servers for tests: moto if it is running, and a mock that can reject, throttle and interrupt
//! requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use api::config::{S3Section, StoreSection};
use api::ids::Secret;
use store::Store;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

pub fn s3_config(endpoint: &str) -> StoreSection {
    StoreSection {
        uri: String::new(),
        s3: S3Section {
            endpoint: endpoint.to_owned(),
            region: "us-east-1".into(),
            access_key_id: "key-of-the-test".into(),
            secret_access_key: Some(Secret::new("secret-of-the-test")),
            allow_http: true,
            ..S3Section::default()
        },
        ..StoreSection::default()
    }
}

/// Creates a bucket on moto. Returns `None` if no server is configured, which skips the test.
pub fn create_moto_bucket(runtime: &Runtime, bucket: &str) -> Option<StoreSection> {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        eprintln!("SKIPPED: COHORT_MOTO_ADDRESS is not set, nothing was tested against S3");
        return None;
    };

    let endpoint = format!("http://{address}");
    api::protocol::tls::install_crypto_provider();
    let status = runtime.block_on(async {
        let client = reqwest::Client::new();
        client.put(format!("{endpoint}/{bucket}")).send().await.map(|response| response.status())
    });
    assert!(status.expect("moto answers").is_success(), "the bucket was not created");
    Some(s3_config(&endpoint))
}

/// Returns a real server's settings and the URI of an empty prefix on it. `COHORT_TEST_STORE` can
/// hold any service's settings as JSON. The default is moto.
pub fn real_store_config(runtime: &Runtime, name: &str) -> Option<(StoreSection, String)> {
    let name = unique_name(name);
    let Ok(json) = std::env::var("COHORT_TEST_STORE") else {
        return Some((create_moto_bucket(runtime, &name)?, format!("s3://{name}")));
    };
    let config: StoreSection = serde_json::from_str(&json).expect("the table [store]");
    let uri = format!("{}/{name}", config.uri);
    Some((config, uri))
}

/// Returns a bucket name that no other test run has used.
pub fn unique_name(name: &str) -> String {
    let since_epoch = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("after 1970");
    format!("{name}-{}-{}", std::process::id(), since_epoch.as_millis())
}

/// How the mock server handles a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Behaviour {
    /// Stores and serves objects.
    Serve,
    /// Responds with this HTTP status and S3 error code.
    ReturnError(u16, &'static str),
    /// Executes the request, then closes the connection without responding.
    DropConnection,
    /// Serves objects, but rejects ranges that start at or after this offset.
    DenyRangesFrom(usize),
}

/// A mock S3 server with one bucket. Supports PUT (including put-if-absent), ranged GET, HEAD,
/// DELETE and listings.
pub struct MockS3Server {
    pub endpoint: String,
    shared: Arc<ServerState>,
}

struct ServerState {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The behaviours for the next requests, in order.
    script: Mutex<VecDeque<Behaviour>>,
    /// The behaviour once `script` is empty.
    default_behaviour: Mutex<Behaviour>,
    requests: Mutex<Vec<String>>,
}

impl MockS3Server {
    pub fn start(runtime: &Runtime, script: &[Behaviour], default_behaviour: Behaviour) -> Self {
        let shared = Arc::new(ServerState {
            objects: Mutex::default(),
            script: Mutex::new(script.iter().copied().collect()),
            default_behaviour: Mutex::new(default_behaviour),
            requests: Mutex::default(),
        });

        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("binds");
        let endpoint = format!("http://{}", listener.local_addr().expect("bound"));

        let task_state = shared.clone();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, task_state.clone()));
            }
        });
        Self { endpoint, shared }
    }

    pub fn store(&self) -> Store {
        Store::open(&s3_config(&self.endpoint), "s3://bucket/prefix").expect("opens")
    }

    pub fn request_count(&self) -> usize {
        self.shared.requests.lock().expect("not poisoned").len()
    }

    /// Drains the request log and returns it sorted. Each entry has a method, path and range.
    pub fn take_requests(&self) -> Vec<String> {
        let mut requests = std::mem::take(&mut *self.shared.requests.lock().expect("not poisoned"));
        requests.sort();
        requests
    }

    /// Queues one behaviour for each upcoming request.
    pub fn enqueue(&self, script: &[Behaviour]) {
        self.shared.script.lock().expect("not poisoned").extend(script);
    }

    /// Sets the behaviour for when no others are queued.
    pub fn set_default_behaviour(&self, default_behaviour: Behaviour) {
        *self.shared.default_behaviour.lock().expect("not poisoned") = default_behaviour;
    }

    /// Adds an object. The key must be URL-encoded.
    pub fn put(&self, key: &str, content: &[u8]) {
        let mut objects = self.shared.objects.lock().expect("not poisoned");
        objects.insert(format!("/bucket/{key}"), content.to_vec());
    }
}

/// Serves one request and closes the connection.
async fn serve(mut stream: TcpStream, shared: Arc<ServerState>) -> Option<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    let head = String::from_utf8(head).ok()?;
    let header = |name: &str| {
        let line = head.lines().find(|line| line.to_ascii_lowercase().starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };

    let length = header("content-length:").and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.ok()?;

    let mut words = head.split_whitespace();
    let method = words.next()?.to_owned();
    let path = words.next()?.to_owned();
    let range = header("range:").unwrap_or_default();
    let request = format!("{method} {path} {range}").trim_end().to_owned();
    shared.requests.lock().expect("not poisoned").push(request);

    let scripted = shared.script.lock().expect("not poisoned").pop_front();
    let behaviour = scripted.unwrap_or(*shared.default_behaviour.lock().expect("not poisoned"));
    let range_start = range.trim_start_matches("bytes=").split('-').next()?.parse().unwrap_or(0);
    let behaviour = match behaviour {
        Behaviour::DenyRangesFrom(first_denied_offset) if range_start >= first_denied_offset => {
            Behaviour::ReturnError(403, "AccessDenied")
        }
        behaviour => behaviour,
    };

    let (status, extra_headers, content) = match behaviour {
        Behaviour::ReturnError(status, code) => {
            let document = format!(
                "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>m</Message>\
                 <AWSAccessKeyId>key-of-the-test</AWSAccessKeyId></Error>"
            );
            (status, String::new(), document.into_bytes())
        }
        _ => {
            let objects = &mut *shared.objects.lock().expect("not poisoned");
            let if_absent = header("if-none-match:").is_some();
            execute_request(objects, &method, path, body, if_absent, header("range:"))
        }
    };
    if behaviour == Behaviour::DropConnection {
        return None;
    }

    let mut response = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\
         Last-Modified: Wed, 01 Jan 2025 00:00:00 GMT\r\n{extra_headers}\r\n",
        content.len()
    )
    .into_bytes();
    if method != "HEAD" {
        response.extend(content);
    }
    stream.write_all(&response).await.ok()?;
    stream.shutdown().await.ok()
}

/// Applies a request to the objects, and returns the response's status, extra headers and body.
fn execute_request(
    objects: &mut BTreeMap<String, Vec<u8>>,
    method: &str,
    path: String,
    body: Vec<u8>,
    if_absent: bool,
    range: Option<String>,
) -> (u16, String, Vec<u8>) {
    let empty_response = |status| (status, String::new(), Vec::new());
    match method {
        "PUT" if if_absent && objects.contains_key(&path) => empty_response(412),
        "PUT" => {
            let etag_header = format!("ETag: \"{}\"\r\n", etag(&body));
            objects.insert(path, body);
            (200, etag_header, Vec::new())
        }
        "DELETE" => {
            objects.remove(&path);
            empty_response(204)
        }
        _ if path.starts_with("/bucket?") => (200, String::new(), list_page(objects, &path).into()),
        _ => {
            let Some(object) = objects.get(&path) else { return empty_response(404) };
            let etag_header = format!("ETag: \"{}\"\r\n", etag(object));
            let range = range.and_then(|range| {
                let (start, end) = range.strip_prefix("bytes=")?.split_once('-')?;
                Some((start.parse::<usize>().ok()?, end.parse::<usize>().ok()?))
            });
            match range {
                Some((start, end)) => {
                    let end = end.min(object.len() - 1);
                    let extra_headers =
                        format!("Content-Range: bytes {start}-{end}/{}\r\n", object.len());
                    (206, etag_header + &extra_headers, object[start..=end].to_vec())
                }
                None => (200, etag_header, object.clone()),
            }
        }
    }
}

fn etag(object: &[u8]) -> u32 {
    crc32c::crc32c(object)
}

/// Returns a listing page with up to 1,000 objects.
fn list_page(objects: &BTreeMap<String, Vec<u8>>, query: &str) -> String {
    let parameter = |name: &str| {
        let value =
            query.split(['?', '&']).find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_default()
    };

    let prefix = format!("/bucket/{}", parameter("prefix"));
    let continuation_token = parameter("continuation-token");
    let start_path = if continuation_token.is_empty() {
        prefix.clone()
    } else {
        // Appending NUL gives the smallest key after the last one listed.
        format!("/bucket/{continuation_token}\0")
    };
    let mut matching =
        objects.range(start_path..).take_while(|(path, _)| path.starts_with(&prefix));

    let mut page = String::from("<ListBucketResult><EncodingType>url</EncodingType>");
    let mut last_key = "";
    for (path, object) in matching.by_ref().take(1000) {
        last_key = &path["/bucket/".len()..];
        page += &format!(
            "<Contents><Key>{last_key}</Key><ETag>&quot;{}&quot;</ETag><Size>{}</Size></Contents>",
            etag(object),
            object.len()
        );
    }

    if matching.next().is_some() {
        page += &format!("<NextContinuationToken>{last_key}</NextContinuationToken>");
    }
    page + "</ListBucketResult>"
}
