//! A client for a model that serves HTTP itself, such as a SageMaker container with `GET /ping` and
//! `POST /invocations`.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, Uri};
use axum::response::Response;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

/// The same limit as in SageMaker.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for `/execution-parameters`.
const PARAMETERS_TIMEOUT: Duration = Duration::from_secs(30);
const PING_INTERVAL: Duration = Duration::from_millis(200);

/// Sends requests to a model server on this host.
pub(crate) struct ContainerClient {
    client: Client<HttpConnector, Body>,
    port: u16,
}

impl ContainerClient {
    /// Creates a client that opens a new connection for each request.
    pub(crate) fn new(port: u16) -> Self {
        // Many servers close idle connections after a few seconds, which could race with a request.
        let client = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build_http();
        Self { client, port }
    }

    /// Creates a client that reuses connections, for a server known to keep them open.
    pub(crate) fn with_keep_alive(port: u16) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self { client: Client::builder(TokioExecutor::new()).build(connector), port }
    }

    /// Returns the server's batch transform preferences, or `null`.
    pub(crate) async fn execution_parameters(&self) -> Value {
        tokio::time::timeout(PARAMETERS_TIMEOUT, self.get_json("/execution-parameters"))
            .await
            .unwrap_or_default()
    }

    /// Fetches the JSON at a path. Returns `null` on any failure.
    pub(crate) async fn get_json(&self, path: &str) -> Value {
        let fetch = async {
            let request = Request::get(path).body(Body::empty()).ok()?;
            let response = self.send(request).await.ok().filter(|it| it.status().is_success())?;
            serde_json::from_slice(&to_bytes(response.into_body(), 256 << 20).await.ok()?).ok()
        };
        fetch.await.unwrap_or_default()
    }

    /// Polls `/ping` until it succeeds, storing the latest failure in `problem`. With
    /// `enforces_timeout`, slow responses count as failures.
    pub(crate) async fn wait_until_healthy(&self, enforces_timeout: bool, problem: &mut String) {
        let limit = if enforces_timeout { PING_TIMEOUT } else { Duration::MAX };
        loop {
            let ping = self.send(Request::get("/ping").body(Body::empty()).unwrap_or_default());
            *problem = match tokio::time::timeout(limit, ping).await {
                Ok(Ok(response)) if response.status() == StatusCode::OK => return,
                Ok(Ok(response)) => format!("GET /ping returned {}", response.status()),
                Ok(Err(_)) => "nothing responds to HTTP requests on port 8080".to_owned(),
                Err(_) => format!("GET /ping takes more than {} s", PING_TIMEOUT.as_secs()),
            };
            tokio::time::sleep(PING_INTERVAL).await;
        }
    }

    /// Forwards a request to the server.
    pub(crate) async fn send(&self, mut request: Request<Body>) -> Result<Response, String> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let uri = format!("http://127.0.0.1:{}{path}", self.port).parse::<Uri>();
        *request.uri_mut() = uri.map_err(|error| error.to_string())?;

        let mut response = self.client.request(request).await.map_err(|error| error.to_string())?;
        // Do not forward headers such as `Connection: close`, which would also close the gateway's
        // connection to this replica.
        gateway::drop_hop_headers(response.headers_mut());
        Ok(response.map(Body::new))
    }
}
