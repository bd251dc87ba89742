//! S3 servers for tests: moto if it runs, and a small server that can refuse, throttle and interrupt
//! requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use api::config::{S3Section, StoreSection};
use api::ids::Secret;
use store::Store;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

pub fn section(endpoint: &str) -> StoreSection {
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

/// A new bucket on moto. `None` if no server is given, which skips the test.
pub fn moto(runtime: &Runtime, bucket: &str) -> Option<StoreSection> {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        eprintln!("SKIPPED: COHORT_MOTO_ADDRESS is not set, nothing was tested against S3");
        return None;
    };
    let endpoint = format!("http://{address}");
    let _ = rustls::crypto::ring::default_provider().install_default();
    let created = runtime.block_on(async {
        let client = reqwest::Client::new();
        client.put(format!("{endpoint}/{bucket}")).send().await.map(|answer| answer.status())
    });
    assert!(created.expect("moto answers").is_success(), "the bucket was not created");
    Some(section(&endpoint))
}

/// The settings of a real server, and the address of an empty folder there. `COHORT_TEST_STORE` has those of any service as
/// JSON; without it, the server is moto.
pub fn real(runtime: &Runtime, name: &str) -> Option<(StoreSection, String)> {
    let name = unique(name);
    let Ok(text) = std::env::var("COHORT_TEST_STORE") else {
        return Some((moto(runtime, &name)?, format!("s3://{name}")));
    };
    let section: StoreSection = serde_json::from_str(&text).expect("the table [store]");
    let uri = format!("{}/{name}", section.uri);
    Some((section, uri))
}

/// A name for a bucket that no other test run has used.
pub fn unique(name: &str) -> String {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("after 1970");
    format!("{name}-{}-{}", std::process::id(), since.as_millis())
}

/// What the small server does with a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Behaviour {
    /// Stores and serves objects.
    Work,
    /// Answers with an error document.
    Answer(u16, &'static str),
    /// Executes the request, and then closes the connection without an answer.
    BreakOff,
    /// Serves objects, but refuses ranges that begin here or later.
    RefuseFrom(usize),
}

/// A small S3 server: one bucket; PUT (also only if absent), GET with ranges, HEAD, DELETE, listings.
pub struct Server {
    pub endpoint: String,
    shared: Arc<Shared>,
}

struct Shared {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// What it does with the next requests.
    script: Mutex<VecDeque<Behaviour>>,
    /// What it does with all others.
    then: Mutex<Behaviour>,
    requests: Mutex<Vec<String>>,
}

impl Server {
    pub fn start(runtime: &Runtime, script: &[Behaviour], then: Behaviour) -> Self {
        let shared = Arc::new(Shared {
            objects: Mutex::default(),
            script: Mutex::new(script.iter().copied().collect()),
            then: Mutex::new(then),
            requests: Mutex::default(),
        });
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("binds");
        let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
        let serving = shared.clone();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, serving.clone()));
            }
        });
        Self { endpoint, shared }
    }

    pub fn store(&self) -> Store {
        Store::open(&section(&self.endpoint), "s3://bucket/prefix").expect("opens")
    }

    pub fn requests(&self) -> usize {
        self.shared.requests.lock().expect("not poisoned").len()
    }

    /// The requests since it was last asked, sorted: method, path and range.
    pub fn take_requests(&self) -> Vec<String> {
        let mut requests = std::mem::take(&mut *self.shared.requests.lock().expect("not poisoned"));
        requests.sort();
        requests
    }

    /// Sets what it does with the next requests.
    pub fn expect(&self, script: &[Behaviour]) {
        self.shared.script.lock().expect("not poisoned").extend(script);
    }

    /// Sets what it does with all others.
    pub fn behave(&self, then: Behaviour) {
        *self.shared.then.lock().expect("not poisoned") = then;
    }

    /// Adds an object. The key must be encoded as in addresses.
    pub fn put(&self, key: &str, content: &[u8]) {
        let mut objects = self.shared.objects.lock().expect("not poisoned");
        objects.insert(format!("/bucket/{key}"), content.to_vec());
    }
}

/// One request per connection.
async fn serve(mut stream: TcpStream, shared: Arc<Shared>) -> Option<()> {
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
    let (method, path) = (words.next()?.to_owned(), words.next()?.to_owned());
    let range = header("range:").unwrap_or_default();
    let request = format!("{method} {path} {range}").trim_end().to_owned();
    shared.requests.lock().expect("not poisoned").push(request);
    let next = shared.script.lock().expect("not poisoned").pop_front();
    let behaviour = next.unwrap_or(*shared.then.lock().expect("not poisoned"));
    let start = range.trim_start_matches("bytes=").split('-').next()?.parse().unwrap_or(0);
    let behaviour = match behaviour {
        Behaviour::RefuseFrom(first) if start >= first => Behaviour::Answer(403, "AccessDenied"),
        behaviour => behaviour,
    };
    let (status, extra, content) = match behaviour {
        Behaviour::Answer(status, code) => {
            let document = format!(
                "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>m</Message>\
                 <AWSAccessKeyId>key-of-the-test</AWSAccessKeyId></Error>"
            );
            (status, String::new(), document.into_bytes())
        }
        _ => {
            let objects = &mut *shared.objects.lock().expect("not poisoned");
            let create = header("if-none-match:").is_some();
            act(objects, &method, path, body, create, header("range:"))
        }
    };
    if behaviour == Behaviour::BreakOff {
        return None;
    }
    let mut answer = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\
         Last-Modified: Wed, 01 Jan 2025 00:00:00 GMT\r\n{extra}\r\n",
        content.len()
    )
    .into_bytes();
    if method != "HEAD" {
        answer.extend(content);
    }
    stream.write_all(&answer).await.ok()?;
    stream.shutdown().await.ok()
}

fn act(
    objects: &mut BTreeMap<String, Vec<u8>>,
    method: &str,
    path: String,
    body: Vec<u8>,
    create: bool,
    range: Option<String>,
) -> (u16, String, Vec<u8>) {
    let nothing = |status| (status, String::new(), Vec::new());
    match method {
        "PUT" if create && objects.contains_key(&path) => nothing(412),
        "PUT" => {
            let tag = format!("ETag: \"{}\"\r\n", etag(&body));
            objects.insert(path, body);
            (200, tag, Vec::new())
        }
        "DELETE" => {
            objects.remove(&path);
            nothing(204)
        }
        _ if path.starts_with("/bucket?") => (200, String::new(), list(objects, &path).into()),
        _ => {
            let Some(object) = objects.get(&path) else { return nothing(404) };
            let tag = format!("ETag: \"{}\"\r\n", etag(object));
            let range = range.and_then(|range| {
                let (start, end) = range.strip_prefix("bytes=")?.split_once('-')?;
                Some((start.parse::<usize>().ok()?, end.parse::<usize>().ok()?))
            });
            match range {
                Some((start, end)) => {
                    let end = end.min(object.len() - 1);
                    let extra = format!("Content-Range: bytes {start}-{end}/{}\r\n", object.len());
                    (206, tag + &extra, object[start..=end].to_vec())
                }
                None => (200, tag, object.clone()),
            }
        }
    }
}

fn etag(object: &[u8]) -> u32 {
    crc32c::crc32c(object)
}

/// A page of at most a thousand objects.
fn list(objects: &BTreeMap<String, Vec<u8>>, query: &str) -> String {
    let parameter = |name: &str| {
        let found =
            query.split(['?', '&']).find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        found.unwrap_or_default()
    };
    let prefix = format!("/bucket/{}", parameter("prefix"));
    let after = parameter("continuation-token");
    let first = if after.is_empty() { prefix.clone() } else { format!("/bucket/{after}\0") };
    let mut found = objects.range(first..).take_while(|(path, _)| path.starts_with(&prefix));
    let mut page = String::from("<ListBucketResult><EncodingType>url</EncodingType>");
    let mut last = "";
    for (path, object) in found.by_ref().take(1000) {
        last = &path["/bucket/".len()..];
        page += &format!(
            "<Contents><Key>{last}</Key><ETag>&quot;{}&quot;</ETag><Size>{}</Size></Contents>",
            etag(object),
            object.len()
        );
    }
    if found.next().is_some() {
        page += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
    }
    page + "</ListBucketResult>"
}
