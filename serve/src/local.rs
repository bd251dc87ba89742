//! The local server behind `cluster serve` and `cluster predict`, for a model that is served by its
//! own program or by several containers.

use std::net::SocketAddr;

use api::config::StoreSection;
use api::exec::ModelPlans;
use api::protocol::events::ModelArtifact;
use api::spec::serving::ServingOptions;
use cuda::Gpu;
use tokio_util::sync::CancellationToken;

use crate::container::ReplicaContext;
use crate::container_server::ContainerServer;
use crate::error::ServeError;
use crate::frontend::Frontend;
use crate::server::ServerOptions;

/// A ready model, behind the same server that a replica uses.
pub struct ProgramServer(ContainerServer);

impl std::fmt::Debug for ProgramServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ProgramServer").field(&self.address()).finish()
    }
}

impl ProgramServer {
    /// Starts the model's processes from their `cluster exec` plans. `store` and `gpu` are for
    /// containers of built-in algorithms.
    ///
    /// # Errors
    /// If the port is taken, or the model cannot be loaded.
    pub async fn start(
        ServerOptions { listen, config, allows_other_users }: ServerOptions,
        artifact: &ModelArtifact,
        plans: ModelPlans,
        store: StoreSection,
        gpu: Option<Gpu>,
    ) -> Result<Self, ServeError> {
        let mut frontend = Frontend::bind(listen, &config).await?;
        frontend.allows_other_users = allows_other_users;
        let (failure_sender, failure_receiver) = tokio::sync::mpsc::channel(1);
        let serving = ServingOptions::default();
        let metrics = frontend.metrics.clone();
        let context = ReplicaContext {
            config,
            serving,
            store,
            metrics,
            gpu,
            failure_sender,
            progress_sender: None,
        };
        ContainerServer::start(frontend, artifact, plans, context, failure_receiver).await.map(Self)
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// Serves until `shutdown`.
    ///
    /// # Errors
    /// Fails if one of the model's processes exits.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), ServeError> {
        self.0.run(shutdown).await
    }
}
