//! This coordinator's HTTP port. Requests for an endpoint are forwarded to its replicas, even while
//! another coordinator leads or there is no leader.

mod demand;
mod endpoints;
mod feature_lookup;
mod guard;
pub(crate) mod store_keys;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::config::StoreSection;
use axum::{Extension, Router};
use gate::AccessGate;
use gateway::{Gateway, GatewayOptions};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

use self::endpoints::ClusterEndpointDirectory;
use crate::features::FeatureStoreClient;
use crate::queues::EndpointQueues;
use crate::raft_node::RaftHandle;
use crate::rpc::forward::LeaderForwarder;
use crate::rpc::peers::PeerClients;

const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The address of the HTTP port, as soon as it is open.
pub(crate) type HttpAddress = Arc<OnceLock<SocketAddr>>;

/// The HTTP port's router, set as soon as the port is open.
pub(crate) type HttpRoutes = Arc<OnceLock<Router>>;

/// The URL at which other hosts reach the HTTP port.
#[derive(Clone, Default)]
pub(crate) struct HttpUrl {
    pub(crate) listen: HttpAddress,
    /// The address of this coordinator's gRPC port.
    pub(crate) grpc_address: Option<api::Address>,
}

impl HttpUrl {
    /// Returns the URL, or an empty string if the port is not open.
    pub(crate) fn get(&self) -> String {
        let addresses = self.listen.get().zip(self.grpc_address.as_ref());
        addresses
            .map(|(listen, grpc_address)| api::protocol::tenant::http_url(*listen, grpc_address))
            .unwrap_or_default()
    }
}

/// A coordinator's HTTP port. The port stays open, using the last known records, while the
/// coordinator restarts after a full disk. It closes when this value is dropped.
pub(crate) struct HttpFrontend {
    pub(crate) address: HttpAddress,
    pub(crate) routes: HttpRoutes,
    pub(crate) metrics: gateway::MetricsCollector,
    pub(crate) features: FeatureStoreClient,
    pub(crate) gate: AccessGate,
    raft: watch::Sender<RaftHandle>,
    peers: watch::Sender<Option<Arc<PeerClients>>>,
    demands: gateway::DemandTracker,
    _shutdown: DropGuard,
}

impl HttpFrontend {
    /// Opens the port in the background. The coordinator keeps working even if that fails.
    pub(crate) fn open(
        mut options: GatewayOptions,
        raft: RaftHandle,
        queues: &EndpointQueues,
        store: StoreSection,
    ) -> Self {
        let address = HttpAddress::default();
        let shutdown = CancellationToken::new();
        let (raft, current_raft) = watch::channel(raft);

        let features = FeatureStoreClient::new();
        let frontends = &mut options.frontends;
        let guarded_routes = queues.routes(current_raft.clone()).merge(features.routes());
        frontends.queues = std::mem::take(&mut frontends.queues).merge(guarded_routes);

        let peers = watch::Sender::new(None);
        let source = guard::RaftRecordSource {
            raft: current_raft.clone(),
            peers: peers.subscribe(),
            features: features.clone(),
        };
        let gate = AccessGate::new(options.keys.clone(), frontends.audit.clone(), source);
        for router in
            [frontends.aws.as_mut(), frontends.apps.as_mut(), Some(&mut frontends.path_routes)]
                .into_iter()
                .flatten()
        {
            *router = std::mem::take(router).layer(Extension(gate.clone()));
        }

        let store_key_routes = store_keys::routes(gate.clone(), options.keys.clone(), store);
        frontends.path_routes = std::mem::take(&mut frontends.path_routes).merge(store_key_routes);

        let endpoints =
            Arc::new(ClusterEndpointDirectory::new(current_raft, features.clone(), gate.clone()));
        let metrics = options.metrics.clone();
        let demand_tracker = endpoints.demands.clone();
        let routes = HttpRoutes::default();
        tokio::spawn(serve_http(
            options,
            endpoints,
            Arc::clone(&address),
            Arc::clone(&routes),
            shutdown.clone(),
        ));

        let _shutdown = shutdown.drop_guard();
        Self {
            address,
            routes,
            metrics,
            features,
            gate,
            raft,
            peers,
            demands: demand_tracker,
            _shutdown,
        }
    }

    /// Gives the access gate a connection to the leader. Also reports the request load on
    /// autoscaled endpoint variants to the leader, until `shutdown`.
    pub(crate) fn connect(&self, forwarder: LeaderForwarder, shutdown: CancellationToken) {
        self.peers.send_replace(Some(Arc::clone(&forwarder.peers)));
        let demand_task = demand::report_loop(self.demands.clone(), forwarder);
        tokio::spawn(shutdown.run_until_cancelled_owned(demand_task));
    }

    /// Switches to the records of a restarted Raft node.
    pub(crate) fn switch_raft(&self, raft: RaftHandle) {
        self.raft.send_replace(raft);
    }
}

async fn serve_http(
    options: GatewayOptions,
    endpoints: Arc<ClusterEndpointDirectory>,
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
        shutdown.run_until_cancelled(tokio::time::sleep(BIND_RETRY_DELAY)).await;
    }
}
