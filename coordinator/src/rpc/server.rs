//! Assembles the coordinator's gRPC server, which serves clients, workers and other coordinators.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use api::config::ClusterConfig;
use api::pb::cluster_server::ClusterServer;
use api::pb::enrolment_server::EnrolmentServer;
use api::pb::worker_session_server::WorkerSessionServer;
use api::protocol::command::REPLY_BYTES_MAX;
use api::protocol::connect::{ConnectError, HTTP_PROBE_PATH};
use api::protocol::session::MESSAGE_BYTES_MAX;
use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use gate::{Gate, KeysOnly};
use gateway::{
    Certified, ConnectionLimits, Encrypted, WorkerCertificate, bearer, coordinator_tls, is_for_aws,
};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};

use crate::audit::{AuditLog, AuditRecorder};
use crate::coordinator_error::CoordinatorError;
use crate::flight::FlightLogCollector;
use crate::http::{HttpAddress, HttpRoutes};
use crate::index::Index;
use crate::leader::commands::{Commands, Validate};
use crate::leader::gc::GarbageCollector;
use crate::leader::leadership::Leaderships;
use crate::logs::log_stream::LogSources;
use crate::raft_node::RaftService;
use crate::rpc::cluster_service::ClusterService;
use crate::rpc::enrolment::EnrolmentService;
use crate::rpc::entrance::Entrance;
use crate::rpc::forward::Forwarder;
use crate::rpc::identity::Claim;
use crate::rpc::peers::Peers;
use crate::rpc::session::SessionService;
use crate::rpc::token::{TokenCheck, uncertified};

/// Each worker, peer coordinator and running command needs one connection.
const CONNECTIONS_MAX: usize = 16_384;
/// How long in-flight requests may continue at shutdown. The coordinator usually ends them sooner.
const DRAIN_MAX: Duration = Duration::from_secs(60);
/// Both the interval and the timeout of the keepalive pings that detect dead hosts.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The most that a frame adds to the size of its message.
const FRAME_MARGIN: usize = 64 << 10;

/// The components from which the server is built.
pub(crate) struct Services {
    pub(crate) cluster_id: String,
    pub(crate) token: TokenCheck,
    pub(crate) validate: Validate,
    pub(crate) audit: api::audit::Sink,
    pub(crate) audit_log: AuditLog,
    pub(crate) audit_recorder: AuditRecorder,
    pub(crate) index: Index,
    pub(crate) gc: GarbageCollector,
    pub(crate) leaderships: Leaderships,
    pub(crate) peers: Arc<Peers>,
    pub(crate) logs: LogSources,
    pub(crate) flight_logs: Arc<FlightLogCollector>,
    pub(crate) raft: RaftService,
    pub(crate) http: HttpAddress,
    /// The HTTP frontends' routes. Workers forward their programs' MLflow API calls to these.
    pub(crate) fronts: Router,
    /// The state of [`serve_authenticated_http`].
    pub(crate) for_keys: (Gate, HttpRoutes),
}

impl Services {
    /// Serves until `shutdown`.
    pub(crate) fn serve(
        self,
        config: &ClusterConfig,
        listener: TcpListener,
        shutdown: CancellationToken,
    ) -> Result<JoinHandle<()>, CoordinatorError> {
        let questions = Arc::clone(&self.flight_logs.questions);
        let hosts = Arc::new(super::hosts::Hosts::new(config, self.logs.store.clone()));
        let sessions = SessionService {
            hosts: Arc::clone(&hosts),
            cluster_id: self.cluster_id,
            token: self.token.clone(),
            leaderships: self.leaderships.clone(),
            peers: Arc::clone(&self.peers),
            window: Arc::clone(&self.logs.window),
            questions,
            next_session: Arc::new(AtomicU64::new(1)),
        };
        let sessions = WorkerSessionServer::new(sessions)
            .max_decoding_message_size(MESSAGE_BYTES_MAX + FRAME_MARGIN)
            .max_encoding_message_size(MESSAGE_BYTES_MAX + FRAME_MARGIN);

        let raft = self.logs.raft.clone();
        let entrance = Entrance {
            token: self.token.clone(),
            has_tls: config.tls.is_enabled(),
            raft: raft.clone(),
            audit: self.audit.clone(),
            store_uri: config.store_uri(),
        };
        let service = Arc::new(ClusterService {
            entrance: entrance.clone(),
            forwarder: Forwarder {
                leaderships: self.leaderships,
                peers: Arc::clone(&self.peers),
                raft: raft.clone(),
            },
            commands: Commands {
                peers: self.peers,
                token_file: config.cluster.token_file.clone(),
                raft,
                index: self.index,
                gc: self.gc,
                flight_logs: self.flight_logs,
                validate: self.validate,
                audit_log: self.audit_log,
                audit_recorder: self.audit_recorder,
                store: config.store_section(),
            },
            logs: self.logs,
            hosts,
            http: self.http,
        });
        let cluster = ClusterServer::from_arc(Arc::clone(&service))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(REPLY_BYTES_MAX);

        let (keys, audit) = (self.token.keys.clone(), self.audit.clone());
        let enrolment = EnrolmentService { keys, config: config.clone(), audit, cluster: service };

        let mut token = self.token;
        let of_workers = move |request: tonic::Request<()>| match Claim::of(&request) {
            // The leader verifies the claim later.
            Some(_) => Ok(request),
            None if request.extensions().get::<WorkerCertificate>().is_some() => {
                Err(Status::unauthenticated(
                    "the certificate of a worker needs its key: put that in cluster.token_file",
                ))
            }
            None => token.call(request),
        };

        // Raft and enrolment need no interceptor: one checks the token itself, the other an
        // invitation.
        let routes = Routes::new(self.raft.into_server())
            .add_service(InterceptedService::new(cluster, entrance))
            .add_service(InterceptedService::new(sessions, of_workers))
            .add_service(EnrolmentServer::new(enrolment));

        let mut fronts = self.fronts;
        let others = move |request: Request| async move {
            match request.uri().path().starts_with("/api/") {
                true => fronts.call(request).await.into_response(),
                false => Status::unimplemented("").into_http::<Body>().into_response(),
            }
        };

        let mut router = routes.prepare().into_axum_router().fallback(others);
        if config.tls.is_enabled() {
            router = router.layer(middleware::from_fn(ask_for_certificate));
        }
        let router = router.layer(middleware::from_fn_with_state(self.audit, note_refusal));
        let router = router.layer(middleware::from_fn_with_state(self.for_keys, answer_keys));
        serve(config, listener, router, shutdown)
    }
}

/// Serves the HTTP API on the gRPC port, but only for AWS-style requests and those with a key,
/// because the HTTP routes otherwise trust loopback callers. Logins and jobs then need only the
/// coordinators' addresses, whatever `http.listen` is.
///
/// This grants no extra access, since keys and jobs can use this port anyway. Keys that only name a
/// user, and store keys, are accepted only from the cluster's own hosts, which have the token.
async fn answer_keys(
    axum::extract::State((gate, routes)): axum::extract::State<(Gate, HttpRoutes)>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_http2 = request.version() == Version::HTTP_2;
    let extensions = request.extensions_mut();
    let is_stranger =
        extensions.get::<Encrypted>().is_some() && extensions.get::<Certified>().is_none();
    // An HTTP/1 request may come through a worker's tunnel, which any program on that host can use.
    if !is_http2 {
        extensions.remove::<Certified>();
    }

    let is_probe = request.uri().path() == HTTP_PROBE_PATH && !is_for_aws(&request);
    let has_key = bearer(request.headers()).is_some_and(|text| gate.identify(text).is_some());
    // This route also accepts a worker's key.
    let is_for_keys = request.uri().path() == store::issued::PATH;
    // Registry clients first try without credentials, and then send them as a password. The
    // registry trusts no address.
    let is_for_images = request.uri().path().starts_with("/v2/");
    if !(is_probe || has_key || is_for_keys || is_for_images || is_for_aws(&request)) {
        return next.run(request).await;
    }

    if is_stranger {
        request.extensions_mut().insert(KeysOnly);
    }
    match routes.get().cloned() {
        Some(_) if is_probe => StatusCode::NO_CONTENT.into_response(),
        Some(mut routes) => routes.call(request).await.into_response(),
        None => {
            let text = "this coordinator cannot serve HTTP: see http.listen in its cluster.toml";
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
    }
}

/// Writes authentication failures of the coordinator and worker services to the audit log. The
/// client service logs its own.
async fn note_refusal(
    axum::extract::State(audit): axum::extract::State<api::audit::Sink>,
    request: Request,
    next: Next,
) -> Response {
    let method = request.uri().path().strip_prefix("/cohort.v1.");
    let method = method.filter(|it| !it.starts_with("Cluster/")).map(str::to_owned);
    let address = gate::address(request.extensions());

    let response = next.run(request).await;
    if let Some(method) = method
        && let Some(status) = Status::from_header_map(response.headers())
        && status.code() == tonic::Code::Unauthenticated
    {
        let unknown = api::caller::Caller::default().at(api::caller::Front::Cluster, address);
        audit.refused(&unknown, &method, "", status.message());
    }
    response
}

/// Requires a certificate for everything but the client service, which then requires a key instead.
/// A worker certificate only opens services that do further checks.
async fn ask_for_certificate(mut request: Request, next: Next) -> Response {
    let mut is_open = request.uri().path().starts_with("/cohort.v1.Cluster/");
    if request.extensions().get::<WorkerCertificate>().is_some() {
        let paths = ["/cohort.v1.WorkerSession/", "/cohort.v1.Enrolment/", "/api/"];
        is_open |= paths.iter().any(|it| request.uri().path().starts_with(it));
        request.extensions_mut().insert(KeysOnly);
    }

    match is_open || request.extensions().get::<Certified>().is_some() {
        true => next.run(request).await,
        false => uncertified().into_http::<Body>().into_response(),
    }
}

/// Responds to every request with `status`, which explains why this coordinator cannot take part in
/// the cluster.
pub(crate) fn refuse_all(
    config: &ClusterConfig,
    listener: TcpListener,
    status: Status,
) -> Result<JoinHandle<()>, CoordinatorError> {
    let answer = move || std::future::ready(status.clone().into_http::<Body>());
    serve(config, listener, Router::new().fallback(answer), CancellationToken::new())
}

fn serve(
    config: &ClusterConfig,
    listener: TcpListener,
    router: Router,
    shutdown: CancellationToken,
) -> Result<JoinHandle<()>, CoordinatorError> {
    let failed = |error: std::io::Error| CoordinatorError::Serve(error.to_string());
    let listener = tokio::net::TcpListener::from_std(listener).map_err(failed)?;

    let mut limits = ConnectionLimits {
        http2: true,
        http2_age_max: None,
        http2_probe_interval: PROBE_INTERVAL,
        ..ConnectionLimits::new(CONNECTIONS_MAX, DRAIN_MAX)
    };
    if config.tls.is_enabled() {
        limits.tls = Some(coordinator_tls(&config.tls).map_err(ConnectError::File)?);
    }

    Ok(tokio::spawn(gateway::serve(listener, router, limits, shutdown)))
}
