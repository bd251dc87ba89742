//! Runs a temporary cluster in this process for one benchmark.

use api::config::ClusterConfig;
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};

use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{ErrorContext, Result};
use crate::processes::rank_processes;

/// Starts a cluster with one coordinator and `workers` workers of `slots` slots each, and passes a
/// client to `benchmark`. Stops everything once that returns.
pub async fn with_temporary_cluster<T>(
    config: ClusterConfig,
    workers: u32,
    slots: u32,
    benchmark: impl AsyncFnOnce(ClusterClient) -> Result<T>,
) -> Result<T> {
    let folder = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
    let mut cluster = EmbeddedCluster::start(EmbeddedOptions {
        dir: folder.path().to_owned(),
        config,
        config_file: None,
        coordinators: 1,
        workers,
        slots,
        endpoint_slots: 0,
        port: 0,
        is_read_only: false,
        is_temporary: true,
    })
    .await?;

    let access = cluster.access.clone();
    let benchmark_result =
        cluster.supervise(async { benchmark(access.connect().await?).await }).await;

    // The ranks are killed, so that they do not write a last checkpoint.
    for (_, pid) in rank_processes(std::process::id()) {
        let _ = kill(pid, Signal::SIGKILL);
    }

    let stop_result = cluster.stop().await;
    let value = benchmark_result?;
    stop_result?;
    Ok(value)
}
