//! Gathers the facts for `cluster doctor`. Contacts only the coordinators and the store that the
//! settings name.

use std::path::Path;
use std::time::Duration;

use api::config::{ClusterConfig, StoreSection};
use api::diagnosis::host::HostFacts;
use api::protocol::command::Command;
use api::protocol::renewal::{Answer, Step, Subject};
use api::protocol::tenant::http_url;
use api::records::Desired;
use api::{Address, ExitClass};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::backup::BackupSchedule;
use coordinator_core::kinds::team::User;
use store::Store;

use super::facts::{Contact, Facts, Scope, Team};
use crate::args::Global;
use crate::context::{Access, cluster_dir};
use crate::embedded::probe_store;
use crate::error::{CliError, Context, Result};
use crate::http;

/// The time limit for the whole store probe.
const PROBE_WAIT: Duration = Duration::from_secs(60);

/// Returns the facts, and the effective settings of this host.
pub(super) async fn gather(global: &Global, is_host_only: bool) -> Result<(Facts, ClusterConfig)> {
    let (mut facts, mut config) = (Facts::default(), ClusterConfig::default());
    config.cluster.dir = cluster_dir(global);
    let (mut store_uri, mut store_error, mut file) = (String::new(), None, None);

    match Access::find(global).and_then(|(access, store)| settings(global, access, store)) {
        // No cluster was specified, and none exists in the default folder.
        Err(error) if error.class() == ExitClass::Unavailable && global.dir.is_none() => {}
        Err(error) => facts.settings_error = Some(error.message().to_owned()),
        Ok((access, found)) => {
            (config, file) = (found, access.config.clone());
            facts.lacks_token =
                is_host_only && !access.tls.is_enabled() && !access.token_file.exists();
            let error = access.token().err().filter(|_| !facts.lacks_token);
            facts.settings_error = error.map(|error| error.message().to_owned());

            facts.scope = match (is_host_only, access.is_stopped(global)) {
                (true, _) => Scope::Host,
                (false, true) => Scope::Stopped,
                (false, false) => Scope::Cluster,
            };
            if facts.scope == Scope::Cluster && facts.settings_error.is_none() {
                ask_cluster(&access, &mut facts).await;
            }

            // Skip the probe for a `cluster login` client, which uses the store through the
            // coordinators, and for a missing folder, which the probe would create.
            let folder = access.store_uri.strip_prefix("file://").map(Path::new);
            let is_unused = folder.is_some_and(|it| it.is_absolute() && !it.exists());
            if !access.store_uri.is_empty() && !is_unused {
                (store_uri, store_error) = (access.store_uri, probe(&config).await);
            }
        }
    }

    let packages = config.worker.packages.clone();
    let python = tokio::task::spawn_blocking(move || worker::python_support(packages.as_deref()));
    let python = python.await.or_internal("cannot look for Python")?;

    let mut own = HostFacts::gather(&config, &store_uri, store_error);
    own.check_file(&config, file.as_deref());
    facts.own = HostFacts { pythons: python.found, python_problems: python.problems, ..own };
    Ok((facts, config))
}

/// Loads cluster.toml, if there is one, and applies the overrides from `cluster up` or
/// `cluster login`.
fn settings(
    global: &Global,
    access: Access,
    store: StoreSection,
) -> Result<(Access, ClusterConfig)> {
    let file = access.config.as_deref().map(ClusterConfig::load).transpose()?;
    let mut config = ClusterConfig { tls: access.tls.clone(), store, ..file.unwrap_or_default() };
    config.cluster.token_file.clone_from(&access.token_file);
    if global.config.is_none() || access.is_here() {
        config.cluster.dir = cluster_dir(global);
    }
    Ok((access, config))
}

async fn probe(config: &ClusterConfig) -> Option<String> {
    let probed = async {
        probe_store(config).await?;
        // Also test listing, because a policy can allow object access but forbid listings.
        Ok::<_, CliError>(Store::open(&config.store, &config.store_uri())?.list("probe").await?)
    };
    match tokio::time::timeout(PROBE_WAIT, probed).await {
        Ok(probed) => probed.err().map(|error| error.message().to_owned()),
        Err(_) => Some(format!("its test has not ended within {} s", PROBE_WAIT.as_secs())),
    }
}

async fn ask_cluster(access: &Access, facts: &mut Facts) {
    // List the workers before examining the hosts, so that every listed worker is examined.
    if let Ok(client) = access.connect().await {
        facts.status = client.status().await.ok();
        if facts.status.as_ref().is_some_and(|it| it.has_majority()) {
            match team(&client.in_project("")).await {
                Ok(team) => facts.team = Some(team),
                Err(error) => facts.team_error = Some(error.to_string()),
            }
        }
    }

    facts.contacts = contact_all(access, access.coordinators.clone()).await;
    let is_known = |node: u64, address: &str| {
        facts.contacts.iter().any(|it| it.node == node || it.address == address)
    };
    let members = facts.status.iter().flat_map(|status| &status.coordinators);
    let others = members.filter(|it| !is_known(it.node.0, &it.address));
    let others: Vec<Address> = others.filter_map(|it| it.address.parse().ok()).collect();
    facts.contacts.extend(contact_all(access, others).await);
}

async fn team(client: &ClusterClient) -> Result<Team, ClientError> {
    let rights = client.whoami().await?;
    let schedules = match client.all::<BackupSchedule>().await {
        // A leader running an older release does not know this record kind.
        Err(ClientError::Invalid(_)) => Vec::new(),
        found => found?,
    };
    let backups =
        schedules.into_iter().map(|it| (it.id, it.desired != Desired::Running, it.status));

    let (mut renewed, mut keys_error) = ([Vec::new(), Vec::new()], None);
    let subjects = [Subject::Token, Subject::SigningKey].into_iter().enumerate();
    for (index, subject) in subjects.filter(|_| rights.is_administrator) {
        let listed: Result<Answer, _> =
            client.execute(&Command::Renewal { subject, step: Step::List }).await;
        match listed {
            Ok(answer) => renewed[index] = answer.all.iter().map(|it| it.state).collect(),
            // A leader running an older release does not know this command.
            Err(ClientError::Invalid(_)) => {}
            Err(ClientError::Conflict(text)) => keys_error = Some(text),
            Err(error) => return Err(error),
        }
    }

    Ok(Team {
        renewed,
        keys_error,
        backups: backups.collect(),
        now_ms: api::now_ms(),
        is_administrator: rights.is_administrator,
        are_roles_on: rights.are_roles_on,
        are_roles_strict: rights.are_roles_strict,
        users: if rights.is_administrator { client.all::<User>().await?.len() } else { 1 },
        workers: client.workers().await?,
    })
}

/// Queries all coordinators concurrently.
async fn contact_all(access: &Access, addresses: Vec<Address>) -> Vec<Contact> {
    let ask = |address: Address| tokio::spawn(contact(access.clone(), address));
    let mut all = Vec::new();
    for asked in Vec::from_iter(addresses.into_iter().map(ask)) {
        all.extend(asked.await.ok());
    }
    all
}

async fn contact(access: Access, address: Address) -> Contact {
    let is_public = !address.resolve().is_ok_and(|found| found.ip().is_loopback());
    let mut found = Contact { address: address.to_string(), is_public, ..Contact::default() };

    let asked = async {
        let only = std::slice::from_ref(&address);
        Ok::<_, CliError>(ClusterClient::new(only, &access.tls, &access.token()?)?.examine().await?)
    };
    let reply = match asked.await {
        Ok(reply) => reply,
        Err(error) => {
            let is_denied = matches!(error.class(), ExitClass::Denied | ExitClass::Usage);
            return Contact { error: Some(error.message().to_owned()), is_denied, ..found };
        }
    };

    found.node = reply.node;
    (found.open_buckets, found.buckets_error) = (reply.open_buckets, reply.buckets_error);
    if reply.time_ms == 0 {
        found.buckets_error = "a coordinator is of an earlier release".to_owned();
    }
    found.ahead_ms =
        (reply.time_ms > 0).then(|| reply.time_ms.wrapping_sub(api::now_ms()).cast_signed());
    found.hosts =
        reply.hosts_json.iter().filter_map(|it| serde_json::from_slice(it).ok()).collect();

    found.http = reply.http.parse().ok().map(|listen| http_url(listen, &address));
    // Plain HTTP listens on loopback, which cannot be reached if the coordinator is on another
    // host.
    if let Some(url) = found.http.as_deref().filter(|url| url.starts_with("https:") || !is_public) {
        let answered = http::ping(&access, url).await.and_then(|answered| answered);
        found.http_error = answered.err().map(|error| error.message().to_owned());
    }
    found
}
