//! `cluster coordinator` and `cluster worker`: each runs one role in a multi-host cluster,
//! configured by cluster.toml.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::address::detect_local_ip;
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

use crate::args::{CoordinatorArgs, GlobalArgs, WorkerArgs};
use crate::certificates::create_private_folder;
use crate::context::load_config;
use crate::embedded::{probe_data_plane, probe_store, unreadable_tls_files};
use crate::error::{CliError, ErrorContext, Result};
use crate::processes::{current_binary, die_with_replay};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::task_handlers::validate_job;
use crate::{frontends, waiting};

const MISSING_TLS_HINT: &str = "`cluster certs` creates these files; a relative path is looked up in the \
    current folder, then next to cluster.toml";

fn required_config(global: &GlobalArgs, role: &str) -> Result<ClusterConfig> {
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
const KEY_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails if the store's encryption key differs from this worker's. Otherwise the worker's ranks
/// would fail later, once their whole job has started. An unresponsive store only causes a warning,
/// because it may respond later.
async fn check_store_key(config: &ClusterConfig) -> Result<()> {
    let store = Store::open(&config.store, &config.store.uri)?;
    let wait_description = format!("the store {} to respond", config.store.uri);
    match tokio::time::timeout(
        KEY_CHECK_TIMEOUT,
        waiting::announce_if_slow(&wait_description, store.check_encryption_key()),
    )
    .await
    {
        Ok(Ok(())) => {}
        Ok(Err(error))
            if error.is_encryption_key_error() || matches!(error, StoreError::Corrupt { .. }) =>
        {
            return Err(error.into());
        }
        Ok(Err(error)) => warn!(%error, "cannot check the encryption key of the store"),
        Err(_) => warn!("cannot check the encryption key of the store: it does not respond"),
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

/// Runs `cluster coordinator`.
pub async fn run_coordinator(global: &GlobalArgs, args: &CoordinatorArgs) -> Result<()> {
    worker::keep_heap_small();
    let mut config = required_config(global, "coordinator")?;
    config.coordinator.join |= args.join;
    if let Some(node) = args.node {
        config.coordinator.node = NodeId(node);
        config.validate()?;
    }

    let keys = store::SigningKeys::from_token(read_token(&config.cluster.token_file)?);
    create_private_folder(&config.cluster.dir)?;
    log_state_folder(&config.cluster.dir.join(format!("raft/{}", config.coordinator.node)));
    info!(target: "status", "waiting for the store {} to pass a write test", config.store_uri());
    probe_store(&config).await?;

    let shutdown = stop_on_signal()?;
    let (frontends, handlers) =
        frontends::build_frontends(&config, &config.coordinator.addresses(), &keys)?;
    let validate = Arc::new(validate_job);
    let options = CoordinatorOptions {
        config,
        keys,
        validate_job: validate,
        listener: None,
        is_active: true,
        frontends,
        handlers,
    };
    Ok(Coordinator::run(options, shutdown).await?)
}

/// Runs `cluster worker`.
pub async fn run_worker(global: &GlobalArgs, args: &WorkerArgs) -> Result<()> {
    worker::keep_heap_small();
    let mut config = required_config(global, "worker")?;
    args.prices.apply_to(&mut config.worker);
    // Only an explicit --project dedicates a worker to a project. `global.project` can also come
    // from COHORT_PROJECT, which is meant for the user's own commands, so check the arguments.
    if std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--project")) {
        config.worker.project.clone_from(&global.project);
    }
    config.validate()?;
    config.worker.labels.extend(args.label.iter().cloned());
    api::queue::check_labels(&config.worker.labels).map_err(CliError::usage)?;
    config.store.uri = config.store_uri();

    let coordinators = config.coordinator.addresses();
    if config.worker.data_address.is_none() {
        let known_addresses = AddressBook::new(&config.cluster.dir, &coordinators).addresses();
        let local_ip = detect_local_ip(&known_addresses).or_usage("worker.data_address is not set");
        config.worker.data_address = Some(local_ip?);
        config.validate()?;
    }
    probe_data_plane(&config)?;

    let token = read_token(&config.cluster.token_file);
    // Skip the check for a worker with short-lived store keys, which it receives only once it is
    // running.
    if !token.as_ref().is_ok_and(|token| worker::has_issued_keys(token, &config.store.s3)) {
        check_store_key(&config).await?;
    }

    let token = token?;
    let identity =
        store::WorkerKey::parse(token.reveal()).filter(|_| config.worker.name.is_empty());
    let configured_name =
        identity.map_or_else(|| config.worker.name.clone(), |key| key.worker.to_string());
    let name = worker_name(args.name.as_deref(), &configured_name)?;

    let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
    let slots = args.slots.unwrap_or(config.worker.slots);
    let options = WorkerOptions {
        version: env!("COHORT_VERSION").to_owned(),
        slots: if slots == 0 { cores } else { slots },
        endpoint_slots: 0,
        coordinators,
        token,
        binary_path: current_binary()?,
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
pub(super) fn worker_name(name_flag: Option<&str>, configured_name: &str) -> Result<Name> {
    if let Some(name) = name_flag.or(Some(configured_name)).filter(|name| !name.is_empty()) {
        return Ok(name.parse()?);
    }

    let host = read_text(Path::new("/proc/sys/kernel/hostname")).map_err(|e| {
        CliError::usage(format!("cannot read the hostname: {e}"))
            .with_hint("give the worker a name with --name")
    })?;
    let sanitized_name: String = host
        .trim()
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' })
        .take(63)
        .collect();
    Ok(sanitized_name.trim_matches('-').parse()?)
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
