//! Gathers the facts for `cluster doctor`. Contacts only the coordinators and the store that the
//! settings name.

use std::path::Path;
use std::time::Duration;

use api::config::{ClusterConfig, StoreSection};
use api::diagnosis::host::HostFacts;
use api::protocol::command::Command;
use api::protocol::renewal::{RenewalAction, RenewalResponse, SecretKind};
use api::protocol::tenant::http_url;
use api::records::DesiredState;
use api::{Address, ExitClass};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::backup::BackupSchedule;
use coordinator_core::kinds::team::User;
use store::Store;

use super::facts::{CheckScope, ClusterFacts, CoordinatorFacts, DoctorFacts};
use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, cluster_dir};
use crate::embedded::probe_store;
use crate::error::{CliError, ErrorContext, Result};
use crate::http;
use crate::processes::current_binary;

/// The time limit for the whole store probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the facts, and the effective settings of this host.
pub(super) async fn gather_facts(
    global: &GlobalArgs,
    is_host_only: bool,
) -> Result<(DoctorFacts, ClusterConfig)> {
    let mut facts = DoctorFacts::default();
    let mut config = ClusterConfig::default();
    config.cluster.dir = cluster_dir(global);
    let mut store_uri = String::new();
    let mut store_error = None;
    let mut config_file = None;

    match ClusterAccess::find_without_waiting(global)
        .and_then(|(access, store)| load_settings(global, access, store))
    {
        // No cluster was specified, and none exists in the default folder.
        Err(error) if error.class() == ExitClass::Unavailable && global.dir.is_none() => {}
        Err(error) => facts.settings_error = Some(error.message().to_owned()),
        Ok((access, loaded_config)) => {
            (config, config_file) = (loaded_config, access.config.clone());
            facts.lacks_token =
                is_host_only && !access.tls.is_enabled() && !access.token_file.exists();
            let error = access.token().err().filter(|_| !facts.lacks_token);
            facts.settings_error = error.map(|error| error.message().to_owned());

            facts.scope = match (is_host_only, access.is_stopped(global)) {
                (true, _) => CheckScope::Host,
                (false, true) => CheckScope::Stopped,
                (false, false) => CheckScope::Cluster,
            };
            if facts.scope == CheckScope::Cluster && facts.settings_error.is_none() {
                query_cluster(&access, &mut facts).await;
            }

            // Skip the probe for a `cluster login` client, which uses the store through the
            // coordinators, and for a missing folder, which the probe would create.
            let folder = access.store_uri.strip_prefix("file://").map(Path::new);
            let is_missing_folder = folder.is_some_and(|it| it.is_absolute() && !it.exists());
            if !access.store_uri.is_empty() && !is_missing_folder {
                (store_uri, store_error) = (access.store_uri, find_store_error(&config).await);
            }
        }
    }

    let packages = config.worker.packages.clone();
    let python_check =
        tokio::task::spawn_blocking(move || worker::check_python_support(packages.as_deref()));
    let python_support = python_check.await.or_internal("cannot look for Python")?;

    let mut local_host = HostFacts::gather(&config, &store_uri, store_error);
    local_host.check_config_file(&config, config_file.as_deref());
    facts.local_host = HostFacts {
        pythons: python_support.interpreters,
        python_problems: python_support.problems,
        missing_capabilities: worker::probe_capabilities(&current_binary()?).await,
        ..local_host
    };
    Ok((facts, config))
}

/// Loads cluster.toml, if there is one, and applies the overrides from `cluster up` or
/// `cluster login`.
fn load_settings(
    global: &GlobalArgs,
    access: ClusterAccess,
    store: StoreSection,
) -> Result<(ClusterAccess, ClusterConfig)> {
    let config_file = access.config.as_deref().map(ClusterConfig::load).transpose()?;
    let mut config =
        ClusterConfig { tls: access.tls.clone(), store, ..config_file.unwrap_or_default() };
    config.cluster.token_file.clone_from(&access.token_file);
    if global.config.is_none() || access.is_local() {
        config.cluster.dir = cluster_dir(global);
    }
    Ok((access, config))
}

async fn find_store_error(config: &ClusterConfig) -> Option<String> {
    let probe = async {
        probe_store(config).await?;
        // Also test listing, because a policy can allow object access but forbid listings.
        Ok::<_, CliError>(Store::open(&config.store, &config.store_uri())?.list("probe").await?)
    };
    match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(result) => result.err().map(|error| error.message().to_owned()),
        Err(_) => Some(format!("its test did not finish within {} s", PROBE_TIMEOUT.as_secs())),
    }
}

async fn query_cluster(access: &ClusterAccess, facts: &mut DoctorFacts) {
    // List the workers before examining the hosts, so that every listed worker is examined.
    if let Ok(client) = access.connect_without_waiting().await {
        facts.status = client.status().await.ok();
        if facts.status.as_ref().is_some_and(|it| it.has_majority()) {
            // The empty name selects no project.
            match query_leader(&client.in_project("")).await {
                Ok(cluster) => facts.cluster = Some(cluster),
                Err(error) => facts.cluster_error = Some(error.to_string()),
            }
        }
    }

    facts.coordinators = query_coordinators(access, access.coordinators.clone()).await;
    // Also query the coordinators that belong to the cluster but are missing from the settings.
    let is_known = |node: u64, address: &str| {
        facts.coordinators.iter().any(|it| it.node == node || it.address == address)
    };
    let members = facts.status.iter().flat_map(|status| &status.coordinators);
    let unlisted_members = members.filter(|it| !is_known(it.node.0, &it.address));
    let unlisted_members: Vec<Address> =
        unlisted_members.filter_map(|it| it.address.parse().ok()).collect();
    facts.coordinators.extend(query_coordinators(access, unlisted_members).await);
}

async fn query_leader(client: &ClusterClient) -> Result<ClusterFacts, ClientError> {
    let permissions = client.whoami().await?;
    let schedules = client.all_records::<BackupSchedule>().await?;
    let backups = schedules
        .into_iter()
        .map(|it| (it.id, it.desired_state != DesiredState::Running, it.status));

    let mut rotation_states = [Vec::new(), Vec::new()];
    let mut keys_error = None;
    let secret_kinds = [SecretKind::Token, SecretKind::SigningKey].into_iter().enumerate();
    for (index, subject) in secret_kinds.filter(|_| permissions.is_administrator) {
        let result: Result<RenewalResponse, _> =
            client.execute(&Command::Renewal { subject, step: RenewalAction::List }).await;
        match result {
            Ok(response) => {
                rotation_states[index] = response.versions.iter().map(|it| it.state).collect()
            }
            Err(ClientError::Conflict(text)) => keys_error = Some(text),
            Err(error) => return Err(error),
        }
    }

    Ok(ClusterFacts {
        rotation_states,
        keys_error,
        backups: backups.collect(),
        now_ms: api::now_ms(),
        is_administrator: permissions.is_administrator,
        are_roles_on: permissions.are_roles_on,
        are_roles_strict: permissions.are_roles_strict,
        user_count: if permissions.is_administrator {
            client.all_records::<User>().await?.len()
        } else {
            // Only an administrator's run lists the users. Otherwise count just the caller.
            1
        },
        workers: client.workers().await?,
    })
}

/// Queries all coordinators concurrently.
async fn query_coordinators(
    access: &ClusterAccess,
    addresses: Vec<Address>,
) -> Vec<CoordinatorFacts> {
    let spawn_query = |address: Address| tokio::spawn(query_coordinator(access.clone(), address));
    let mut results = Vec::new();
    for query in Vec::from_iter(addresses.into_iter().map(spawn_query)) {
        results.extend(query.await.ok());
    }
    results
}

async fn query_coordinator(access: ClusterAccess, address: Address) -> CoordinatorFacts {
    let is_public =
        !address.resolve().is_ok_and(|socket_address| socket_address.ip().is_loopback());
    let mut facts =
        CoordinatorFacts { address: address.to_string(), is_public, ..CoordinatorFacts::default() };

    let query = async {
        let single_address = std::slice::from_ref(&address);
        Ok::<_, CliError>(
            ClusterClient::new(single_address, &access.tls, &access.token()?)?
                .host_diagnostics()
                .await?,
        )
    };
    let reply = match query.await {
        Ok(reply) => reply,
        Err(error) => {
            let is_denied = matches!(error.class(), ExitClass::Denied | ExitClass::Usage);
            return CoordinatorFacts {
                error: Some(error.message().to_owned()),
                is_denied,
                ..facts
            };
        }
    };

    facts.node = reply.node;
    facts.open_buckets = reply.open_buckets;
    facts.buckets_error = reply.buckets_error;
    facts.clock_offset_ms = Some(reply.time_ms.wrapping_sub(api::now_ms()).cast_signed());
    facts.hosts =
        reply.hosts_json.iter().filter_map(|it| serde_json::from_slice(it).ok()).collect();

    facts.http_url = reply.http.parse().ok().map(|listen| http_url(listen, &address));
    // Plain HTTP listens on loopback, which cannot be reached if the coordinator is on another
    // host.
    if let Some(url) =
        facts.http_url.as_deref().filter(|url| url.starts_with("https:") || !is_public)
    {
        let ping_result = http::ping(&access, url).await.and_then(|ping_result| ping_result);
        facts.http_error = ping_result.err().map(|error| error.message().to_owned());
    }
    facts
}
