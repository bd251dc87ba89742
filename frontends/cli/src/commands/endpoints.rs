//! `cluster deploy`, `cluster rollback` and `cluster endpoints`.
//!
//! An endpoint serves one or more *variants*. Each variant is a model, whose replicas run as one
//! *workload*. A *shadow* variant only receives copies of requests.

mod asynchronous;
mod multi_model;
mod rollout;
mod server_exit;
mod serverless;
mod settings;

use std::net::SocketAddr;
use std::time::Duration;

use api::protocol::query::Query;
use api::queue::WaitCause;
use api::records::{
    DesiredState, JobStatus, KIND_ENDPOINT, KIND_REPLICAS, Phase, Record, ReplicasRecord,
};
use api::{ExitClass, Name};
use clap::Args;
use client::{ClusterClient, Optional};
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::endpoint::{
    Endpoint, EndpointEdit, EndpointRecord, ROLLOUT_ABANDONED, ReplicaCount, Variant, VariantUsage,
    format_percent,
};
use coordinator_core::kinds::model::{self, Model};
use sagemaker::catalogue::{SCHEME, short_name};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

pub use self::rollout::{ShadowArgs, shadow};
use super::{models, table};
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::follow::format_status;
use crate::{http, hub, output, waiting};

/// How long `cluster deploy` waits.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(120);
/// How often to check whether the replicas are waiting for capacity.
const WAIT_REASON_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `cluster deploy`, and the keys of `[deploy]`.
#[derive(Debug, Args)]
pub struct DeployArgs {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS; a job, a run or a logged model; a folder; `hf://ORG/NAME`; or `catalogue://ID`.
    pub model: String,
    /// Name of the endpoint [default: the model's].
    #[arg(long)]
    pub name: Option<String>,
    /// Number of processes that serve the model, or MIN..MAX to autoscale, such as 0..4 [default: 1
    /// for a new endpoint, else unchanged].
    #[arg(long)]
    pub replicas: Option<ReplicaCount>,
    /// With MIN..MAX: the requests per minute that each replica should get [default: 120 at first, else
    /// unchanged].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    pub target_requests: Option<u32>,
    /// GPUs per replica. With several, vLLM serves a language model; other built-in models use one
    /// [default: unchanged; for a new endpoint none, or as many as the model's program had].
    #[arg(long)]
    pub gpus: Option<u32>,
    /// Address on which each replica listens. 0.0.0.0 means worker.data_address of its host, and
    /// port 0 means any free port.
    #[arg(long, default_value = "0.0.0.0:0")]
    pub listen: SocketAddr,
    /// Deploy the model even if it failed its quality check.
    #[arg(long)]
    pub allow_failed_check: bool,
    #[command(flatten)]
    elasticity: serverless::ScalingFlags,
    #[command(flatten)]
    settings: settings::ServingFlags,
    #[command(flatten)]
    many: multi_model::MultiModelFlags,
    #[command(flatten)]
    caution: rollout::RolloutFlags,
}

/// Arguments of `cluster rollback`.
#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// The endpoint. Models that have since been rejected or deleted are skipped.
    pub endpoint: Name,
}

/// Parses a `[deploy]` table. `origin` names its location in error messages.
pub fn parse_table(origin: &str, table: &toml::Table) -> Result<DeployArgs> {
    table::parse_options_with_model(origin, "deploy", table)
}

/// Converts the options into an endpoint record that the leader creates on behalf of a parent, such
/// as a pipeline. The leader resolves the model.
#[allow(clippy::unused_async, reason = "all tables have this signature")]
pub async fn to_child_record(global: &GlobalArgs, args: &DeployArgs) -> Result<ChildSpec> {
    if args.many.many {
        let message = "`many` is not allowed in [deploy]";
        return Err(CliError::usage(message).with_hint(
            "`cluster deploy FOLDER --many` creates a model that you can specify here",
        ));
    }

    let files_uri = crate::context::default_files_uri(global).await;
    Ok(ChildSpec::Record(
        deploy_edit(args, args.model.clone(), &files_uri)
            .into_deploy_request(endpoint_name(args)?, args.allow_failed_check),
    ))
}

fn endpoint_name(args: &DeployArgs) -> Result<Name> {
    match &args.name {
        Some(name) => Ok(name.parse()?),
        None if args.many.many => multi_model::endpoint_name(&args.model),
        // The model reference contains a placeholder that is filled in later.
        None if args.model.contains(['{', '$']) => Err(CliError::usage(format!(
            "cannot derive an endpoint name from the model `{}`: set `name`",
            args.model
        ))),
        None if args.model.starts_with(SCHEME) => {
            hub::model_name_from_stem(&short_name(&args.model[SCHEME.len()..]))
        }
        None => match hub::HubUri::parse(&args.model)? {
            Some(hub_uri) => hub::model_name_from_stem(hub_uri.stem()),
            None => Ok(model::parse_name(&args.model)?),
        },
    }
}

fn deploy_edit(args: &DeployArgs, model: String, files_uri: &str) -> EndpointEdit {
    let DeployArgs { replicas, target_requests, listen, gpus, .. } = *args;
    let mut serving = args.settings.to_patch(files_uri);
    serving.extend(args.many.patch_entries());
    args.elasticity.extend_patch(&mut serving);
    let targets = args.elasticity.target_policies();
    EndpointEdit::Deploy {
        model,
        listen: Some(listen),
        replicas,
        target_requests,
        targets,
        gpus,
        serving,
        trial_mode: args.caution.to_strategy(),
    }
}

/// Runs `cluster deploy MODEL`.
pub async fn deploy(global: &GlobalArgs, args: &DeployArgs) -> Result<()> {
    let name = match endpoint_name(args) {
        // No name can be derived from a path or URI. The registered model's name is used instead.
        Err(_) if args.name.is_none() && !args.many.many => None,
        name => Some(name?),
    };

    let (access, store, client) = ClusterAccess::find_and_connect(global).await?;
    args.settings.check_feature_groups(&client).await?;
    let model = if let Some(name) = name.as_ref().filter(|_| args.many.many) {
        args.many.register(&access, &store, &client, name, &args.model).await?
    } else {
        // `true` is `is_cluster_running`.
        let model = models::resolve_ready_version(global, &client, &args.model, true).await?;
        args.many.check_limits_apply(&model.id(), &model.fact)?;
        let failed_check = model.fact.failed_check_warning(model.id());
        print_warnings(failed_check.filter(|_| args.allow_failed_check));
        model.id()
    };
    let name = name.unwrap_or_else(|| model.name.clone());

    // An endpoint that is stopping still holds its name.
    let name_is_free = wait_for_endpoint(&client, &name, |endpoint| {
        endpoint.desired_state == DesiredState::Running
    });
    waiting::announce_if_slow(&format!("the endpoint name `{name}` to be available"), name_is_free)
        .await?;

    let files_uri = crate::context::default_files_uri(global).await;
    let updated_endpoint = client
        .apply_request::<Endpoint>(
            deploy_edit(args, model.to_string(), &files_uri)
                .into_deploy_request(name.clone(), args.allow_failed_check),
        )
        .await?;

    let deployment = async {
        tokio::select! {
            result = rollout::follow_rollout(&client, &updated_endpoint) => result?,
            never = print_wait_reasons(&client, &name) => match never {},
        }
        wait_and_report(global, &access, &client, &name, args.caution.is_shadow()).await
    };
    tokio::select! {
        result = deployment => result,
        never = server_exit::print_first_exit(&client, &updated_endpoint) => match never {},
    }
}

/// Runs `cluster rollback ENDPOINT`.
pub async fn rollback(global: &GlobalArgs, args: &RollbackArgs) -> Result<()> {
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let endpoint = client
        .apply_request::<Endpoint>(EndpointEdit::Rollback.into_request(args.endpoint.clone()))
        .await?;

    for variant in endpoint.status.newest_variants() {
        let model_id = variant.spec.model.to_string();
        if let Ok(version) = client.record::<Model>(&model_id).await {
            print_warnings(model::to_flat_record(&version).fact.failed_check_warning(model_id));
        }
    }
    wait_and_report(global, &access, &client, &args.endpoint, false).await
}

fn print_warnings(warnings: impl IntoIterator<Item = String>) {
    warnings.into_iter().for_each(|warning| eprintln!("warning: {}", output::sanitize(&warning)));
}

/// Waits until a change to the endpoint is complete, and prints the result. Returns an error if the
/// change fails. `is_shadow` is true if the change deploys a shadow variant.
async fn wait_and_report(
    global: &GlobalArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
    name: &Name,
    is_shadow: bool,
) -> Result<()> {
    let failure_error = |message: String| {
        CliError::new(ExitClass::JobFailed, format!("endpoint `{name}` {message}"))
    };

    let wait_description = format!("the replicas of `{name}` to start and load the model");
    let change_finished =
        wait_for_endpoint(client, name, |endpoint| endpoint.status.change.is_none());
    let no_bar = indicatif::ProgressBar::hidden();
    let endpoint = tokio::select! {
        endpoint = waiting::announce_if_slow(&wait_description, change_finished) => endpoint?,
        never = waiting::print_setup_steps(client, &no_bar, KIND_ENDPOINT, name.as_str()) => match never {},
        never = print_wait_reasons(client, name) => match never {},
    };

    let endpoint = endpoint.filter(|endpoint| endpoint.desired_state == DesiredState::Running);
    let endpoint = endpoint.ok_or_else(|| failure_error("was stopped".into()))?;
    let status = &endpoint.status;
    let Some(variant) = status.newest_variants().first() else {
        return Err(failure_error(format_status(status.phase, &status.reason)));
    };

    let unavailable = |message: String| {
        Err(CliError::new(ExitClass::Unavailable, format!("endpoint `{name}` {message}")))
    };
    if let Some(failure) =
        status.failure.as_deref().filter(|it| *it != ROLLOUT_ABANDONED).map(worker::strip_escapes)
    {
        return unavailable(format!(
            "is rolling back to `{}`, because the update failed: {failure}",
            variant.spec.model
        ));
    }

    let shadow = status.change.as_ref().map_or(&status.shadow, |change| &change.shadow);
    if is_shadow && shadow.is_none() {
        return unavailable("has no shadow: another command removed it".into());
    }
    let served_model = &variant.spec.model;
    let variant = shadow.as_ref().filter(|_| is_shadow).unwrap_or(variant);
    let Some(replicas) = client.replicas(&variant.workload).await.optional()? else {
        return unavailable(status.reason.clone());
    };

    // Even when no change is in progress, the replicas may have died, or be unknown to a new
    // leader.
    let replicas = if status.change.is_none() {
        wait_until_serving(client, replicas).await?
    } else {
        replicas
    };
    if replicas.status.phase.is_terminal() {
        return Err(failure_error(format_status(replicas.status.phase, &replicas.status.reason)));
    }

    // One ready replica is enough. The others may still be starting, one after another.
    let mut ready_placements = replicas
        .status
        .gang
        .iter()
        .filter(|it| replicas.status.ready_replicas().any(|rank| rank == it.rank));
    // During a change, only a replica that already runs the new spec counts.
    if !is_serving(&replicas)
        || status.change.is_some()
            && !ready_placements
                .any(|placement| variant.replicas_spec().matches_placement(placement))
    {
        return unavailable(format!(
            "is still {} after {} s: {}; it continues until it is ready (see `cluster logs {name}`), or until `cluster stop {name} --endpoint`",
            replicas.status.phase,
            DEPLOY_TIMEOUT.as_secs(),
            replicas.status.reason
        ));
    }

    let url = http::invocations_url(access, client, &endpoint.id).await?;
    let location = url
        .as_ref()
        .map_or_else(|| format!("but {}", http::NO_HTTP_MESSAGE), |url| format!("at {url}"));
    let mut document = variant_json(client, &replicas, Some((&endpoint, variant))).await;
    let base_url = url.as_ref().map(|url| format!("{}/v1", url.trim_end_matches("/invocations")));
    document["url"] = url.into();
    let mut message = format!("endpoint `{name}` serves `{served_model}` {location}");
    if is_shadow {
        message += &format!(
            "\n`{}` is its shadow: `cluster shadow {name}` compares their responses",
            variant.spec.model
        );
    }
    output::print_result(global, &document, &message);

    if let Some(base_url) = base_url.filter(|_| !global.json)
        && let Ok(version) = client.record::<Model>(&served_model.to_string()).await
        && model::to_flat_record(&version).algorithm == "transformer"
    {
        eprintln!("note: OpenAI clients should use the base URL {base_url}");
    }

    // Ignore errors here: the endpoint is serving even if the queue cannot be read.
    let queued_work = client.queue().await.unwrap_or_default().waiting;
    if let Some(entry) =
        queued_work.iter().find(|entry| entry.id == replicas.id && entry.cause == WaitCause::Quota)
    {
        eprintln!("warning: `{name}` cannot get all its replicas, and {}", entry.reason);
    }
    Ok(())
}

/// Returns whether a replica is ready, or the endpoint is scaled to zero until the next request.
fn is_serving(replicas: &ReplicasRecord) -> bool {
    replicas.spec.replicas() == 0 || replicas.status.ready_replicas().next().is_some()
}

/// Returns the replicas' record as soon as they serve or have ended, or else after
/// [`DEPLOY_TIMEOUT`].
async fn wait_until_serving(
    client: &ClusterClient,
    replicas: ReplicasRecord,
) -> Result<ReplicasRecord> {
    let is_settled = |it: &ReplicasRecord| is_serving(it) || it.status.phase.is_terminal();
    if is_settled(&replicas) {
        return Ok(replicas);
    }

    eprintln!(
        "no replica of `{}` is ready: {}",
        replicas.name,
        worker::strip_escapes(&replicas.status.reason)
    );
    match timeout(
        DEPLOY_TIMEOUT,
        client.wait_until(KIND_REPLICAS, replicas.id.as_str(), is_settled),
    )
    .await
    {
        Ok(result) => Ok(result?.unwrap_or_else(|| replicas.clone())),
        Err(_) => Ok(client.replicas(&replicas.name).await?),
    }
}

/// Prints why new replicas are waiting for capacity, whenever the reason changes.
async fn print_wait_reasons(client: &ClusterClient, name: &Name) -> ! {
    let fetch_reason = async || {
        let endpoint = client.record::<Endpoint>(name.as_str()).await.ok()?;
        let change = endpoint.status.change?;
        let shadow = change.shadow.filter(|it| endpoint.status.shadow.as_ref() != Some(it));
        let workload = &shadow.as_ref().or(change.variants.first())?.workload;
        let replicas = client.replicas(workload).await.ok()?;
        let JobStatus { phase, mut reason, wait, .. } = replicas.status;
        if phase == Phase::Queued {
            // Only workloads near the head of the queue have their wait reason in their record.
            let queued_work = client.queue().await.ok()?.waiting;
            reason = queued_work
                .into_iter()
                .find(|it| it.id == replicas.id)
                .map_or(reason, |it| it.reason);
        }
        (phase == Phase::Queued || wait.is_some()).then(|| format_status(phase, &reason))
    };

    let mut last_reason = None;
    loop {
        tokio::time::sleep(WAIT_REASON_POLL_INTERVAL).await;
        if let Some(message) =
            fetch_reason().await.filter(|message| last_reason.as_ref() != Some(message))
        {
            eprintln!("{}", last_reason.insert(message));
        }
    }
}

/// Returns the endpoint once `is_done` holds, or else after [`DEPLOY_TIMEOUT`]. Returns `None` if
/// it does not exist.
async fn wait_for_endpoint(
    client: &ClusterClient,
    name: &Name,
    is_done: fn(&EndpointRecord) -> bool,
) -> Result<Option<EndpointRecord>> {
    let wait_until = |is_done| client.wait_until(KIND_ENDPOINT, name.as_str(), is_done);
    match timeout(DEPLOY_TIMEOUT, wait_until(is_done)).await {
        Ok(result) => Ok(result?),
        // This condition always holds, so the current record is returned at once.
        Err(_) => Ok(wait_until(|_| true).await?),
    }
}

async fn list_records<T: DeserializeOwned>(client: &ClusterClient, kind: &str) -> Result<Vec<T>> {
    let query = Query { kinds: vec![kind.into()], order: Some("id".into()), ..Query::default() };
    Ok(client.query_all(query).await?.into_iter().map(|entry| entry.record).collect())
}

/// Runs `cluster endpoints`, which prints a row for each variant. Replaced variants appear only in
/// the JSON output.
pub async fn list(global: &GlobalArgs) -> Result<()> {
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let endpoints: Vec<EndpointRecord> = list_records(&client, KIND_ENDPOINT).await?;
    let mut workloads: Vec<ReplicasRecord> = list_records(&client, KIND_REPLICAS).await?;
    workloads
        .retain(|workload| workload.parent.as_ref().is_none_or(|it| it.kind != "recommendation"));

    for endpoint in &endpoints {
        // An endpoint has no workload while its model is being imported, or if the import failed.
        let belongs_to_endpoint = |workload: &ReplicasRecord| {
            workload.name.as_str() == endpoint.id
                && workload.status.submitted_ms >= endpoint.created_ms
        };
        if endpoint.status.variants.is_empty() && !workloads.iter().any(belongs_to_endpoint) {
            workloads.extend(placeholder_workload(endpoint));
        }
    }

    let find_active_variant = |workload: &ReplicasRecord| {
        let parent = workload.parent.as_ref().filter(|_| !workload.status.phase.is_terminal())?;
        let endpoint = endpoints.iter().find(|endpoint| endpoint.id == parent.id)?;
        Some((endpoint, endpoint.status.all_variants().find(|it| it.workload == workload.name)?))
    };

    // The queue also explains why a running endpoint lacks some of its replicas.
    let queued_work = client.queue().await.unwrap_or_default().waiting;
    let wait_reason_of = |workload: &ReplicasRecord| {
        let queue_entry =
            queued_work.iter().find(|it| it.kind == KIND_REPLICAS && it.id == workload.id);
        queue_entry
            .filter(|it| it.cause != WaitCause::Soon && !workload.status.phase.is_terminal())
            .map(|it| it.reason.clone())
    };

    if global.json {
        for workload in &workloads {
            let mut document = variant_json(&client, workload, find_active_variant(workload)).await;
            if let Some(wait_reason) = wait_reason_of(workload) {
                document["wait_reason"] = wait_reason.into();
            }
            output::print_json(&document);
        }
        return Ok(());
    }

    let find_parent_endpoint = |workload: &ReplicasRecord| {
        let parent = workload.parent.as_ref()?;
        endpoints.iter().find(|endpoint| endpoint.id == parent.id)
    };
    let is_replaced = |workload: &ReplicasRecord| {
        let Some(endpoint) = find_parent_endpoint(workload) else { return false };
        // A later workload can take the name of one that has ended.
        let is_successor = |other: &ReplicasRecord| {
            other.name == workload.name && other.status.submitted_ms > workload.status.submitted_ms
        };
        let is_current = endpoint.status.all_variants().any(|it| it.workload == workload.name)
            && !workloads.iter().any(is_successor);
        let endpoint_has_active_variant =
            workloads.iter().filter_map(find_active_variant).any(|(it, _)| it.id == endpoint.id);
        workload.status.phase.is_terminal() && endpoint_has_active_variant && !is_current
    };
    let visible_workloads: Vec<ReplicasRecord> =
        workloads.iter().filter(|workload| !is_replaced(workload)).cloned().collect();

    let format_row = |workload: &ReplicasRecord| {
        let mut replica_summary =
            format!("{} of {}", workload.status.ready_replicas().count(), workload.spec.replicas());
        let mut traffic_share = "-".to_owned();
        let mut reason = workload.status.reason.clone();
        match wait_reason_of(workload) {
            Some(wait_reason) if workload.status.phase == Phase::Queued => reason = wait_reason,
            Some(wait_reason) if !reason.contains(&wait_reason) => {
                reason = format!("{reason}; {wait_reason}")
            }
            _ => {}
        }

        if let Some((endpoint, variant)) = find_active_variant(workload) {
            if let Some(range) = variant.scaling_summary(&endpoint.spec) {
                replica_summary = format!("{replica_summary} ({range})");
            }
            if variant.spec.serving.serverless.is_some() {
                reason = format!("{reason}; {}", VariantUsage::from_status(&workload.status));
            }

            let status = &endpoint.status;
            let is_this_variant =
                |(candidate, _): &(&Variant, f64)| candidate.workload == workload.name;
            traffic_share = match status.shadow_share().filter(is_this_variant) {
                Some((_, mirrored_fraction)) => {
                    format!("copies of {}", format_percent(mirrored_fraction))
                }
                None => {
                    let routed_share = status.traffic_shares().into_iter().find(is_this_variant);
                    format_percent(routed_share.map_or(0.0, |(_, fraction)| fraction))
                }
            };

            if status.rollout().is_some() && status.newest_variants().contains(variant) {
                reason = format!("{}; {reason}", status.reason);
            }
            if let Some(host) = endpoint.spec.host_id() {
                reason = format!("a component of `{host}`; {reason}");
            }
            if let Some(failure) = &endpoint.status.failure {
                reason = format!("{reason}; last failure: {failure}");
            }
        }

        let variant = workload.spec.variant.as_deref().unwrap_or("-");
        let model = &workload.spec.model;
        let state = workload.status.phase.to_string();
        vec![
            find_parent_endpoint(workload)
                .map_or(&workload.name, |endpoint| &endpoint.name)
                .to_string(),
            model.to_string(),
            state,
            replica_summary,
            variant.into(),
            workload.name.to_string(),
            traffic_share,
            reason,
        ]
    };

    let header =
        ["name", "model", "state", "ready replicas", "variant", "workload", "requests", "reason"];
    let projects = visible_workloads.iter().map(|it| it.project());
    // A host here is not a machine, but an endpoint that has other endpoints as its components.
    let component_hosts = Vec::from_iter(endpoints.iter().filter(|it| it.spec.is_host()));
    if !visible_workloads.is_empty() || component_hosts.is_empty() {
        output::print_list_with_projects(
            global,
            &visible_workloads,
            &header,
            format_row,
            projects,
            "no endpoints",
        );
    }
    for endpoint in &endpoints {
        let warnings = endpoint.status.warnings.iter();
        print_warnings(warnings.map(|text| format!("endpoint `{}`: {text}", endpoint.name)));
    }
    for host in component_hosts {
        output::print_line(&format!("endpoint `{}`: {}", host.id, host.status.reason));
    }

    if let Some(url) = http::invocations_url(&access, &client, "NAME").await? {
        output::print_line(&format!("send requests to {url}"));
    }
    Ok(())
}

/// Returns a placeholder workload, so that an endpoint without one can be listed.
fn placeholder_workload(endpoint: &EndpointRecord) -> Option<ReplicasRecord> {
    let name = &endpoint.name;
    let variant = endpoint.spec.deployment.variants.first()?;
    let status = JobStatus {
        phase: if endpoint.status.phase == Phase::Starting {
            Phase::Queued
        } else {
            endpoint.status.phase
        },
        reason: endpoint.status.reason.clone(),
        submitted_ms: endpoint.created_ms,
        ..JobStatus::default()
    };
    Some(Record::from_parts(name.clone(), name.clone(), variant.to_replicas_spec(name), status))
}

/// Returns a variant's workload as JSON, together with the relevant fields of its endpoint.
async fn variant_json(
    client: &ClusterClient,
    replicas: &ReplicasRecord,
    endpoint: Option<(&EndpointRecord, &Variant)>,
) -> Value {
    let mut document = json!(replicas);
    document["status"]["address"] = json!(replicas.status.replicas.values().next());
    if let Some((endpoint, variant)) = endpoint {
        // Add the model that the endpoint rolls back to if the change fails.
        let mut current_variants =
            endpoint.status.variants.iter().filter(|it| it.workload == replicas.name);
        if let Some(previous_variant) =
            current_variants.find(|it| it.spec.model != replicas.spec.model)
            && let Ok(model_record) =
                client.record::<Model>(&previous_variant.spec.model.to_string()).await
        {
            document["status"]["former"] =
                json!([model_record.id, model::to_flat_record(&model_record).fact]);
        }

        document["endpoint"] = json!({
            "name": endpoint.name,
            "is_changing": endpoint.status.is_changing(),
            "failure": endpoint.status.failure,
            "warnings": endpoint.status.warnings,
            "weight": variant.spec.weight,
            "rollout": endpoint.status.rollout(),
            "is_shadow": endpoint.status.role_at(&variant.workload, u64::MAX).1,
            "usage": VariantUsage::from_status(&replicas.status),
            "scaling": endpoint.spec.scaling.get(&variant.spec.name),
        });
    }
    document
}
