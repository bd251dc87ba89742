//! The listener of a model server.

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

use crate::capture::{self, Capture};
use crate::edge::{self, Targets};
use crate::error::ServeError;
use crate::example::{self, Examples};
use crate::metrics::Metrics;
use crate::queued;

/// Connections besides those of waiting and running requests: uploads, health checks, reads of the
/// metrics, and idle ones. With the default queue it makes about a thousand.
const CONNECTIONS_SPARE: usize = 768;

/// An open port.
pub(crate) struct Front {
    listener: TcpListener,
    pub(crate) address: SocketAddr,
    limits: ConnectionLimits,
    endpoint: Option<HeaderValue>,
    /// Requests that choose what the model does not have are refused.
    pub(crate) targets: Targets,
    /// Whether it has Triton's routes.
    pub(crate) is_triton: bool,
    /// Keeps a share of the requests.
    pub(crate) capture: Option<Arc<Capture>>,
    /// With the name of its workload: where asynchronous requests are. Also a replica that takes no more of them answers those that wait.
    pub(crate) queues: Option<(Name, StoreSection)>,
    pub(crate) examples: Arc<Examples>,
    pub(crate) metrics: Arc<Metrics>,
    /// Replicas that know it can read the example.
    pub(crate) secret: Option<Secret>,
    /// Cancelled when the server stops.
    pub(crate) stopping: CancellationToken,
}

impl Front {
    pub(crate) async fn bind(
        listen: SocketAddr,
        section: &ServeSection,
    ) -> Result<Self, ServeError> {
        let unusable = |source| ServeError::Listen { address: listen, source };
        let listener = TcpListener::bind(listen).await.map_err(unusable)?;
        let address = listener.local_addr().map_err(unusable)?;
        let waiting = section.queue_max + section.batch_max.max(1);
        let connections_max = waiting as usize + CONNECTIONS_SPARE;
        let limits = ConnectionLimits::new(connections_max, section.drain_timeout.0);
        let (examples, stopping) = (Arc::default(), CancellationToken::new());
        let (endpoint, secret, metrics) = (None, None, Arc::default());
        let targets = Targets::default();
        Ok(Self {
            listener,
            address,
            limits,
            endpoint,
            targets,
            is_triton: false,
            capture: None,
            queues: None,
            examples,
            metrics,
            secret,
            stopping,
        })
    }

    /// See [`crate::Server::of_endpoint`].
    pub(crate) fn of_endpoint(
        mut self,
        name: &Name,
        tls: Option<&TlsSection>,
    ) -> Result<Self, ServeError> {
        self.endpoint = HeaderValue::from_str(name.as_str()).ok();
        self.limits.tls = tls.map(gateway::replica_tls).transpose()?;
        Ok(self)
    }

    /// Answers until `shutdown`. Then running requests get the drain time to finish.
    pub(crate) async fn run(self, mut router: Router, shutdown: impl Future<Output = ()>) {
        if let Some(capture) = self.capture {
            router = router.layer(from_fn_with_state(capture, capture::layer));
        }
        if self.is_triton {
            router = router.layer(axum::middleware::from_fn(crate::triton::translate));
        }
        if let Some(endpoint) = self.endpoint {
            let edge = from_fn_with_state(Arc::new((endpoint, self.targets)), edge::surround);
            if let Some((workload, store)) = self.queues {
                let model = router.clone().layer(edge.clone());
                router = router.merge(queued::routes(workload, store, model));
            }
            router = router.layer(edge);
        }
        if self.limits.tls.is_some() {
            router = router.layer(axum::middleware::from_fn(gateway::refuse_workers));
        }
        // Other replicas ask for it with the certificate of their worker, and a secret.
        if let Some(secret) = &self.secret {
            router = router.merge(example::show(self.examples, secret));
        }
        let serving = gateway::serve(self.listener, router, self.limits, self.stopping.clone());
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            () = &mut serving => {}
            () = shutdown => {
                self.stopping.cancel();
                serving.await;
            }
        }
    }
}
