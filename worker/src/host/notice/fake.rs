//! A mock metadata server for AWS, GCP and Azure. It speaks the real protocols and rejects the same
//! requests as the real servers. The worker's integration tests use it too.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// How the server behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerBehavior {
    #[default]
    Normal,
    /// Responds with an invalid body.
    Garbage,
    /// Accepts the request and never responds.
    Hangs,
    /// Responds with status 500.
    InternalError,
}

/// The metadata that the server reports.
#[derive(Clone, Debug, Default)]
pub struct MetadataState {
    pub behavior: ServerBehavior,
    /// AWS: the number of the currently valid token.
    pub token: u32,
    /// AWS: spot/instance-action.
    pub action: Option<String>,
    /// AWS: the rebalance recommendation.
    pub rebalance: Option<String>,
    /// GCP: instance/preempted.
    pub preempted: bool,
    /// GCP: instance/maintenance-event.
    pub maintenance: Option<String>,
    /// Azure: the events, as comma-separated JSON objects.
    pub events: String,
}

/// A running server.
pub struct MockMetadataServer {
    pub endpoint: String,
    state: watch::Sender<MetadataState>,
    /// Every request, as "GET /path" followed by its body.
    requests: mpsc::UnboundedReceiver<String>,
    server: JoinHandle<()>,
}

impl MockMetadataServer {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
        let (state, receiver) = watch::channel(MetadataState::default());
        let (sender, requests) = mpsc::unbounded_channel();

        let server = tokio::spawn(async move {
            let connections = Arc::new(Mutex::new(Vec::new()));
            loop {
                let (stream, _) = listener.accept().await.expect("accepts");
                let connection_task = tokio::spawn(serve(stream, receiver.clone(), sender.clone()));
                let guard = tokio_util::task::AbortOnDropHandle::new(connection_task);
                connections.lock().expect("no panic").push(guard);
            }
        });
        Self { endpoint, state, requests, server }
    }

    pub fn update_state(&self, change: impl FnOnce(&mut MetadataState)) {
        self.state.send_modify(change);
    }

    /// Waits for the next request that starts with `prefix`, and returns it.
    pub async fn wait_for_request(&mut self, prefix: &str) -> String {
        let wait = async {
            loop {
                let request_line = self.requests.recv().await.expect("the server runs");
                if request_line.starts_with(prefix) {
                    return request_line;
                }
            }
        };

        let result = tokio::time::timeout(Duration::from_secs(60), wait).await;
        result.unwrap_or_else(|_| panic!("nobody asks `{prefix}`"))
    }
}

impl Drop for MockMetadataServer {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn serve(
    stream: TcpStream,
    state: watch::Receiver<MetadataState>,
    requests: mpsc::UnboundedSender<String>,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let state = state.clone();
        let requests = requests.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = read_body(body).await;
            let header = |name: &str| {
                head.headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or_default().to_owned()
            };
            let path = head.uri.path_and_query().map(ToString::to_string).unwrap_or_default();
            let _ = requests.send(format!("{} {path} {body}", head.method));

            let behavior = state.borrow().behavior;
            let (status, etag, text) = match behavior {
                ServerBehavior::Hangs => std::future::pending().await,
                ServerBehavior::InternalError => (500, None, "oh".to_owned()),
                ServerBehavior::Garbage => {
                    (200, None, "<html>not what you look for</html>".to_owned())
                }
                ServerBehavior::Normal if path.starts_with("/latest/") => {
                    let (status, text) = aws_response(&head.method, &path, header, &state.borrow());
                    (status, None, text)
                }
                ServerBehavior::Normal if path.starts_with("/computeMetadata/") => {
                    gcp_response(&path, &header("metadata-flavor"), state).await
                }
                ServerBehavior::Normal => {
                    let state = state.borrow();
                    let (status, text) =
                        azure_response(&head.method, &path, &header("metadata"), &state);
                    (status, None, text)
                }
            };

            let mut response = Response::builder().status(status);
            if let Some(etag) = etag {
                response = response.header("etag", etag);
            }
            Ok::<_, !>(response.body(text).expect("a response"))
        }
    });

    // Client disconnects are ignored.
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn read_body(mut body: Incoming) -> String {
    let mut bytes = Vec::new();
    while let Some(Ok(frame)) =
        std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        if let Ok(data) = frame.into_data() {
            bytes.extend_from_slice(&data);
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn aws_response(
    method: &Method,
    path: &str,
    header: impl Fn(&str) -> String,
    state: &MetadataState,
) -> (u16, String) {
    if path == "/latest/api/token" {
        let seconds = header("x-aws-ec2-metadata-token-ttl-seconds").parse::<u32>();
        return match (method, seconds) {
            (&Method::PUT, Ok(1..=21_600)) => (200, format!("token-{}==", state.token)),
            _ => (400, String::new()),
        };
    }

    if header("x-aws-ec2-metadata-token") != format!("token-{}==", state.token) {
        return (401, "Unauthorized".into());
    }

    let item = match path {
        "/latest/meta-data/spot/instance-action" => &state.action,
        "/latest/meta-data/events/recommendations/rebalance" => &state.rebalance,
        _ => &None,
    };
    item.clone().map_or_else(|| (404, "Not Found".into()), |text| (200, text))
}

async fn gcp_response(
    path: &str,
    flavor: &str,
    mut state: watch::Receiver<MetadataState>,
) -> (u16, Option<String>, String) {
    if flavor != "Google" {
        return (403, None, "Missing Metadata-Flavor:Google header.".into());
    }

    let (item, query) = path.split_once('?').unwrap_or((path, ""));
    let value = |state: &MetadataState| match item {
        "/computeMetadata/v1/instance/preempted" => {
            Some(if state.preempted { "TRUE" } else { "FALSE" }.to_owned())
        }
        "/computeMetadata/v1/instance/maintenance-event" => {
            Some(state.maintenance.clone().unwrap_or_else(|| "NONE".into()))
        }
        _ => None,
    };

    // The ETag is the hex-encoded value, so it changes whenever the value does.
    let etag_of = |value: &str| value.bytes().map(|b| format!("{b:02x}")).collect::<String>();
    let last_etag = query.split('&').find_map(|pair| pair.strip_prefix("last_etag="));
    if query.contains("wait_for_change=true") {
        let has_changed = |state: &MetadataState| {
            state.behavior != ServerBehavior::Normal
                || value(state).is_none_or(|v| Some(&*etag_of(&v)) != last_etag)
        };
        let _ = state.wait_for(has_changed).await;
    }

    let current_value = value(&state.borrow());
    match current_value {
        Some(current_value) => (200, Some(etag_of(&current_value)), current_value),
        None => (404, None, String::new()),
    }
}

fn azure_response(
    method: &Method,
    path: &str,
    metadata_header: &str,
    state: &MetadataState,
) -> (u16, String) {
    if metadata_header != "true" {
        return (400, "Bad request. Required metadata header not specified".into());
    }
    match (method, path) {
        (&Method::GET, "/metadata/instance/compute/name?api-version=2021-02-01&format=text") => {
            (200, "vm_1".into())
        }
        (&Method::GET, "/metadata/scheduledevents?api-version=2020-07-01") => {
            (200, format!(r#"{{"DocumentIncarnation": 1, "Events": [{}]}}"#, state.events))
        }
        (&Method::POST, "/metadata/scheduledevents?api-version=2020-07-01") => (200, String::new()),
        _ => (404, String::new()),
    }
}

/// Returns the JSON of an Azure scheduled event.
pub fn azure_event(id: &str, kind: &str, resources: &str, not_before: &str) -> String {
    format!(
        r#"{{"EventId": "{id}", "EventType": "{kind}", "ResourceType": "VirtualMachine",
        "Resources": {resources}, "EventStatus": "Scheduled", "NotBefore": "{not_before}",
        "Description": "", "EventSource": "Platform", "DurationInSeconds": -1}}"#
    )
}
