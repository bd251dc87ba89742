//! A program that answers HTTP requests itself, such as a container for SageMaker: `GET /ping` and `POST /invocations`.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, Uri};
use axum::response::Response;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

/// How long SageMaker waits for an answer to `/ping`.
const PING_TIME: Duration = Duration::from_secs(2);
/// How long to wait for an answer to `/execution-parameters`.
const PARAMETERS_TIME: Duration = Duration::from_secs(30);
/// How often to look whether the program answers.
const PING_INTERVAL: Duration = Duration::from_millis(200);

/// A program and the way to it.
pub(crate) struct Proxy {
    client: Client<HttpConnector, Body>,
    port: u16,
}

impl Proxy {
    /// `port`: where the program listens on this host.
    pub(crate) fn new(port: u16) -> Self {
        // Many programs close idle connections after a few seconds, and a request could meet that.
        let client = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build_http();
        Self { client, port }
    }

    /// The same for a server that keeps connections open.
    pub(crate) fn lasting(port: u16) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self { client: Client::builder(TokioExecutor::new()).build(connector), port }
    }

    /// What the program says about batch transforms; `null` if nothing.
    pub(crate) async fn execution_parameters(&self) -> Value {
        tokio::time::timeout(PARAMETERS_TIME, self.json("/execution-parameters"))
            .await
            .unwrap_or_default()
    }

    /// The document at a path; `null` if there is none.
    pub(crate) async fn json(&self, path: &str) -> Value {
        let asked = async {
            let request = Request::get(path).body(Body::empty()).ok()?;
            let answer = self.send(request).await.ok().filter(|it| it.status().is_success())?;
            serde_json::from_slice(&to_bytes(answer.into_body(), 256 << 20).await.ok()?).ok()
        };
        asked.await.unwrap_or_default()
    }

    /// Waits until the program is healthy. `problem`: why it is not. `is_strict`: slow answers do not count.
    pub(crate) async fn wait(&self, is_strict: bool, problem: &mut String) {
        let limit = if is_strict { PING_TIME } else { Duration::MAX };
        loop {
            let ping = self.send(Request::get("/ping").body(Body::empty()).unwrap_or_default());
            *problem = match tokio::time::timeout(limit, ping).await {
                Ok(Ok(answer)) if answer.status() == StatusCode::OK => return,
                Ok(Ok(answer)) => format!("GET /ping is answered with {}", answer.status()),
                Ok(Err(_)) => "nothing answers HTTP requests on port 8080".to_owned(),
                Err(_) => format!("GET /ping takes more than {} s", PING_TIME.as_secs()),
            };
            tokio::time::sleep(PING_INTERVAL).await;
        }
    }

    /// Passes a request on.
    pub(crate) async fn send(&self, mut request: Request<Body>) -> Result<Response, String> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let uri = format!("http://127.0.0.1:{}{path}", self.port).parse::<Uri>();
        *request.uri_mut() = uri.map_err(|error| error.to_string())?;
        let mut answer = self.client.request(request).await.map_err(|error| error.to_string())?;
        // Else the gateway would lose its connection, too, if the program closes its own after each answer.
        gateway::drop_hop_headers(answer.headers_mut());
        Ok(answer.map(Body::new))
    }
}
