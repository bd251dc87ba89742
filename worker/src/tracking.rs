//! Proxies the MLflow API for the programs on this host, from a loopback port to the leader's gRPC
//! port. A program thus needs no certificate, and its tracking URL stays valid when a coordinator
//! fails.
//!
//! MLflow sends its credentials to whatever server a script names. A program's credentials are
//! therefore valid only at this proxy, which exchanges them for the cluster's.

mod logged_metrics;

use std::future::poll_fn;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use api::Secret;
use api::protocol::connect::LazyConnection;
use api::random::random_hex;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use gateway::{ConnectionLimits, drop_hop_headers};
use serde_json::json;
use store::{TrackingIdentity, open_secret, seal_secret};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::codegen::Service;

pub(crate) use self::logged_metrics::WatchedTasks;

/// The label under which the cluster's credentials are encrypted.
const SEAL_LABEL: &str = "tracking";
const MAX_CONNECTIONS: usize = 256;
/// How long a request waits for a leader. After that, MLflow clients retry for several minutes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The running proxy. Dropping it closes the port.
pub(crate) struct MlflowProxy {
    pub(crate) url: String,
    /// Signs the programs' credentials.
    pub(crate) secret: Secret,
    /// The connection to the leader, set by the session. Separate from the session's own
    /// connection, so that heartbeats are never delayed.
    pub(crate) leader: watch::Sender<Option<LazyConnection>>,
    pub(crate) watched_tasks: WatchedTasks,
    _server_task: AbortOnDropHandle<()>,
}

impl MlflowProxy {
    pub(crate) async fn open() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let (leader, leader_receiver) = watch::channel(None);
        let secret = Secret::new(random_hex::<32>().map_err(io::Error::other)?);
        let watched_tasks = WatchedTasks::default();

        let state = ProxyState {
            leader_receiver,
            secret: secret.clone(),
            watched_tasks: watched_tasks.clone(),
        };
        let router = Router::new().fallback(forward_request).with_state(state);
        let limits = ConnectionLimits::new(MAX_CONNECTIONS, Duration::ZERO);
        let server = gateway::serve(listener, router, limits, CancellationToken::new());
        let _server_task = AbortOnDropHandle::new(tokio::spawn(server));
        Ok(Self { url, secret, leader, watched_tasks, _server_task })
    }
}

#[derive(Clone)]
struct ProxyState {
    leader_receiver: watch::Receiver<Option<LazyConnection>>,
    secret: Secret,
    watched_tasks: WatchedTasks,
}

impl ProxyState {
    /// Exchanges a program's credentials for the cluster's. Returns `None` if this proxy did not
    /// issue them. The header is then forwarded unchanged for the leader to validate.
    fn exchange_credentials(&self, request: &Request) -> Option<(HeaderValue, TrackingIdentity)> {
        let authorization = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?;
        let (program_token, sealed_credentials) =
            authorization.strip_prefix("Bearer ")?.rsplit_once('.')?;
        let credentials = open_secret(&self.secret, SEAL_LABEL, sealed_credentials)?;
        let identity = TrackingIdentity::from_credentials(&self.secret, program_token)?;
        Some((format!("Bearer {}", credentials.reveal()).parse().ok()?, identity))
    }
}

/// Combines a program's token with the encrypted cluster credentials, so that the proxy can be
/// stateless.
pub(crate) fn build_program_credentials(
    secret: &Secret,
    program_token: &str,
    credentials: &Secret,
) -> String {
    format!("{program_token}.{}", seal_secret(secret, SEAL_LABEL, credentials).unwrap_or_default())
}

async fn forward_request(State(mut state): State<ProxyState>, mut request: Request) -> Response {
    // Forward only MLflow's API. The other services on the leader's port would treat the program's
    // requests as this worker's own.
    if !request.uri().path().starts_with("/api/") {
        let message =
            "this port serves only MLflow's API, under /api/; `cluster console` shows the runs";
        return error_response(StatusCode::NOT_FOUND, "ENDPOINT_NOT_FOUND", message);
    }

    let unavailable = |message| {
        error_response(StatusCode::SERVICE_UNAVAILABLE, "TEMPORARILY_UNAVAILABLE", message)
    };
    let leader = tokio::time::timeout(LEADER_TIMEOUT, async {
        state.leader_receiver.wait_for(Option::is_some).await.ok().and_then(|leader| leader.clone())
    });
    let Ok(Some(connection)) = leader.await else {
        return unavailable("the worker of this job has no connection to a coordinator");
    };

    // An artifact that is waiting for the store would block all other requests on its connection.
    let is_artifact = request.uri().path().contains("/mlflow-artifacts/artifacts/");
    let mut channel =
        if is_artifact { connection.separate_channel() } else { connection.channel() };

    let mut logged_metrics = None;
    if let Some((credentials, identity)) = state.exchange_credentials(&request) {
        request.headers_mut().insert(header::AUTHORIZATION, credentials);
        if let Some(task) = identity.task {
            logged_metrics = state.watched_tasks.capture_metrics(task, &mut request).await;
        }
    }

    drop_hop_headers(request.headers_mut());
    request.headers_mut().remove(header::HOST);
    *request.version_mut() = Version::HTTP_2;
    let response = async {
        poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(request.map(tonic::body::Body::new)).await
    };

    match response.await {
        // A coordinator that cannot serve MLflow sends a gRPC error with HTTP status 200.
        Ok(response) if response.headers().contains_key("grpc-status") => {
            unavailable("the leader coordinator does not serve MLflow's API")
        }
        Ok(mut response) => {
            if let Some(logged_metrics) = logged_metrics.filter(|_| response.status().is_success())
            {
                logged_metrics.evaluate_rules();
            }
            *response.version_mut() = Version::HTTP_11;
            response.map(Body::new)
        }
        Err(_) => unavailable("the leader coordinator does not respond"),
    }
}

fn error_response(status: StatusCode, code: &str, message: &str) -> Response {
    (status, Json(json!({ "error_code": code, "message": message }))).into_response()
}
