//! The gateway: its listener and its routes.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use api::config::{HttpSection, ServeSection, TlsSection};
use api::lock;
use api::protocol::tls::TlsError;
use axum::extract::Request;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use store::SigningKeys;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::access;
use crate::body::BodyReader;
use crate::connection::{self, ConnectionLimits};
use crate::directory::EndpointDirectory;
use crate::endpoints::EndpointRouter;
use crate::forward::ReplicaClient;
use crate::load::LoadBalancer;
use crate::meter::{GatewayMeter, MetricsReport};
use crate::prometheus::{MetricsCollector, ResponseMetrics};
use crate::rejection::{format_openai_errors, reject};
use crate::shadow::ShadowTraffic;
use crate::tls::frontend_tls;
use crate::traffic_sampler::TrafficSampler;

/// Limits concurrent caller connections. See also `MAX_REQUESTS` in `load`.
const MAX_CONNECTIONS: usize = 384;
/// The offset from the HTTP port to the port that serves apps, such as notebooks. Leaves space for
/// five coordinators on consecutive ports of one host.
const APPS_PORT_OFFSET: u16 = 5;

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// Where to listen. Port 0 means any free port.
    pub listen: SocketAddr,
    /// This host's certificates. Needed for callers from other hosts and for replicas on other
    /// hosts.
    pub tls: TlsSection,
    /// Verifies the tokens that remote callers send.
    pub keys: SigningKeys,
    /// The HTTP settings, including how long requests may wait.
    pub http: HttpSection,
    /// The replicas' settings. Their body limits and drain timeout also apply to the gateway.
    pub serve: ServeSection,
    /// The other services on this port.
    pub frontends: Frontends,
    /// The metrics that `/metrics` exposes in addition to the gateway's own.
    pub metrics: MetricsCollector,
}

/// The other services on a gateway's port, which authenticate their callers themselves. Each
/// request carries a [`Router`] extension for sending requests to endpoints.
#[derive(Clone, Debug, Default)]
pub struct Frontends {
    /// Handles requests with an AWS signature.
    pub aws: Option<Router>,
    /// Handles its own paths. Must not have a fallback.
    pub path_routes: Router,
    /// Receives the gateway's metrics.
    pub reports: Option<tokio::sync::mpsc::Sender<MetricsReport>>,
    /// Additional routes, such as those for queues, whose callers the gateway authenticates.
    pub queues: Router,
    /// Served on a second port, which browsers treat as a separate origin. Requests to
    /// `path_routes` then carry an [`AppsPort`].
    pub apps: Option<Router>,
    /// Receives the frontends' changes and rejections, for the audit log.
    pub audit: api::audit::AuditSink,
}

/// A request extension with the port on which [`Frontends::apps`] is served.
#[derive(Clone, Copy, Debug)]
pub struct AppsPort(pub u16);

/// Why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// Other hosts would send the token in plain text.
    #[error(
        "http.listen = {0} accepts requests from other hosts, which requires TLS: set tls.ca, \
         tls.certificate and tls.key (`cluster certs` creates the files), or listen on 127.0.0.1"
    )]
    Plaintext(SocketAddr),
    /// The port is taken, or the address does not belong to this host.
    #[error(
        "cannot listen on {address}: {source}; choose another address or port with http.listen"
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The reason.
        source: std::io::Error,
    },
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A gateway with an open port.
pub struct Gateway {
    listener: TcpListener,
    address: SocketAddr,
    limits: ConnectionLimits,
    router: Router,
    apps: Option<(TcpListener, Router)>,
    stopping: CancellationToken,
}

impl Gateway {
    /// Opens the port.
    ///
    /// # Errors
    /// Returns [`GatewayError`] if the port or the TLS settings cannot be used.
    pub async fn bind(
        options: GatewayOptions,
        directory: Arc<dyn EndpointDirectory>,
    ) -> Result<Self, GatewayError> {
        let GatewayOptions { listen, tls, keys, http, serve, mut frontends, metrics } = options;
        let mut limits = ConnectionLimits::new(MAX_CONNECTIONS, serve.drain_timeout.0);
        limits.http2 = true;
        if !listen.ip().is_loopback() {
            if !tls.is_enabled() {
                return Err(GatewayError::Plaintext(listen));
            }
            limits.tls = Some(frontend_tls(&tls)?);
        }

        let listen_error = |source| GatewayError::Listen { address: listen, source };
        let listener = TcpListener::bind(listen).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;

        let mut apps = None;
        if let Some(router) = frontends.apps.take() {
            let listener = bind_apps(listen, http.apps_port).await.map_err(listen_error)?;
            let port = AppsPort(listener.local_addr().map_err(listen_error)?.port());
            frontends.path_routes = frontends.path_routes.layer(Extension(port));
            apps = Some((listener, router));
        }

        let stopping = CancellationToken::new();
        let meter = GatewayMeter::default();
        if let Some(reports) = frontends.reports.clone() {
            tokio::spawn(
                stopping.clone().run_until_cancelled_owned(meter.clone().report_loop(reports)),
            );
        }

        let endpoints = EndpointRouter {
            shadows: ShadowTraffic::new(&tls, meter.clone())?,
            meter,
            demand_tracker: directory.demand_tracker(),
            directory,
            load_balancer: LoadBalancer::default(),
            variant_sampler: TrafficSampler::default(),
            replica_client: ReplicaClient::new(&tls)?,
            body_reader: BodyReader::new(serve.body_max.0, serve.queue_bytes.0),
            max_wait: http.wait.0,
            stopping: stopping.clone(),
        };
        let router = build_router(endpoints, keys, frontends, metrics);
        Ok(Self { listener, address, limits, router, apps, stopping })
    }

    /// Returns the address that the gateway listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the router that handles the gateway's requests.
    pub fn router(&self) -> Router {
        self.router.clone()
    }

    /// Serves requests until `shutdown`. Running requests then get the drain timeout to finish.
    pub async fn run(self, shutdown: CancellationToken) {
        if let Some((listener, router)) = self.apps {
            let limits = self.limits.clone();
            let stopping = self.stopping.clone();
            tokio::spawn(connection::serve(listener, router, limits, stopping));
        }

        let serving =
            connection::serve(self.listener, self.router, self.limits, self.stopping.clone());
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            () = &mut serving => {}
            () = shutdown.cancelled() => {
                self.stopping.cancel();
                serving.await;
            }
        }
    }
}

/// Binds the apps port, `http.apps_port`. If it is taken, any free port will do, because links to
/// apps point to the HTTP port rather than to this one.
async fn bind_apps(listen: SocketAddr, port: u16) -> std::io::Result<TcpListener> {
    // An apps port of 0 means that it is derived from the HTTP port.
    let port = match (port, listen.port()) {
        (0, 0) => 0,
        (0, http) => http.checked_add(APPS_PORT_OFFSET).unwrap_or(0),
        (port, _) => port,
    };
    let error = match TcpListener::bind((listen.ip(), port)).await {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };

    let listener = TcpListener::bind((listen.ip(), 0)).await?;
    let actual_port = listener.local_addr()?.port();
    tracing::warn!(%error, "apps are served on port {actual_port} instead of {port}; choose one with http.apps_port");
    Ok(listener)
}

/// Builds all routes. The token is checked only for those added before the access layer.
fn build_router(
    endpoints: EndpointRouter,
    keys: SigningKeys,
    frontends: Frontends,
    metrics: MetricsCollector,
) -> Router {
    let responses = Arc::<Mutex<ResponseMetrics>>::default();
    let response_stats = Arc::clone(&responses);
    let metrics_handler = move || async move {
        let mut page = metrics.collect().await;
        lock(&responses).write_to("cohort_http", &mut page);
        page
    };

    let auth_state = Arc::new((keys, Some(Arc::clone(&endpoints.directory))));
    let directory = Arc::clone(&endpoints.directory);
    let endpoints =
        endpoints.routes().merge(frontends.queues).layer(from_fn(access::sandbox_user_content));
    let endpoints_extension = Extension(endpoints.clone());
    let gateway_router = Router::new()
        .route("/ping", get(ping))
        .route("/metrics", get(metrics_handler))
        .merge(endpoints)
        .layer(from_fn_with_state(auth_state, access::authorize_request))
        .method_not_allowed_fallback(wrong_method)
        .fallback(no_such_path)
        .layer(from_fn(format_openai_errors))
        .merge(frontends.path_routes.layer(endpoints_extension.clone()));
    let aws = frontends
        .aws
        .map(|aws| aws.layer(endpoints_extension).layer(from_fn(access::sandbox_user_content)));

    // `with_state` builds the layers once instead of for each request.
    let routers = Arc::new((gateway_router.with_state(()), aws.map(|aws| aws.with_state(()))));
    Router::new().fallback(move |mut request: Request| async move {
        // Rewrite the URI before the routes extract the name.
        if let Some(uri) = directory.rewrite_uri(request.uri(), request.headers()) {
            *request.uri_mut() = uri;
        }

        let started_at = Instant::now();
        let (gateway_router, aws): &(Router, Option<Router>) = &routers;
        let router =
            aws.as_ref().filter(|_| is_aws_request(&request)).unwrap_or(gateway_router).clone();
        let response = router.oneshot(request).await.unwrap_or_else(|never| match never {});
        let status = response.status().as_u16();
        lock(&response_stats).record(status, started_at.elapsed());
        response
    })
}

/// Returns whether a request has an AWS signature in a header or its query, or comes from an AWS
/// client without keys.
pub fn is_aws_request(request: &Request) -> bool {
    let header = request.headers().get(header::AUTHORIZATION);
    let has_header = |name: &str| request.headers().contains_key(name);
    let is_from_aws_sdk = has_header("x-amz-target") || has_header("amz-sdk-invocation-id");
    header.map_or(is_from_aws_sdk, |text| text.as_bytes().starts_with(b"AWS4-"))
        || request.uri().query().is_some_and(|query| query.contains("Signature="))
}

async fn ping() -> axum::Json<serde_json::Value> {
    axum::Json(serde_json::json!({ "status": "ok" }))
}

async fn no_such_path(uri: Uri) -> Response {
    let message = format!(
        "there is nothing at `{}`: send requests for an endpoint to /endpoints/NAME/invocations or, for OpenAI's API, to /endpoints/NAME/v1/chat/completions, …/v1/completions, …/v1/embeddings or …/v1/models",
        uri.path()
    );
    reject(StatusCode::NOT_FOUND, &message)
}

async fn wrong_method(uri: Uri) -> Response {
    let message = format!(
        "wrong method for `{}`: use POST for invocations and GET for ping and models",
        uri.path()
    );
    reject(StatusCode::METHOD_NOT_ALLOWED, &message)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::extract::ConnectInfo;
    use axum::http::Request;

    use super::*;
    use crate::directory::{ReplicaLookup, VariantChoice};

    struct EmptyDirectory;

    impl EndpointDirectory for EmptyDirectory {
        fn endpoint(&self, _: &str, _: VariantChoice<'_>) -> ReplicaLookup {
            ReplicaLookup::Unknown { nearest: None }
        }
    }

    fn options(listen: &str) -> GatewayOptions {
        GatewayOptions {
            listen: listen.parse().expect("an address"),
            tls: TlsSection::default(),
            keys: SigningKeys::from_token(api::Secret::new("token")),
            http: HttpSection::default(),
            serve: ServeSection::default(),
            frontends: Frontends::default(),
            metrics: MetricsCollector::default(),
        }
    }

    #[tokio::test]
    async fn remote_callers_are_rejected_without_the_token() {
        let gateway =
            Gateway::bind(options("127.0.0.1:0"), Arc::new(EmptyDirectory)).await.expect("bound");
        for (caller, token, status) in [
            ("127.0.0.1:9", "", 404),
            ("10.0.0.9:9", "", 401),
            ("10.0.0.9:9", "Bearer wrong", 401),
            ("10.0.0.9:9", "Bearer token", 404),
        ] {
            let caller: SocketAddr = caller.parse().expect("an address");
            let request = Request::post("/endpoints/digits/invocations")
                .extension(ConnectInfo(caller))
                .header(header::AUTHORIZATION, token)
                .body(Body::empty())
                .expect("a request");
            let response = gateway.router.clone().oneshot(request).await.expect("an answer");
            assert_eq!(response.status().as_u16(), status, "{caller} {token}");
        }

        let remote_caller = ConnectInfo(SocketAddr::from(([10, 0, 0, 9], 9)));
        let request = Request::get("/metrics").extension(remote_caller).body(Body::empty());
        let response =
            gateway.router.oneshot(request.expect("a request")).await.expect("an answer");
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    }

    #[tokio::test]
    async fn errors_under_v1_use_the_openai_format() {
        let gateway =
            Gateway::bind(options("127.0.0.1:0"), Arc::new(EmptyDirectory)).await.expect("bound");
        let chat = "/endpoints/a/v1/chat/completions";
        for (caller, method, path, status, json_pointer) in [
            ("127.0.0.1:9", "POST", chat, 404, "/error/message"),
            ("10.0.0.9:9", "POST", chat, 401, "/error/code"),
            ("127.0.0.1:9", "GET", chat, 405, "/error/message"),
            ("127.0.0.1:9", "GET", "/endpoints/a/v1/models", 404, "/error/message"),
            ("127.0.0.1:9", "POST", "/endpoints/v1/invocations", 404, "/error"),
        ] {
            let caller: SocketAddr = caller.parse().expect("an address");
            let request =
                Request::builder().method(method).uri(path).extension(ConnectInfo(caller));
            let request = request.body(Body::empty()).expect("a request");

            let response = gateway.router.clone().oneshot(request).await.expect("an answer");
            assert_eq!(response.status().as_u16(), status, "{path}");
            let body = axum::body::to_bytes(response.into_body(), 1 << 10).await.expect("short");
            let body: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
            assert!(body.pointer(json_pointer).is_some_and(|value| value.is_string()), "{body}");
        }
    }

    #[tokio::test]
    async fn other_hosts_need_tls() {
        let error = Gateway::bind(options("0.0.0.0:0"), Arc::new(EmptyDirectory)).await.err();
        let text = error.expect("open").to_string();
        assert!(
            text.contains("http.listen = 0.0.0.0:0 accepts requests from other hosts"),
            "{text}"
        );
    }
}
