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
use crate::body::Intake;
use crate::connection::{self, ConnectionLimits};
use crate::directory::Directory;
use crate::endpoints::Endpoints;
use crate::forward::Caller;
use crate::load::Loads;
use crate::meter::{Meter, Report};
use crate::prometheus::{Collector, Responses};
use crate::refusal::{openai_errors, refuse};
use crate::shadow::Shadows;
use crate::spread::Spread;
use crate::tls::front_tls;

/// Connections of callers at the same time. See also `REQUESTS_MAX` in `load`.
const CONNECTIONS_MAX: usize = 384;
/// From the HTTP port to that of the apps. Five coordinators on one host have consecutive ports.
const APPS_OFFSET: u16 = 5;

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// Where to listen. Port 0 means any free port.
    pub listen: SocketAddr,
    /// This host's certificates. Needed for callers from other hosts and for replicas on other
    /// hosts.
    pub tls: TlsSection,
    /// Callers from other hosts send one of its tokens.
    pub keys: SigningKeys,
    /// The time that requests may wait.
    pub section: HttpSection,
    /// The replicas' settings. The limits of bodies and the drain time also hold for the gateway.
    pub serve: ServeSection,
    /// What else answers at this port.
    pub fronts: Fronts,
    /// What `/metrics` shows besides the gateway's own requests.
    pub metrics: Collector,
}

/// The other servers at the port of a gateway. They check their callers themselves. Each request has an extension of the
/// type [`Router`], which sends requests to endpoints.
#[derive(Clone, Debug, Default)]
pub struct Fronts {
    /// Answers the requests that are signed as for AWS.
    pub aws: Option<Router>,
    /// Has paths of its own, and no fallback.
    pub routed: Router,
    /// Takes what the gateway has measured.
    pub reports: Option<tokio::sync::mpsc::Sender<Report>>,
    /// More routes, such as those of queues. The gateway checks the callers of these.
    pub queues: Router,
    /// Answers at a second port, which is another origin for browsers. The requests of `routed` then have an [`AppsPort`].
    pub apps: Option<Router>,
    /// Takes their changes and refusals, for the audit log.
    pub audit: api::audit::Sink,
}

/// An extension of a request: the port at which [`Fronts::apps`] answers.
#[derive(Clone, Copy, Debug)]
pub struct AppsPort(pub u16);

/// Why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// Other hosts would send the token in plain text.
    #[error(
        "http.listen = {0} accepts requests from other hosts, and this needs TLS: set tls.ca, \
         tls.certificate and tls.key (`cluster certs` makes the files), or listen on 127.0.0.1"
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
    /// [`GatewayError`].
    pub async fn bind(
        options: GatewayOptions,
        directory: Arc<dyn Directory>,
    ) -> Result<Self, GatewayError> {
        let GatewayOptions { listen, tls, keys, section, serve, mut fronts, metrics } = options;
        let mut limits = ConnectionLimits::new(CONNECTIONS_MAX, serve.drain_timeout.0);
        limits.http2 = true;
        if !listen.ip().is_loopback() {
            if !tls.is_enabled() {
                return Err(GatewayError::Plaintext(listen));
            }
            limits.tls = Some(front_tls(&tls)?);
        }
        let unusable = |source| GatewayError::Listen { address: listen, source };
        let listener = TcpListener::bind(listen).await.map_err(unusable)?;
        let address = listener.local_addr().map_err(unusable)?;
        let mut apps = None;
        if let Some(router) = fronts.apps.take() {
            let listener = bind_apps(listen, section.apps_port).await.map_err(unusable)?;
            let port = AppsPort(listener.local_addr().map_err(unusable)?.port());
            fronts.routed = fronts.routed.layer(Extension(port));
            apps = Some((listener, router));
        }
        let stopping = CancellationToken::new();
        let meter = Meter::default();
        if let Some(reports) = fronts.reports.clone() {
            tokio::spawn(stopping.clone().run_until_cancelled_owned(meter.clone().report(reports)));
        }
        let endpoints = Endpoints {
            shadows: Shadows::new(&tls, meter.clone())?,
            meter,
            demands: directory.demands(),
            directory,
            loads: Loads::default(),
            spread: Spread::default(),
            caller: Caller::new(&tls)?,
            intake: Intake::new(serve.body_max.0, serve.queue_bytes.0),
            wait: section.wait.0,
            stopping: stopping.clone(),
        };
        let router = router(endpoints, keys, fronts, metrics);
        Ok(Self { listener, address, limits, router, apps, stopping })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// What answers its requests.
    pub fn router(&self) -> Router {
        self.router.clone()
    }

    /// Answers requests until `shutdown`. Then running requests get the drain time to finish.
    pub async fn run(self, shutdown: CancellationToken) {
        if let Some((listener, router)) = self.apps {
            let (limits, stopping) = (self.limits.clone(), self.stopping.clone());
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

/// Opens the port of the apps. `port`: `http.apps_port`. Links lead to it through the HTTP port, so any port will do.
async fn bind_apps(listen: SocketAddr, port: u16) -> std::io::Result<TcpListener> {
    let port = match (port, listen.port()) {
        (0, 0) => 0,
        (0, http) => http.checked_add(APPS_OFFSET).unwrap_or(0),
        (port, _) => port,
    };
    let error = match TcpListener::bind((listen.ip(), port)).await {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    let listener = TcpListener::bind((listen.ip(), 0)).await?;
    let used = listener.local_addr()?.port();
    tracing::warn!(%error, "apps are at port {used} instead of {port}; choose one with http.apps_port");
    Ok(listener)
}

/// All routes. The token is checked only for those before `layer`.
fn router(endpoints: Endpoints, keys: SigningKeys, fronts: Fronts, metrics: Collector) -> Router {
    let responses = Arc::<Mutex<Responses>>::default();
    let counted = Arc::clone(&responses);
    let metrics = move || async move {
        let mut page = metrics.collect().await;
        lock(&responses).expose("cohort_http", &mut page);
        page
    };
    let access = Arc::new((keys, Some(Arc::clone(&endpoints.directory))));
    let directory = Arc::clone(&endpoints.directory);
    let endpoints = endpoints.routes().merge(fronts.queues).layer(from_fn(access::isolate));
    let to_endpoints = Extension(endpoints.clone());
    let own = Router::new()
        .route("/ping", get(ping))
        .route("/metrics", get(metrics))
        .merge(endpoints)
        .layer(from_fn_with_state(access, access::check))
        .method_not_allowed_fallback(wrong_method)
        .fallback(no_such_path)
        .layer(from_fn(openai_errors))
        .merge(fronts.routed.layer(to_endpoints.clone()));
    let aws = fronts.aws.map(|aws| aws.layer(to_endpoints).layer(from_fn(access::isolate)));
    // With a state, their layers are built now, and not for each request.
    let routers = Arc::new((own.with_state(()), aws.map(|aws| aws.with_state(()))));
    Router::new().fallback(move |mut request: Request| async move {
        // Before the routes read the name.
        if let Some(uri) = directory.meant(request.uri(), request.headers()) {
            *request.uri_mut() = uri;
        }
        let (begun, (own, aws)): (_, &(Router, Option<Router>)) = (Instant::now(), &routers);
        let router = aws.as_ref().filter(|_| is_for_aws(&request)).unwrap_or(own).clone();
        let response = router.oneshot(request).await.unwrap_or_else(|never| match never {});
        let status = response.status().as_u16();
        lock(&counted).add(status, begun.elapsed());
        response
    })
}

/// Whether a request is signed as for AWS, in a header or in its address, or comes from a client of AWS without keys.
pub fn is_for_aws(request: &Request) -> bool {
    let header = request.headers().get(header::AUTHORIZATION);
    let has = |name: &str| request.headers().contains_key(name);
    let is_of_client = has("x-amz-target") || has("amz-sdk-invocation-id");
    header.map_or(is_of_client, |text| text.as_bytes().starts_with(b"AWS4-"))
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
    refuse(StatusCode::NOT_FOUND, &message)
}

async fn wrong_method(uri: Uri) -> Response {
    let message = format!(
        "wrong method for `{}`: use POST for invocations and GET for ping and models",
        uri.path()
    );
    refuse(StatusCode::METHOD_NOT_ALLOWED, &message)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::extract::ConnectInfo;
    use axum::http::Request;

    use super::*;
    use crate::directory::{Choice, Lookup};

    struct Empty;

    impl Directory for Empty {
        fn endpoint(&self, _: &str, _: Choice<'_>) -> Lookup {
            Lookup::Unknown { nearest: None }
        }
    }

    fn options(listen: &str) -> GatewayOptions {
        GatewayOptions {
            listen: listen.parse().expect("an address"),
            tls: TlsSection::default(),
            keys: SigningKeys::of_token(api::Secret::new("token")),
            section: HttpSection::default(),
            serve: ServeSection::default(),
            fronts: Fronts::default(),
            metrics: Collector::default(),
        }
    }

    #[tokio::test]
    async fn callers_from_other_hosts_are_refused_without_the_token() {
        let gateway = Gateway::bind(options("127.0.0.1:0"), Arc::new(Empty)).await.expect("bound");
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
            let answer = gateway.router.clone().oneshot(request).await.expect("an answer");
            assert_eq!(answer.status().as_u16(), status, "{caller} {token}");
        }
        let far = ConnectInfo(SocketAddr::from(([10, 0, 0, 9], 9)));
        let request = Request::get("/metrics").extension(far).body(Body::empty());
        let answer = gateway.router.oneshot(request.expect("a request")).await.expect("an answer");
        assert_eq!(answer.status(), StatusCode::UNAUTHORIZED);
    }

    #[tokio::test]
    async fn errors_under_v1_have_the_form_of_openai() {
        let gateway = Gateway::bind(options("127.0.0.1:0"), Arc::new(Empty)).await.expect("bound");
        let chat = "/endpoints/a/v1/chat/completions";
        for (caller, method, path, status, place) in [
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
            let answer = gateway.router.clone().oneshot(request).await.expect("an answer");
            assert_eq!(answer.status().as_u16(), status, "{path}");
            let body = axum::body::to_bytes(answer.into_body(), 1 << 10).await.expect("short");
            let body: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
            assert!(body.pointer(place).is_some_and(|found| found.is_string()), "{body}");
        }
    }

    #[tokio::test]
    async fn other_hosts_need_tls() {
        let refused = Gateway::bind(options("0.0.0.0:0"), Arc::new(Empty)).await.err();
        let text = refused.expect("open").to_string();
        assert!(
            text.contains("http.listen = 0.0.0.0:0 accepts requests from other hosts"),
            "{text}"
        );
    }
}
