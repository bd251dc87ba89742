//! `cluster up`: runs a cluster on this machine until Ctrl-C.

use std::path::PathBuf;
use std::time::Duration;

use api::config::ClusterConfig;
use client::ClusterClient;

use crate::args::{Global, Up};
use crate::context::{Access, DIR_DEFAULT, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::Result;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{http, output};

const CONNECT_RETRIES: u32 = 10;
/// How many times to check whether an HTTP port is open.
const HTTP_ATTEMPTS: u32 = 20;
const HTTP_INTERVAL: Duration = Duration::from_millis(50);
/// Without --slots, each worker has capacity for at least this many small replicas in addition to
/// its slots.
const ENDPOINT_SLOTS_MIN: u32 = 8;
/// How long to wait for the workers before announcing the cluster.
const WORKERS_WAIT: Duration = Duration::from_secs(10);
const WORKERS_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the options for an embedded cluster whose state is in `dir`.
pub(super) fn options(
    dir: PathBuf,
    config: ClusterConfig,
    config_file: Option<PathBuf>,
    args: &Up,
) -> EmbeddedOptions {
    let slots = if args.slots > 0 { args.slots } else { share_of_cores(args.workers) };
    // Without separate slots, two idle endpoints would block every job on a two-core laptop.
    let endpoint_slots = if args.slots > 0 { 0 } else { slots.max(ENDPOINT_SLOTS_MIN) };
    EmbeddedOptions {
        dir,
        config,
        config_file,
        coordinators: args.coordinators,
        workers: args.workers,
        slots,
        endpoint_slots,
        port: args.port,
        is_reader: false,
        is_temporary: false,
    }
}

/// Runs the cluster until a signal arrives, or until a coordinator or worker fails.
pub async fn up(global: &Global, args: &Up) -> Result<()> {
    worker::keep_heap_small();
    let dir = global.dir.clone().unwrap_or_else(|| DIR_DEFAULT.into());
    let options = options(dir.clone(), load_config(global)?, global.config.clone(), args);
    let (slots, mut signals) = (options.slots, Signals::new()?);
    let mut embedded = signals.or_exit(Embedded::start(options)).await?;

    let access = embedded.access.clone();
    let url = tokio::select! {
        url = ready(&access, args.workers) => url?,
        error = embedded.failed() => return Err(error),
    };

    let http = match &url {
        Some(url) => format!(
            "HTTP at {url}\nthe console is at {url}/; `cluster console` opens it, signed in"
        ),
        None => format!("but cannot serve HTTP at {} yet", embedded.config.http.listen),
    };
    let addresses: Vec<String> =
        embedded.access.coordinators.iter().map(ToString::to_string).collect();
    let document = serde_json::json!({
        "event": "up", "dir": dir, "coordinators": addresses, "workers": args.workers,
        "slots": slots, "store": embedded.access.store_uri, "http": url,
    });
    let text = format!(
        "the cluster runs{} in `{}` with {} and {} of {}, coordinators at {}, {http}\n\
         submit a job with `cluster submit JOB.toml --follow`; stop the cluster with Ctrl-C or `cluster down`",
        if api::outside::is_offline() { " offline" } else { "" },
        dir.display(),
        output::count(addresses.len(), "coordinator"),
        output::count(args.workers, "worker"),
        output::count(slots, "slot"),
        addresses.join(", ")
    );
    output::result(global, &document, &text);

    tokio::select! {
        () = signals.wait() => {}
        error = embedded.failed() => {
            // Stops the rest of the cluster, and reports the first error.
            let _ = embedded.stop().await;
            return Err(error);
        }
    }

    if !global.json {
        // Standard output may have closed with the terminal. The jobs must still save their
        // checkpoints.
        let _ = output::try_line(
            "stopping, and saving a checkpoint of each job; press Ctrl-C again to stop at once",
        );
    }
    tokio::select! {
        ended = embedded.stop() => ended,
        () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
    }
}

async fn wait_for_workers(client: &ClusterClient, count: u32) {
    loop {
        let workers = client.workers().await.unwrap_or_default();
        if workers.iter().filter(|worker| worker.attached).count() >= count as usize {
            return;
        }
        tokio::time::sleep(WORKERS_INTERVAL).await;
    }
}

/// Waits until a leader responds. Returns an HTTP URL, or `None` if other programs occupy all the
/// HTTP ports.
async fn ready(access: &Access, workers: u32) -> Result<Option<String>> {
    // On a busy machine, coordinators that have just started may miss the first calls.
    let mut client = access.connect().await;
    for _ in 0..CONNECT_RETRIES {
        if client.is_err() {
            client = access.connect().await;
        }
    }
    let client = client?;
    client.workers().await?;

    // Workers check the store before they connect. A slow worker logs the reason itself.
    let _ = tokio::time::timeout(WORKERS_WAIT, wait_for_workers(&client, workers)).await;

    for _ in 0..HTTP_ATTEMPTS {
        if let Some(url) = http::url(access, &client).await? {
            return Ok(Some(url));
        }
        tokio::time::sleep(HTTP_INTERVAL).await;
    }
    Ok(None)
}

fn share_of_cores(workers: u32) -> u32 {
    let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
    cores.div_ceil(workers).max(1)
}
