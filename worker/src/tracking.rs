//! MLflow's API for the programs of this host. They send their requests to a loopback port, from where they go to the
//! leader's gRPC port. So a program needs no certificate, and its address stays valid when a coordinator is lost.
//!
//! MLflow sends its credentials to whatever server a script names. So those of a program only count at this port, which
//! exchanges them for those of the cluster.

mod logged;

use std::future::poll_fn;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use api::Secret;
use api::protocol::connect::Link;
use api::random::random_hex;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use gateway::{ConnectionLimits, drop_hop_headers};
use serde_json::json;
use store::{Identity, open_secret, seal_secret};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::codegen::Service;

pub(crate) use self::logged::Watched;

/// The name with which the credentials of the cluster are encrypted.
const ENCLOSED: &str = "tracking";
/// Connections of programs at the same time.
const CONNECTIONS_MAX: usize = 256;
/// How long a request waits for a leader. MLflow's clients then repeat it for some minutes.
const LEADER_WAIT: Duration = Duration::from_secs(10);

/// The port. It closes when this is dropped.
pub(crate) struct Relay {
    pub(crate) url: String,
    /// Signs the credentials of programs.
    pub(crate) secret: Secret,
    /// The session names the leader here. It is not the connection of the session, whose heartbeats must not wait.
    pub(crate) leader: watch::Sender<Option<Link>>,
    pub(crate) watched: Watched,
    _serving: AbortOnDropHandle<()>,
}

impl Relay {
    pub(crate) async fn open() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let (leader, known) = watch::channel(None);
        let secret = Secret::new(random_hex::<32>().map_err(io::Error::other)?);
        let watched = Watched::default();
        let shared = Shared { known, secret: secret.clone(), watched: watched.clone() };
        let router = Router::new().fallback(pass_on).with_state(shared);
        let limits = ConnectionLimits::new(CONNECTIONS_MAX, Duration::ZERO);
        let serving = gateway::serve(listener, router, limits, CancellationToken::new());
        let _serving = AbortOnDropHandle::new(tokio::spawn(serving));
        Ok(Self { url, secret, leader, watched, _serving })
    }
}

#[derive(Clone)]
struct Shared {
    known: watch::Receiver<Option<Link>>,
    secret: Secret,
    watched: Watched,
}

impl Shared {
    /// The cluster's credentials for those of a program. `None`: the leader judges what was sent.
    fn exchange(&self, request: &Request) -> Option<(HeaderValue, Identity)> {
        let sent = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?;
        let (own, enclosed) = sent.strip_prefix("Bearer ")?.rsplit_once('.')?;
        let credentials = open_secret(&self.secret, ENCLOSED, enclosed)?;
        let identity = Identity::of(&self.secret, own)?;
        Some((format!("Bearer {}", credentials.reveal()).parse().ok()?, identity))
    }
}

/// The credentials of a program: its `own`, and those of the cluster in encrypted form. So the port keeps no state.
pub(crate) fn enclose(secret: &Secret, own: &str, credentials: &Secret) -> String {
    format!("{own}.{}", seal_secret(secret, ENCLOSED, credentials).unwrap_or_default())
}

async fn pass_on(State(mut shared): State<Shared>, mut request: Request) -> Response {
    // The other services of that port trust the certificate of this worker.
    if !request.uri().path().starts_with("/api/") {
        let text = "this port has only MLflow's API, below /api/; `cluster console` shows the runs";
        return refuse(StatusCode::NOT_FOUND, "ENDPOINT_NOT_FOUND", text);
    }
    let unavailable =
        |text| refuse(StatusCode::SERVICE_UNAVAILABLE, "TEMPORARILY_UNAVAILABLE", text);
    let leader = tokio::time::timeout(LEADER_WAIT, async {
        shared.known.wait_for(Option::is_some).await.ok().and_then(|leader| leader.clone())
    });
    let Ok(Some(link)) = leader.await else {
        return unavailable("the worker of this job has no connection to a coordinator");
    };
    // A file that waits for the store would hold up all other requests on its connection.
    let is_file = request.uri().path().contains("/mlflow-artifacts/artifacts/");
    let mut channel = if is_file { link.separate() } else { link.channel() };
    let mut logged = None;
    if let Some((credentials, identity)) = shared.exchange(&request) {
        request.headers_mut().insert(header::AUTHORIZATION, credentials);
        if let Some(task) = identity.task {
            logged = shared.watched.copy(task, &mut request).await;
        }
    }
    drop_hop_headers(request.headers_mut());
    request.headers_mut().remove(header::HOST);
    *request.version_mut() = Version::HTTP_2;
    let answer = async {
        poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(request.map(tonic::body::Body::new)).await
    };
    match answer.await {
        // A coordinator that cannot take part, or one of an earlier release, answers as gRPC does: with 200.
        Ok(answer) if answer.headers().contains_key("grpc-status") => {
            unavailable("the leading coordinator does not offer MLflow's API")
        }
        Ok(mut answer) => {
            if let Some(logged) = logged.filter(|_| answer.status().is_success()) {
                logged.judge();
            }
            *answer.version_mut() = Version::HTTP_11;
            answer.map(Body::new)
        }
        Err(_) => unavailable("the leading coordinator does not answer"),
    }
}

fn refuse(status: StatusCode, code: &str, message: &str) -> Response {
    (status, Json(json!({ "error_code": code, "message": message }))).into_response()
}
