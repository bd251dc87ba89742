//! Exports the worker's Prometheus metrics.

use std::sync::Arc;

use api::config::ClusterConfig;
use api::resources::HostResources;
use api::{Name, Secret};
use gateway::{MetricsPage, WriteMetricsFn};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::info;

use crate::error::WorkerError;
use crate::tasks::ledger::Ledger;

/// Keeps the metrics exported until it is dropped.
pub(crate) struct MetricsGuard {
    _write_metrics: Arc<WriteMetricsFn>,
    _shutdown: DropGuard,
}

/// The sources of the worker's metrics.
pub(crate) struct WorkerMetrics {
    pub(crate) name: Name,
    pub(crate) slots: u32,
    pub(crate) resources: HostResources,
    pub(crate) ledger: Arc<Ledger>,
}

impl WorkerMetrics {
    /// Exports the metrics at `worker.metrics_listen` and through any coordinator in this process.
    pub(crate) async fn expose(
        self,
        config: &ClusterConfig,
        token: &Secret,
    ) -> Result<MetricsGuard, WorkerError> {
        let worker = self.name.clone();
        let write_metrics: Arc<WriteMetricsFn> = Arc::new(move |page| self.add_to(page));
        gateway::register_worker(&write_metrics);

        let shutdown = CancellationToken::new();
        if let Some(listen) = config.worker.metrics_listen {
            let token = token.clone();
            let write_metrics = write_metrics.clone();
            let shutdown = shutdown.clone();
            let serve_result =
                gateway::serve_metrics(listen, &config.tls, token, write_metrics, shutdown).await;
            let address = serve_result.map_err(|error| {
                WorkerError::Options(format!(
                    "cannot listen on {listen}: {error}; choose another address with worker.metrics_listen"
                ))
            })?;
            info!(%worker, %address, "listening for Prometheus");
        }

        Ok(MetricsGuard { _write_metrics: write_metrics, _shutdown: shutdown.drop_guard() })
    }

    fn add_to(&self, page: &mut MetricsPage) {
        let overview = self.ledger.overview();
        let host = &self.resources;
        let gauges: [(&str, &str, u64); 10] = [
            (
                "connected",
                "1 if the worker has a session with the leader.",
                overview.is_connected.into(),
            ),
            (
                "healthy",
                "0 until the host passes a required health check.",
                overview.is_healthy.into(),
            ),
            (
                "leaving",
                "1 if the worker is draining or its host may be reclaimed.",
                overview.is_leaving.into(),
            ),
            ("slots", "Tasks that the worker can run concurrently.", self.slots.into()),
            ("tasks", "Tasks that are running or starting.", overview.tasks as u64),
            ("cpus", "CPU cores on the host.", host.cpus.into()),
            ("memory_bytes", "Main memory on the host.", host.memory.0),
            ("gpus", "GPUs on the host.", host.gpus.len() as u64),
            ("gpus_used", "GPUs allocated to tasks.", overview.gpus.len() as u64),
            ("pending_reports", "Reports waiting for the leader.", overview.pending_facts as u64),
        ];

        for (name, help, value) in gauges {
            let name = format!("cohort_worker_{name}");
            page.gauge(&name, help).add(&[("worker", self.name.as_str())], value);
        }
    }
}
