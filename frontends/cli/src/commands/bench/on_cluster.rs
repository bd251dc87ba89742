//! Runs a temporary cluster in this process for one benchmark.

use api::config::ClusterConfig;
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};

use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{Context, Result};
use crate::processes::rank_processes;

/// Starts a cluster with one coordinator and `workers` workers of `slots` slots each, and passes a
/// client to `benchmark`. Stops everything once that returns.
pub async fn on_cluster<T>(
    config: ClusterConfig,
    workers: u32,
    slots: u32,
    work: impl AsyncFnOnce(ClusterClient) -> Result<T>,
) -> Result<T> {
    let folder = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
    let mut embedded = Embedded::start(EmbeddedOptions {
        dir: folder.path().to_owned(),
        config,
        config_file: None,
        coordinators: 1,
        workers,
        slots,
        endpoint_slots: 0,
        port: 0,
        is_reader: false,
        is_temporary: true,
    })
    .await?;

    let access = embedded.access.clone();
    let ended = tokio::select! {
        ended = async { work(access.connect().await?).await } => ended,
        error = embedded.failed() => Err(error),
    };

    // The ranks are killed, so that they do not write a last checkpoint.
    for (_, pid) in rank_processes(std::process::id()) {
        let _ = kill(pid, Signal::SIGKILL);
    }

    let stopped = embedded.stop().await;
    let value = ended?;
    stopped?;
    Ok(value)
}
