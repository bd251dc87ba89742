//! `cluster coordinator` and `cluster worker`: each runs one role in a multi-host cluster,
//! configured by cluster.toml.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::address::own_ip;
use api::config::ClusterConfig;
use api::document::read_text;
use api::protocol::connect::read_token;
use api::protocol::members::AddressBook;
use api::{Name, NodeId};
use coordinator::{Coordinator, CoordinatorOptions};
use store::{Store, StoreError};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use worker::{Worker, WorkerOptions};

use crate::args::{CoordinatorArgs, Global, WorkerArgs};
use crate::certificates::make_private_folder;
use crate::context::load_config;
use crate::embedded::{probe_data_plane, probe_store, unreadable_tls_files};
use crate::error::{CliError, Context, Result};
use crate::processes::{die_with_replay, own_program};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::task_handlers::validate_job;
use crate::{fronts, waiting};

const MISSING_TLS_HINT: &str = "`cluster certs` creates these files; a relative path is looked up in the \
    current folder, then next to cluster.toml";

fn required_config(global: &Global, role: &str) -> Result<ClusterConfig> {
    if global.config.is_none() {
        return Err(CliError::usage(format!("`cluster {role}` needs --config cluster.toml"))
            .with_hint("`cluster up` runs a cluster on this machine without a configuration"));
    }

    die_with_replay()?;
    let config = load_config(global)?;

    let problems = unreadable_tls_files(&config.tls);
    if !problems.is_empty() {
        return Err(CliError::usage(problems.join("; ")).with_hint(MISSING_TLS_HINT));
    }
    Ok(config)
}

/// How long to wait for the store when its encryption key is checked.
const KEY_WAIT: Duration = Duration::from_secs(10);

/// Fails if the store's encryption key differs from this worker's. Otherwise the worker's ranks
/// would fail later, once their whole job has started. An unresponsive store only causes a warning,
/// because it may respond later.
async fn check_store_key(config: &ClusterConfig) -> Result<()> {
    let store = Store::open(&config.store, &config.store.uri)?;
    let awaited = format!("the store {} to answer", config.store.uri);
    match tokio::time::timeout(KEY_WAIT, waiting::announce(&awaited, store.check_key())).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.is_key_mistake() || matches!(error, StoreError::Corrupt { .. }) => {
            return Err(error.into());
        }
        Ok(Err(error)) => warn!(%error, "cannot check the encryption key of the store"),
        Err(_) => warn!("cannot check the encryption key of the store: it does not answer"),
    }
    Ok(())
}

/// Logs the absolute state folder, because a relative `cluster.dir` depends on where the server
/// starts.
fn log_state_folder(folder: &Path) {
    let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.to_owned());
    let state = if folder.exists() { "the existing state" } else { "an empty state" };
    info!(target: "status", "starting with {state} in `{}`", folder.display());
}

/// `cluster coordinator`.
pub async fn coordinator(global: &Global, args: &CoordinatorArgs) -> Result<()> {
    worker::keep_heap_small();
    let mut config = required_config(global, "coordinator")?;
    config.coordinator.join |= args.join;
    if let Some(node) = args.node {
        config.coordinator.node = NodeId(node);
        config.validate()?;
    }

    let keys = store::SigningKeys::of_token(read_token(&config.cluster.token_file)?);
    make_private_folder(&config.cluster.dir)?;
    log_state_folder(&config.cluster.dir.join(format!("raft/{}", config.coordinator.node)));
    info!(target: "status", "waiting for the store {} to pass a write test", config.store_uri());
    probe_store(&config).await?;

    let shutdown = stop_on_signal()?;
    let (fronts, handlers) = fronts::start(&config, &config.coordinator.addresses(), &keys)?;
    let validate = Arc::new(validate_job);
    let options = CoordinatorOptions {
        config,
        keys,
        validate,
        listener: None,
        is_active: true,
        fronts,
        handlers,
    };
    Ok(Coordinator::run(options, shutdown).await?)
}

/// `cluster worker`.
pub async fn worker(global: &Global, args: &WorkerArgs) -> Result<()> {
    worker::keep_heap_small();
    let mut config = required_config(global, "worker")?;
    args.prices.apply(&mut config.worker);
    // Only an explicit --project binds a worker. COHORT_PROJECT is meant for the user's own
    // commands.
    if std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--project")) {
        config.worker.project.clone_from(&global.project);
    }
    config.validate()?;
    config.worker.labels.extend(args.label.iter().cloned());
    api::queue::check_labels(&config.worker.labels).map_err(CliError::usage)?;
    config.store.uri = config.store_uri();

    let coordinators = config.coordinator.addresses();
    if config.worker.data_address.is_none() {
        let known = AddressBook::new(&config.cluster.dir, &coordinators).addresses();
        let found = own_ip(&known).or_usage("worker.data_address is not set");
        config.worker.data_address = Some(found?);
        config.validate()?;
    }
    probe_data_plane(&config)?;

    let token = read_token(&config.cluster.token_file);
    // A worker with short-lived store keys receives them only once it is running.
    if !token.as_ref().is_ok_and(|token| worker::has_issued_keys(token, &config.store.s3)) {
        check_store_key(&config).await?;
    }

    let token = token?;
    let own = store::WorkerKey::parse(token.reveal()).filter(|_| config.worker.name.is_empty());
    let configured = own.map_or_else(|| config.worker.name.clone(), |key| key.worker.to_string());
    let name = worker_name(args.name.as_deref(), &configured)?;

    let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
    let slots = args.slots.unwrap_or(config.worker.slots);
    let options = WorkerOptions {
        version: env!("COHORT_VERSION").to_owned(),
        slots: if slots == 0 { cores } else { slots },
        endpoint_slots: 0,
        coordinators,
        token,
        program: own_program()?,
        config_file: global.config.clone(),
        dir: config.cluster.dir.join(format!("worker-{name}")),
        name,
        config,
        is_temporary: false,
    };

    log_state_folder(&options.dir);
    let shutdown = stop_on_signal()?;
    Ok(Worker::run(options, shutdown).await?)
}

/// Returns the worker name from the command line, from cluster.toml, or else from the hostname with
/// invalid characters replaced by `-`.
pub(super) fn worker_name(given: Option<&str>, configured: &str) -> Result<Name> {
    if let Some(name) = given.or(Some(configured)).filter(|name| !name.is_empty()) {
        return Ok(name.parse()?);
    }

    let host = read_text(Path::new("/proc/sys/kernel/hostname")).map_err(|e| {
        CliError::usage(format!("cannot read the name of this host: {e}"))
            .with_hint("give the worker a name with --name")
    })?;
    let legal: String = host
        .trim()
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' })
        .take(63)
        .collect();
    Ok(legal.trim_matches('-').parse()?)
}

/// Returns a token that is cancelled by Ctrl-C or SIGTERM. A second signal ends the process at
/// once.
fn stop_on_signal() -> Result<CancellationToken> {
    let shutdown = CancellationToken::new();
    let mut signals = Signals::new()?;
    let cancel = shutdown.clone();

    tokio::spawn(async move {
        signals.wait().await;
        cancel.cancel();
        signals.wait().await;
        std::process::exit(EXIT_INTERRUPTED);
    });
    Ok(shutdown)
}
