//! This coordinator's HTTP port. Requests for an endpoint are forwarded to its replicas, even while
//! another coordinator leads or there is no leader.

mod demand;
mod endpoints;
mod guard;
mod lookup;
pub(crate) mod store_keys;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::config::StoreSection;
use axum::{Extension, Router};
use gate::Gate;
use gateway::{Gateway, GatewayOptions};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

use self::endpoints::Endpoints;
use crate::features::Access;
use crate::queues::Queues;
use crate::raft_node::RaftHandle;
use crate::rpc::forward::Forwarder;
use crate::rpc::peers::Peers;

const RETRY: Duration = Duration::from_secs(5);

/// The address of the HTTP port, as soon as it is open.
pub(crate) type HttpAddress = Arc<OnceLock<SocketAddr>>;

/// The HTTP port's router, set as soon as the port is open.
pub(crate) type HttpRoutes = Arc<OnceLock<Router>>;

/// The URL at which other hosts reach the HTTP port.
#[derive(Clone, Default)]
pub(crate) struct HttpUrl {
    pub(crate) listen: HttpAddress,
    /// The address of this coordinator's gRPC port.
    pub(crate) own: Option<api::Address>,
}

impl HttpUrl {
    /// Returns the URL, or an empty string if the port is not open.
    pub(crate) fn get(&self) -> String {
        let both = self.listen.get().zip(self.own.as_ref());
        both.map(|(listen, own)| api::protocol::tenant::http_url(*listen, own)).unwrap_or_default()
    }
}

/// A coordinator's HTTP port. The port stays open, using the last known records, while the
/// coordinator restarts after a full disk. It closes when this value is dropped.
pub(crate) struct HttpFront {
    pub(crate) address: HttpAddress,
    pub(crate) routes: HttpRoutes,
    pub(crate) metrics: gateway::Collector,
    pub(crate) features: Access,
    pub(crate) gate: Gate,
    raft: watch::Sender<RaftHandle>,
    peers: watch::Sender<Option<Arc<Peers>>>,
    demands: gateway::Demands,
    _shutdown: DropGuard,
}

impl HttpFront {
    /// Opens the port in the background. The coordinator keeps working even if that fails.
    pub(crate) fn open(
        mut options: GatewayOptions,
        raft: RaftHandle,
        queues: &Queues,
        store: StoreSection,
    ) -> Self {
        let (address, shutdown) = (HttpAddress::default(), CancellationToken::new());
        let (raft, newest) = watch::channel(raft);

        let features = Access::new();
        let fronts = &mut options.fronts;
        let guarded = queues.routes(newest.clone()).merge(features.routes());
        fronts.queues = std::mem::take(&mut fronts.queues).merge(guarded);

        let peers = watch::Sender::new(None);
        let source = guard::Newest(newest.clone(), peers.subscribe());
        let gate = Gate::new(options.keys.clone(), fronts.audit.clone(), source);
        for router in [fronts.aws.as_mut(), fronts.apps.as_mut(), Some(&mut fronts.routed)]
            .into_iter()
            .flatten()
        {
            *router = std::mem::take(router).layer(Extension(gate.clone()));
        }

        let issuing = store_keys::routes(gate.clone(), options.keys.clone(), store);
        fronts.routed = std::mem::take(&mut fronts.routed).merge(issuing);

        let endpoints = Arc::new(Endpoints::new(newest, features.clone(), gate.clone()));
        let (metrics, demands) = (options.metrics.clone(), endpoints.demands.clone());
        let routes = HttpRoutes::default();
        tokio::spawn(serve_http(options, endpoints, Arc::clone(&address), Arc::clone(&routes), shutdown.clone()));

        let _shutdown = shutdown.drop_guard();
        Self { address, routes, metrics, features, gate, raft, peers, demands, _shutdown }
    }

    /// Connects the gate to the leader, and reports the load on autoscaled variants to the leader
    /// until `shutdown`.
    pub(crate) fn connect(&self, forwarder: Forwarder, shutdown: CancellationToken) {
        self.peers.send_replace(Some(Arc::clone(&forwarder.peers)));
        let reporting = demand::report(self.demands.clone(), forwarder);
        tokio::spawn(shutdown.run_until_cancelled_owned(reporting));
    }

    /// Switches to the records of a restarted Raft node.
    pub(crate) fn follow(&self, raft: RaftHandle) {
        self.raft.send_replace(raft);
    }
}

async fn serve_http(
    options: GatewayOptions,
    endpoints: Arc<Endpoints>,
    address: HttpAddress,
    routes: HttpRoutes,
    shutdown: CancellationToken,
) {
    while !shutdown.is_cancelled() {
        match Gateway::bind(options.clone(), endpoints.clone()).await {
            Ok(gateway) => {
                info!(address = %gateway.address(), "listening for HTTP");
                let _ = routes.set(gateway.router());
                let _ = address.set(gateway.address());
                return gateway.run(shutdown).await;
            }
            Err(error) => warn!(%error, "cannot serve HTTP on this coordinator"),
        }
        shutdown.run_until_cancelled(tokio::time::sleep(RETRY)).await;
    }
}
