//! Assembles the coordinator's gRPC server, which serves clients, workers and other coordinators.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use api::config::ClusterConfig;
use api::pb::cluster_server::ClusterServer;
use api::pb::enrolment_server::EnrolmentServer;
use api::pb::worker_session_server::WorkerSessionServer;
use api::protocol::command::MAX_REPLY_BYTES;
use api::protocol::connect::{ConnectError, HTTP_PROBE_PATH};
use api::protocol::session::MAX_MESSAGE_BYTES;
use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use gate::{AccessGate, KeysOnly};
use gateway::{
    ClusterCertified, ConnectionLimits, EncryptedTransport, WorkerCertificate, bearer_token,
    coordinator_tls, is_aws_request,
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
use crate::index::RecordIndex;
use crate::leader::commands::{CommandExecutor, JobValidator};
use crate::leader::gc::GarbageCollector;
use crate::leader::leadership::LeaderHandleWatch;
use crate::logs::log_stream::LogSources;
use crate::raft_node::RaftService;
use crate::rpc::authenticator::Authenticator;
use crate::rpc::cluster_service::ClusterService;
use crate::rpc::enrolment::EnrolmentService;
use crate::rpc::forward::LeaderForwarder;
use crate::rpc::identity::WorkerClaim;
use crate::rpc::peers::PeerClients;
use crate::rpc::session::SessionService;
use crate::rpc::token::{TokenCheck, missing_certificate_error};
use crate::task_handlers::TaskHandlers;

/// Each worker, peer coordinator and running command needs one connection.
const MAX_CONNECTIONS: usize = 16_384;
/// How long in-flight requests may continue at shutdown. The coordinator usually ends them sooner.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Both the interval and the timeout of the keepalive pings that detect dead hosts.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The most that a frame adds to the size of its message.
const FRAME_OVERHEAD_BYTES: usize = 64 << 10;

/// The components from which the server is built.
pub(crate) struct GrpcServices {
    pub(crate) cluster_id: String,
    pub(crate) token_check: TokenCheck,
    pub(crate) validate: JobValidator,
    pub(crate) handlers: TaskHandlers,
    pub(crate) audit: api::audit::AuditSink,
    pub(crate) audit_log: AuditLog,
    pub(crate) audit_recorder: AuditRecorder,
    pub(crate) index: RecordIndex,
    pub(crate) gc: GarbageCollector,
    pub(crate) leaderships: LeaderHandleWatch,
    pub(crate) peers: Arc<PeerClients>,
    pub(crate) logs: LogSources,
    pub(crate) flight_logs: Arc<FlightLogCollector>,
    pub(crate) raft: RaftService,
    pub(crate) http: HttpAddress,
    /// The HTTP frontends' routes. Workers forward their programs' MLflow API calls to these.
    pub(crate) frontend_routes: Router,
    /// The state of [`serve_authenticated_http`].
    pub(crate) http_state: (AccessGate, HttpRoutes),
}

impl GrpcServices {
    /// Serves until `shutdown`.
    pub(crate) fn serve(
        self,
        config: &ClusterConfig,
        listener: TcpListener,
        shutdown: CancellationToken,
    ) -> Result<JoinHandle<()>, CoordinatorError> {
        let rank_queries = Arc::clone(&self.flight_logs.queries);
        let hosts = Arc::new(super::hosts::HostInspector::new(config, self.logs.store.clone()));
        let sessions = SessionService {
            hosts: Arc::clone(&hosts),
            cluster_id: self.cluster_id,
            token_check: self.token_check.clone(),
            leaderships: self.leaderships.clone(),
            peers: Arc::clone(&self.peers),
            log_window: Arc::clone(&self.logs.window),
            rank_queries,
            next_session: Arc::new(AtomicU64::new(1)),
        };
        let sessions = WorkerSessionServer::new(sessions)
            .max_decoding_message_size(MAX_MESSAGE_BYTES + FRAME_OVERHEAD_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES + FRAME_OVERHEAD_BYTES);

        let raft = self.logs.raft.clone();
        let authenticator = Authenticator {
            token_check: self.token_check.clone(),
            has_tls: config.tls.is_enabled(),
            raft: raft.clone(),
            audit: self.audit.clone(),
            store_uri: config.store_uri(),
        };
        let service = Arc::new(ClusterService {
            authenticator: authenticator.clone(),
            forwarder: LeaderForwarder {
                leaderships: self.leaderships,
                peers: Arc::clone(&self.peers),
                raft: raft.clone(),
            },
            commands: CommandExecutor {
                peers: self.peers,
                token_file: config.cluster.token_file.clone(),
                raft,
                index: self.index,
                gc: self.gc,
                flight_logs: self.flight_logs,
                validate_job: self.validate,
                handlers: self.handlers,
                audit_log: self.audit_log,
                audit_recorder: self.audit_recorder,
                store: config.store_section(),
            },
            logs: self.logs,
            hosts,
            http: self.http,
        });
        let cluster = ClusterServer::from_arc(Arc::clone(&service))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_REPLY_BYTES);

        let keys = self.token_check.keys.clone();
        let audit = self.audit.clone();
        let enrolment = EnrolmentService { keys, config: config.clone(), audit, cluster: service };

        let mut token_check = self.token_check;
        let worker_interceptor = move |request: tonic::Request<()>| match WorkerClaim::from_request(
            &request,
        ) {
            // The leader verifies the claim later.
            Some(_) => Ok(request),
            None if request.extensions().get::<WorkerCertificate>().is_some() => {
                Err(Status::unauthenticated(
                    "the certificate of a worker needs its key: put the key in cluster.token_file",
                ))
            }
            None => token_check.call(request),
        };

        // Two services need no interceptor: Raft checks the token itself, and enrolment checks an
        // invitation.
        let routes = Routes::new(self.raft.into_server())
            .add_service(InterceptedService::new(cluster, authenticator))
            .add_service(InterceptedService::new(sessions, worker_interceptor))
            .add_service(EnrolmentServer::new(enrolment));

        let mut frontend_routes = self.frontend_routes;
        let fallback = move |request: Request| async move {
            match request.uri().path().starts_with("/api/") {
                true => frontend_routes.call(request).await.into_response(),
                false => Status::unimplemented("").into_http::<Body>().into_response(),
            }
        };

        let mut router = routes.prepare().into_axum_router().fallback(fallback);
        if config.tls.is_enabled() {
            router = router.layer(middleware::from_fn(require_certificate));
        }
        let router = router.layer(middleware::from_fn_with_state(self.audit, audit_auth_failures));
        let router =
            router.layer(middleware::from_fn_with_state(self.http_state, serve_authenticated_http));
        serve_router(config, listener, router, shutdown)
    }
}

/// Also serves the HTTP API on the gRPC port, so that users and jobs need to know only the
/// coordinators' addresses, and not `http.listen`. Only requests that are authenticated by their
/// content are passed on, such as AWS-style requests and those with an API key. Other requests must
/// not reach the HTTP routes, which trust loopback callers.
///
/// This grants no extra access, since key holders and jobs can use this port anyway. Two kinds of
/// key are accepted only from the cluster's own hosts, which have the cluster token anyway: the
/// object store's keys, and keys that state a user name without proving it.
async fn serve_authenticated_http(
    axum::extract::State((gate, routes)): axum::extract::State<(AccessGate, HttpRoutes)>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_http2 = request.version() == Version::HTTP_2;
    let extensions = request.extensions_mut();
    let lacks_certificate = extensions.get::<EncryptedTransport>().is_some()
        && extensions.get::<ClusterCertified>().is_none();
    // Ignore the certificate of an HTTP/1 request. The request may come through a worker's tunnel,
    // which any program on that host can use.
    if !is_http2 {
        extensions.remove::<ClusterCertified>();
    }

    let is_probe = request.uri().path() == HTTP_PROBE_PATH && !is_aws_request(&request);
    let has_key =
        bearer_token(request.headers()).is_some_and(|text| gate.identify_caller(text).is_some());
    // This route also accepts a worker's key.
    let is_store_key_request = request.uri().path() == store::sts::CREDENTIALS_PATH;
    // Container registry clients first try without credentials, and then send them as a password.
    // Passing these requests on is safe, because the registry does not trust loopback callers.
    let is_registry_request = request.uri().path().starts_with("/v2/");
    if !(is_probe
        || has_key
        || is_store_key_request
        || is_registry_request
        || is_aws_request(&request))
    {
        return next.run(request).await;
    }

    if lacks_certificate {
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
async fn audit_auth_failures(
    axum::extract::State(audit): axum::extract::State<api::audit::AuditSink>,
    request: Request,
    next: Next,
) -> Response {
    let method = request.uri().path().strip_prefix("/cohort.v1.");
    let method = method.filter(|it| !it.starts_with("Cluster/")).map(str::to_owned);
    let address = gate::peer_ip(request.extensions());

    let response = next.run(request).await;
    if let Some(method) = method
        && let Some(status) = Status::from_header_map(response.headers())
        && status.code() == tonic::Code::Unauthenticated
    {
        let anonymous_caller =
            api::caller::Caller::default().with_source(api::caller::Frontend::Cluster, address);
        audit.record_refusal(&anonymous_caller, &method, "", status.message());
    }
    response
}

/// Requires a cluster certificate for every service but the client service, which accepts an API
/// key instead. A worker's own certificate gives access only to services that do further checks.
async fn require_certificate(mut request: Request, next: Next) -> Response {
    let mut is_exempt = request.uri().path().starts_with("/cohort.v1.Cluster/");
    if request.extensions().get::<WorkerCertificate>().is_some() {
        let paths = ["/cohort.v1.WorkerSession/", "/cohort.v1.Enrolment/", "/api/"];
        is_exempt |= paths.iter().any(|it| request.uri().path().starts_with(it));
        request.extensions_mut().insert(KeysOnly);
    }

    match is_exempt || request.extensions().get::<ClusterCertified>().is_some() {
        true => next.run(request).await,
        false => missing_certificate_error().into_http::<Body>().into_response(),
    }
}

/// Responds to every request with `status`, which explains why this coordinator cannot take part in
/// the cluster.
pub(crate) fn reject_all_requests(
    config: &ClusterConfig,
    listener: TcpListener,
    status: Status,
) -> Result<JoinHandle<()>, CoordinatorError> {
    let respond = move || std::future::ready(status.clone().into_http::<Body>());
    serve_router(config, listener, Router::new().fallback(respond), CancellationToken::new())
}

fn serve_router(
    config: &ClusterConfig,
    listener: TcpListener,
    router: Router,
    shutdown: CancellationToken,
) -> Result<JoinHandle<()>, CoordinatorError> {
    let serve_error = |error: std::io::Error| CoordinatorError::Serve(error.to_string());
    let listener = tokio::net::TcpListener::from_std(listener).map_err(serve_error)?;

    let mut limits = ConnectionLimits {
        http2: true,
        http2_max_age: None,
        http2_ping_interval: KEEPALIVE_INTERVAL,
        ..ConnectionLimits::new(MAX_CONNECTIONS, DRAIN_TIMEOUT)
    };
    if config.tls.is_enabled() {
        limits.tls = Some(coordinator_tls(&config.tls).map_err(ConnectError::File)?);
    }

    Ok(tokio::spawn(gateway::serve(listener, router, limits, shutdown)))
}
