//! `cluster up`: runs a cluster on this machine until Ctrl-C.

use std::path::PathBuf;
use std::time::Duration;

use api::config::ClusterConfig;
use client::ClusterClient;

use crate::args::{GlobalArgs, UpArgs};
use crate::context::{ClusterAccess, DEFAULT_DIR, load_config};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::Result;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{http, output};

/// How many times to check whether an HTTP port is open.
const HTTP_ATTEMPTS: u32 = 20;
const HTTP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A slot runs one task. Without --slots, each worker also gets at least this many extra slots that
/// are reserved for small endpoint replicas.
const MIN_ENDPOINT_SLOTS: u32 = 8;
/// How long to wait for the workers before announcing the cluster.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(10);
const WORKERS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the options for an embedded cluster whose state is in `dir`.
pub(super) fn embedded_options(
    dir: PathBuf,
    config: ClusterConfig,
    config_file: Option<PathBuf>,
    args: &UpArgs,
) -> EmbeddedOptions {
    let slots = if args.slots > 0 { args.slots } else { cores_per_worker(args.workers) };
    // Without separate slots, two idle endpoints would block every job on a two-core laptop.
    let endpoint_slots = if args.slots > 0 { 0 } else { slots.max(MIN_ENDPOINT_SLOTS) };
    EmbeddedOptions {
        dir,
        config,
        config_file,
        coordinators: args.coordinators,
        workers: args.workers,
        slots,
        endpoint_slots,
        port: args.port,
        is_read_only: false,
        is_temporary: false,
    }
}

/// Runs the cluster until a signal arrives, or until a coordinator or worker fails.
pub async fn up(global: &GlobalArgs, args: &UpArgs) -> Result<()> {
    worker::keep_heap_small();
    let dir = global.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
    let options = embedded_options(dir.clone(), load_config(global)?, global.config.clone(), args);
    let slots = options.slots;
    let mut signals = Signals::new()?;
    let mut cluster = signals.or_exit(EmbeddedCluster::start(options)).await?;

    let access = cluster.access.clone();
    let url = tokio::select! {
        url = cluster.supervise(wait_until_ready(&access, args.workers)) => url?,
        () = signals.wait() => return signals.or_exit(cluster.stop()).await,
    };

    let http_status = match &url {
        Some(url) => format!(
            "HTTP at {url}\nthe console is at {url}/; `cluster console` opens it, signed in"
        ),
        None => format!("but cannot serve HTTP at {} yet", cluster.config.http.listen),
    };
    let addresses: Vec<String> =
        cluster.access.coordinators.iter().map(ToString::to_string).collect();
    let document = serde_json::json!({
        "event": "up", "dir": dir, "coordinators": addresses, "workers": args.workers,
        "slots": slots, "store": cluster.access.store_uri, "http": url,
    });
    let text = format!(
        "the cluster runs{} in `{}` with {} and {} of {}, coordinators at {}, {http_status}\n\
         submit a job with `cluster submit JOB.toml --follow`; stop the cluster with Ctrl-C or `cluster down`",
        if api::offline::is_offline() { " offline" } else { "" },
        dir.display(),
        output::format_count(addresses.len(), "coordinator"),
        output::format_count(args.workers, "worker"),
        output::format_count(slots, "slot"),
        addresses.join(", ")
    );
    output::print_result(global, &document, &text);

    tokio::select! {
        () = signals.wait() => {}
        error = cluster.wait_for_failure() => {
            // Stops the rest of the cluster, and reports the first error.
            let _ = cluster.stop().await;
            return Err(error);
        }
    }

    if !global.json {
        // Standard output may have closed with the terminal. The jobs must still save their
        // checkpoints.
        let _ = output::try_print_line(
            "stopping, and saving a checkpoint of each job; press Ctrl-C again to stop immediately",
        );
    }
    tokio::select! {
        result = cluster.stop() => result,
        () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
    }
}

async fn wait_for_workers(client: &ClusterClient, count: u32) {
    loop {
        let workers = client.workers().await.unwrap_or_default();
        if workers.iter().filter(|worker| worker.is_connected).count() >= count as usize {
            return;
        }
        tokio::time::sleep(WORKERS_POLL_INTERVAL).await;
    }
}

/// Waits until a leader responds. Returns an HTTP URL, or `None` if other programs occupy all the
/// HTTP ports.
async fn wait_until_ready(access: &ClusterAccess, workers: u32) -> Result<Option<String>> {
    let client = access.connect().await?;
    client.workers().await?;

    // Workers check the store before they connect, which can be slow. Ignore a timeout, because a
    // slow worker logs the reason itself.
    let _ = tokio::time::timeout(WORKERS_TIMEOUT, wait_for_workers(&client, workers)).await;

    for _ in 0..HTTP_ATTEMPTS {
        if let Some(url) = http::base_url(access, &client).await? {
            return Ok(Some(url));
        }
        tokio::time::sleep(HTTP_POLL_INTERVAL).await;
    }
    Ok(None)
}

fn cores_per_worker(workers: u32) -> u32 {
    let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
    cores.div_ceil(workers).max(1)
}
