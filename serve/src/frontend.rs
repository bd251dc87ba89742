//! A model server's listener and the middleware around its routes.

use std::net::SocketAddr;
use std::sync::Arc;

use api::config::{ServeSection, StoreSection, TlsSection};
use api::{Name, Secret};
use axum::Router;
use axum::http::HeaderValue;
use axum::middleware::from_fn_with_state;
use gateway::ConnectionLimits;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::async_inference;
use crate::capture::{self, DataCapture};
use crate::endpoint_middleware::{self, SupportedTargets};
use crate::error::ServeError;
use crate::explain::Explainer;
use crate::metrics::ServerMetrics;
use crate::smoke_test::{self, ExampleRecorder};

/// Connections allowed beyond those of queued and running requests: uploads, health checks, metric
/// scrapes and idle ones. With the default queue the total is about a thousand.
const EXTRA_CONNECTIONS: usize = 768;

/// A bound port and the options for serving on it.
pub(crate) struct Frontend {
    listener: TcpListener,
    pub(crate) address: SocketAddr,
    limits: ConnectionLimits,
    endpoint: Option<HeaderValue>,
    /// Whether a request's headers may select a target model or a target container.
    pub(crate) targets: SupportedTargets,
    /// Whether to serve Triton's routes.
    pub(crate) is_triton: bool,
    /// Records a sample of the requests.
    pub(crate) capture: Option<Arc<DataCapture>>,
    /// Explains every prediction, if the endpoint is configured to.
    pub(crate) explainer: Option<Arc<Explainer>>,
    /// The workload name and store that locate asynchronous requests. Requests that are already
    /// queued are served even if the endpoint accepts no new asynchronous requests.
    pub(crate) async_queue: Option<(Name, StoreSection)>,
    /// Records an example request, with which new replicas test their model.
    pub(crate) examples: Arc<ExampleRecorder>,
    pub(crate) metrics: Arc<ServerMetrics>,
    /// Lets other replicas read the example request.
    pub(crate) example_secret: Option<Secret>,
    /// Whether a port without TLS admits Unix users other than this process's user and root.
    pub(crate) allows_other_users: bool,
    /// Cancelled when the server stops.
    pub(crate) stop_signal: CancellationToken,
}

impl Frontend {
    pub(crate) async fn bind(
        listen: SocketAddr,
        config: &ServeSection,
    ) -> Result<Self, ServeError> {
        let listen_error = |source| ServeError::Listen { address: listen, source };
        let listener = TcpListener::bind(listen).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;

        let max_connections = config.request_limit() + EXTRA_CONNECTIONS;
        let limits = ConnectionLimits::new(max_connections, config.drain_timeout.0);

        let example_recorder = Arc::default();
        let stop_signal = CancellationToken::new();
        let endpoint = None;
        let example_secret = None;
        let metrics = Arc::default();
        let targets = SupportedTargets::default();
        Ok(Self {
            listener,
            address,
            limits,
            endpoint,
            targets,
            is_triton: false,
            capture: None,
            explainer: None,
            async_queue: None,
            examples: example_recorder,
            metrics,
            example_secret,
            allows_other_users: false,
            stop_signal,
        })
    }

    /// See [`crate::ModelServer::for_endpoint`].
    pub(crate) fn for_endpoint(
        mut self,
        name: &Name,
        tls: Option<&TlsSection>,
    ) -> Result<Self, ServeError> {
        self.endpoint = HeaderValue::from_str(name.as_str()).ok();
        self.limits.tls = tls.map(gateway::replica_tls).transpose()?;
        Ok(self)
    }

    /// Serves until `shutdown`, then gives running requests the drain timeout to finish.
    pub(crate) async fn run(self, mut router: Router, shutdown: impl Future<Output = ()>) {
        if let Some(capture) = self.capture {
            router = router.layer(from_fn_with_state(capture, capture::capture_middleware));
        }
        if self.is_triton {
            router = router.layer(axum::middleware::from_fn(crate::triton::translate_headers));
        }

        if let Some(endpoint) = self.endpoint {
            let endpoint_layer = from_fn_with_state(
                Arc::new((endpoint, self.targets)),
                endpoint_middleware::wrap_request,
            );
            if let Some((workload, store)) = self.async_queue {
                let model_router = router.clone().layer(endpoint_layer.clone());
                router = router.merge(async_inference::routes(workload, store, model_router));
            }
            router = router.layer(endpoint_layer);
        }

        if self.limits.tls.is_some() {
            router = router.layer(axum::middleware::from_fn(gateway::reject_workers));
        } else if !self.allows_other_users {
            router = router.layer(axum::middleware::from_fn(gateway::reject_other_users));
        }

        // Add this route after these layers, so that they do not apply to it.
        // Other replicas call the route with a worker certificate and the secret.
        if let Some(example_secret) = &self.example_secret {
            router = router.merge(smoke_test::example_routes(self.examples, example_secret));
        }

        let server = gateway::serve(self.listener, router, self.limits, self.stop_signal.clone());
        let mut server = std::pin::pin!(server);
        tokio::select! {
            () = &mut server => {}
            () = shutdown => {
                self.stop_signal.cancel();
                server.await;
            }
        }
    }
}
