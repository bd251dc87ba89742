//! The server of `cluster serve` and `cluster predict` for a model that has a program or several containers.

use std::net::SocketAddr;

use api::config::StoreSection;
use api::exec::ModelPlans;
use api::protocol::events::ModelFact;
use api::spec::serving::Serving;
use cuda::Gpu;
use tokio_util::sync::CancellationToken;

use crate::container::Around;
use crate::container_server::ContainerServer;
use crate::error::ServeError;
use crate::front::Front;
use crate::server::ServerOptions;

/// A model that is ready, with the same server as in a replica.
pub struct ProgramServer(ContainerServer);

impl std::fmt::Debug for ProgramServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ProgramServer").field(&self.address()).finish()
    }
}

impl ProgramServer {
    /// Starts the programs. `exec`: what `cluster exec` reads. `store` and `gpu` are for containers of built-in algorithms.
    ///
    /// # Errors
    /// If the port is taken, or the model cannot be loaded.
    pub async fn start(
        ServerOptions { listen, section }: ServerOptions,
        model: (&ModelFact, ModelPlans),
        store: StoreSection,
        gpu: Option<Gpu>,
    ) -> Result<Self, ServeError> {
        let front = Front::bind(listen, &section).await?;
        let (failed, ended) = tokio::sync::mpsc::channel(1);
        let (serving, metrics) = (Serving::default(), front.metrics.clone());
        let around = Around { section, serving, store, metrics, gpu, failed };
        ContainerServer::start(front, model, around, ended).await.map(Self)
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// Answers until `shutdown`.
    ///
    /// # Errors
    /// If a program ends.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), ServeError> {
        self.0.run(shutdown).await
    }
}
