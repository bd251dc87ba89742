//! Finds the GPUs and the free disk space of the hosts on which a job will run.
//!
//! Nothing here fails, because a job can be planned and checked without a cluster.

use std::time::Duration;

use api::JobSpec;
use api::config::ClusterConfig;
use api::diagnosis::host::HostFacts;
use api::resources::HostResources;
use client::ClusterClient;
use planner::{CapacityWarning, FreeSpace, GpuHost, ModelFootprint};
use tokio::time::timeout;

use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, read_config};
use crate::output;

/// Limits the query for the hosts' reports, so that a stuck host cannot hold up a submission.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the resources of the cluster's workers, or of this host for a local run.
pub async fn find_resources(global: &GlobalArgs) -> Vec<HostResources> {
    if global.is_local {
        let gpus = local_config(global).worker.gpus;
        return vec![worker::detect_local_resources(gpus.as_ref()).await];
    }

    // Wait for a slow coordinator, because the job's plan depends on the response.
    let Some(client) = connect_if_running(global).await else { return Vec::new() };
    requests::job::worker_resources(&client).await.unwrap_or_default()
}

/// Prints and returns the reasons why the job's model could not be saved or served.
/// `planned_host` replaces the workers' GPUs.
pub async fn warn_about_capacity(
    global: &GlobalArgs,
    spec: &JobSpec,
    planned_host: Option<GpuHost>,
) -> Vec<CapacityWarning> {
    let Some(footprint) = ModelFootprint::of_large_model(spec) else { return Vec::new() };

    let gpu_hosts = match planned_host {
        Some(host) => vec![host],
        None => find_resources(global).await.iter().filter_map(GpuHost::from_resources).collect(),
    };
    let free_space = FreeSpace::from_facts(&find_facts(global).await);

    let warnings = footprint.warnings(&gpu_hosts, &free_space);
    for warning in &warnings {
        eprintln!("warning: {}", output::sanitize(&warning.message));
    }
    warnings
}

/// Returns the hosts' reports, which a cluster gives only to administrators.
async fn find_facts(global: &GlobalArgs) -> Vec<HostFacts> {
    if global.is_local {
        let config = local_config(global);
        return vec![HostFacts::gather(&config, &config.store_uri(), None)];
    }

    let query = async {
        let client = connect_if_running(global).await?;
        client.host_diagnostics().await.ok()
    };
    let Ok(Some(reply)) = timeout(QUERY_TIMEOUT, query).await else { return Vec::new() };
    reply.hosts_json.iter().filter_map(|json| serde_json::from_slice(json).ok()).collect()
}

fn local_config(global: &GlobalArgs) -> ClusterConfig {
    let config = global.config.as_deref().and_then(|path| read_config(path).ok());
    let mut config = config.unwrap_or_default();
    config.cluster.dir = global.dir.clone().unwrap_or_else(|| ".".into());
    config
}

async fn connect_if_running(global: &GlobalArgs) -> Option<ClusterClient> {
    let (access, _) = ClusterAccess::find(global).ok()?;
    if access.is_stopped(global) {
        return None;
    }
    access.connect().await.ok()
}
