//! Finds the GPUs and the free disk space of the hosts on which a job will run.
//!
//! A job can be planned and checked without a cluster, so a missing one is no error.

use std::time::Duration;

use api::JobSpec;
use api::config::ClusterConfig;
use api::diagnosis::host::HostFacts;
use api::resources::{HostResources, JobCapacity};
use client::ClusterClient;
use planner::{CapacityWarning, FreeSpace, GpuHost, ModelFootprint};
use tokio::time::timeout;

use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, read_config};
use crate::error::Result;
use crate::output;

/// Limits the query for the hosts' reports, so that a stuck host cannot hold up a submission.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the hardware that a new job can get. Fails if the cluster does not respond, because the
/// job would otherwise be set up for the wrong hardware.
pub async fn find_capacity(global: &GlobalArgs) -> Result<JobCapacity> {
    if global.is_local {
        return Ok(JobCapacity { hosts: find_resources(global).await, gpu_quota: None });
    }

    let Some(access) = find_if_running(global) else { return Ok(JobCapacity::default()) };
    Ok(access.connect().await?.job_capacity().await?)
}

/// Returns the resources of the cluster's workers, or of this host for a local run.
pub async fn find_resources(global: &GlobalArgs) -> Vec<HostResources> {
    if global.is_local {
        let gpus = local_config(global).worker.gpus;
        return vec![worker::detect_local_resources(gpus.as_ref()).await];
    }

    // Wait for a slow coordinator, because the job's plan depends on the response.
    let Some(client) = connect_if_running(global).await else { return Vec::new() };
    let workers = client.available_workers().await.unwrap_or_default();
    workers.into_iter().map(|worker| worker.resources).collect()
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
    find_if_running(global)?.connect().await.ok()
}

fn find_if_running(global: &GlobalArgs) -> Option<ClusterAccess> {
    let (access, _) = ClusterAccess::find(global).ok()?;
    (!access.is_stopped(global)).then_some(access)
}
