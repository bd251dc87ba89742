//! `cluster deploy`, `cluster rollback` and `cluster endpoints`.
//!
//! An endpoint serves one or more *variants*. Each variant is a model, whose replicas run as one
//! *workload*. A *shadow* variant only receives copies of requests.

mod asynchronous;
mod caution;
mod many;
mod serverless;
mod settings;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use api::protocol::query::Query;
use api::queue::Cause;
use api::records::{
    Desired, JobStatus, KIND_ENDPOINT, KIND_REPLICAS, Phase, Record, ReplicasRecord,
};
use api::{ExitClass, Name};
use clap::Args;
use client::{ClusterClient, Optional};
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::endpoint::{
    Count, Edit, Endpoint, EndpointRecord, GIVEN_UP, Usage, Variant, percent,
};
use coordinator_core::kinds::model::{self, Model};
use sagemaker::catalogue::{SCHEME, short_name};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

pub use self::caution::{Shadow, shadow};
use super::{models, table};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::follow::sentence;
use crate::{http, hub, output, waiting};

/// How long `cluster deploy` waits.
const WAIT: Duration = Duration::from_secs(120);
/// How often to check whether the replicas are waiting for capacity.
const REASON_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `cluster deploy`, and the keys of `[deploy]`.
#[derive(Debug, Args)]
pub struct Deploy {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS; a job, a run or a logged model; a folder; `hf://ORG/NAME`; or `catalogue://ID`.
    pub model: String,
    /// Name of the endpoint [default: the model's].
    #[arg(long)]
    pub name: Option<String>,
    /// Number of processes that serve the model, or MIN..MAX to autoscale, such as 0..4 [default: 1
    /// for a new endpoint, else unchanged].
    #[arg(long)]
    pub replicas: Option<Count>,
    /// With MIN..MAX: the requests per minute that each replica should get [default: 120 at first, else
    /// unchanged].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    pub target_requests: Option<u32>,
    /// GPUs per replica. A built-in model uses one [default: unchanged; for a new endpoint none, or
    /// as many as the model's program had].
    #[arg(long)]
    pub gpus: Option<u32>,
    /// Address on which each replica listens. 0.0.0.0 means worker.data_address of its host, and
    /// port 0 means any free port.
    #[arg(long, default_value = "0.0.0.0:0")]
    pub listen: SocketAddr,
    #[command(flatten)]
    elasticity: serverless::Elasticity,
    #[command(flatten)]
    settings: settings::Settings,
    #[command(flatten)]
    many: many::Many,
    #[command(flatten)]
    caution: caution::Options,
}

/// Arguments of `cluster rollback`.
#[derive(Debug, Args)]
pub struct Rollback {
    /// The endpoint. Models that have since been rejected or deleted are skipped.
    pub endpoint: Name,
}

/// Parses a `[deploy]` table. `origin` names its location in error messages.
pub fn of_table(origin: &str, table: &toml::Table) -> Result<Deploy> {
    table::with_model(origin, "deploy", table)
}

/// Converts the options into a child record for the leader to apply. The leader resolves the model.
#[allow(clippy::unused_async, reason = "all tables have this signature")]
pub async fn child(global: &Global, args: &Deploy) -> Result<Child> {
    if args.many.many {
        let text = "`many` cannot be a key of [deploy]";
        return Err(CliError::usage(text)
            .with_hint("`cluster deploy FOLDER --many` makes a model, which can be named here"));
    }

    let files = crate::context::files(global).await;
    Ok(Child::Record(edit(args, args.model.clone(), &files).of(name(args)?)))
}

fn name(args: &Deploy) -> Result<Name> {
    match &args.name {
        Some(name) => Ok(name.parse()?),
        None if args.many.many => many::name(&args.model),
        None if args.model.contains(['{', '$']) => Err(CliError::usage(format!(
            "the name of the endpoint cannot be taken from the model `{}`: give a `name`",
            args.model
        ))),
        None if args.model.starts_with(SCHEME) => {
            hub::name_after(&short_name(&args.model[SCHEME.len()..]))
        }
        None => match hub::Address::parse(&args.model)? {
            Some(address) => hub::name_after(address.stem()),
            None => Ok(model::name_in(&args.model)?),
        },
    }
}

fn edit(args: &Deploy, model: String, files: &str) -> Edit {
    let Deploy { replicas, target_requests, listen, gpus, .. } = *args;
    let mut serving = args.settings.patch(files);
    serving.extend(args.many.patch());
    args.elasticity.patch(&mut serving);
    let targets = args.elasticity.targets();
    Edit::Deploy {
        model,
        listen: Some(listen),
        replicas,
        target_requests,
        targets,
        gpus,
        serving,
        caution: args.caution.chosen(),
    }
}

/// Runs `cluster deploy MODEL`.
pub async fn deploy(global: &Global, args: &Deploy) -> Result<()> {
    let name = match name(args) {
        // No name can be derived from a path or URI. The registered model's name is used instead.
        Err(_) if args.name.is_none() && !args.many.many => None,
        name => Some(name?),
    };

    let (access, store, client) = Access::connected(global).await?;
    args.settings.check(&client).await?;
    let model = if let Some(name) = name.as_ref().filter(|_| args.many.many) {
        args.many.register(&access, &store, &client, name, &args.model).await?
    } else {
        let model = models::ready(global, &client, &args.model, true).await?;
        args.many.check(&model.id(), &model.fact)?;
        model.id()
    };
    let name = name.unwrap_or_else(|| model.name.clone());

    // An endpoint that is stopping still holds its name.
    let name_is_free = wait(&client, &name, |endpoint| endpoint.desired == Desired::Running);
    waiting::announce(&format!("the endpoint name `{name}` to be available"), name_is_free).await?;

    let files = crate::context::files(global).await;
    let begun =
        client.applied::<Endpoint>(edit(args, model.to_string(), &files).of(name.clone())).await?;
    tokio::select! {
        ended = caution::follow(&client, &begun) => ended?,
        never = tell_waits(&client, &name) => match never {},
    }
    conclude(global, &access, &client, &name, args.caution.is_shadow()).await
}

/// Runs `cluster rollback ENDPOINT`.
pub async fn rollback(global: &Global, args: &Rollback) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    client.applied::<Endpoint>(Edit::Rollback.of(args.endpoint.clone())).await?;
    conclude(global, &access, &client, &args.endpoint, false).await
}

/// Waits until a change to the endpoint is complete and prints the result, or fails if the change
/// does. `is_shadow` is true if the change deploys a shadow variant.
async fn conclude(
    global: &Global,
    access: &Access,
    client: &ClusterClient,
    name: &Name,
    is_shadow: bool,
) -> Result<()> {
    let failed =
        |text: String| CliError::new(ExitClass::JobFailed, format!("endpoint `{name}` {text}"));

    let awaited = format!("the replicas of `{name}` to start and load the model");
    let changed = wait(client, name, |endpoint| endpoint.status.change.is_none());
    let no_bar = indicatif::ProgressBar::hidden();
    let endpoint = tokio::select! {
        endpoint = waiting::announce(&awaited, changed) => endpoint?,
        never = waiting::print_setup_steps(client, &no_bar, KIND_ENDPOINT, name.as_str()) => match never {},
        never = tell_waits(client, name) => match never {},
    };

    let endpoint = endpoint.filter(|endpoint| endpoint.desired == Desired::Running);
    let endpoint = endpoint.ok_or_else(|| failed("was stopped".into()))?;
    let status = &endpoint.status;
    let Some(first) = status.newest_variants().first() else {
        return Err(failed(sentence(status.phase, &status.reason)));
    };

    let waits = |text: String| {
        Err(CliError::new(ExitClass::Unavailable, format!("endpoint `{name}` {text}")))
    };
    if let Some(failure) = status.failure.as_deref().filter(|it| *it != GIVEN_UP).map(worker::plain)
    {
        return waits(format!(
            "returns to `{}`, because the update has failed: {failure}",
            first.spec.model
        ));
    }

    let shadow = status.change.as_ref().map_or(&status.shadow, |change| &change.shadow);
    if is_shadow && shadow.is_none() {
        return waits("has no shadow: another command has ended it".into());
    }
    let (served, first) =
        (&first.spec.model, shadow.as_ref().filter(|_| is_shadow).unwrap_or(first));
    let Some(replicas) = client.replicas(&first.workload).await.optional()? else {
        return waits(status.reason.clone());
    };

    // Even without a change, the replicas may have died, or be unknown to a new leader.
    let replicas = if status.change.is_none() {
        wait_until_serving(client, replicas).await?
    } else {
        replicas
    };
    if replicas.status.phase.is_terminal() {
        return Err(failed(sentence(replicas.status.phase, &replicas.status.reason)));
    }

    // One ready replica is enough. The others may still be starting, one after another.
    let mut ready = replicas
        .status
        .gang
        .iter()
        .filter(|it| replicas.status.ready_replicas().any(|rank| rank == it.rank));
    if !is_serving(&replicas)
        || status.change.is_some() && !ready.any(|place| first.replicas().is_for(place))
    {
        return waits(format!(
            "is still {} after {} s: {}; it goes on until it is ready (see `cluster logs {name}`), or until `cluster stop {name} --endpoint`",
            replicas.status.phase,
            WAIT.as_secs(),
            replicas.status.reason
        ));
    }

    let url = http::invocations(access, client, &endpoint.id).await?;
    let at =
        url.as_ref().map_or_else(|| format!("but {}", http::NO_HTTP), |url| format!("at {url}"));
    let mut document = document(client, &replicas, Some((&endpoint, first))).await;
    let base_url = url.as_ref().map(|url| format!("{}/v1", url.trim_end_matches("/invocations")));
    document["url"] = url.into();
    let mut text = format!("endpoint `{name}` serves `{served}` {at}");
    if is_shadow {
        text += &format!(
            "\n`{}` is its shadow: `cluster shadow {name}` compares their answers",
            first.spec.model
        );
    }
    output::result(global, &document, &text);

    if let Some(base_url) = base_url.filter(|_| !global.json)
        && let Ok(version) = client.record::<Model>(&served.to_string()).await
        && model::flat(&version).algorithm == "transformer"
    {
        eprintln!("note: OpenAI's clients take the base URL {base_url}");
    }

    // Ignore errors here: the endpoint is serving even if the queue cannot be read.
    let waiting = client.queue().await.unwrap_or_default().waiting;
    if let Some(it) = waiting.iter().find(|it| it.id == replicas.id && it.cause == Cause::Quota) {
        eprintln!("warning: `{name}` cannot have all its replicas, and {}", it.reason);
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
        worker::plain(&replicas.status.reason)
    );
    match timeout(WAIT, client.wait_until(KIND_REPLICAS, replicas.id.as_str(), is_settled)).await {
        Ok(found) => Ok(found?.unwrap_or_else(|| replicas.clone())),
        Err(_) => Ok(client.replicas(&replicas.name).await?),
    }
}

/// Prints why new replicas are waiting for capacity, whenever the reason changes.
async fn tell_waits(client: &ClusterClient, name: &Name) -> Infallible {
    let reason = async || {
        let endpoint = client.record::<Endpoint>(name.as_str()).await.ok()?;
        let change = endpoint.status.change?;
        let shadow = change.shadow.filter(|it| endpoint.status.shadow.as_ref() != Some(it));
        let workload = &shadow.as_ref().or(change.variants.first())?.workload;
        let replicas = client.replicas(workload).await.ok()?;
        let JobStatus { phase, mut reason, wait, .. } = replicas.status;
        if phase == Phase::Queued {
            // Only workloads near the head of the queue have their wait reason in their record.
            let waiting = client.queue().await.ok()?.waiting;
            reason =
                waiting.into_iter().find(|it| it.id == replicas.id).map_or(reason, |it| it.reason);
        }
        (phase == Phase::Queued || wait.is_some()).then(|| sentence(phase, &reason))
    };

    let mut said = None;
    loop {
        tokio::time::sleep(REASON_INTERVAL).await;
        if let Some(text) = reason().await.filter(|text| said.as_ref() != Some(text)) {
            eprintln!("{}", said.insert(text));
        }
    }
}

/// Returns the endpoint once `is_done` holds, or else after [`DEPLOY_TIMEOUT`]. Returns `None` if
/// it does not exist.
async fn wait(
    client: &ClusterClient,
    name: &Name,
    is_done: fn(&EndpointRecord) -> bool,
) -> Result<Option<EndpointRecord>> {
    let until = |is_done| client.wait_until(KIND_ENDPOINT, name.as_str(), is_done);
    match timeout(WAIT, until(is_done)).await {
        Ok(found) => Ok(found?),
        Err(_) => Ok(until(|_| true).await?),
    }
}

async fn all<T: DeserializeOwned>(client: &ClusterClient, kind: &str) -> Result<Vec<T>> {
    let query = Query { kinds: vec![kind.into()], order: Some("id".into()), ..Query::default() };
    Ok(client.query_all(query).await?.into_iter().map(|found| found.record).collect())
}

/// Runs `cluster endpoints`, which prints a row for each variant. Replaced variants appear only in
/// the JSON output.
pub async fn list(global: &Global) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    let endpoints: Vec<EndpointRecord> = all(&client, KIND_ENDPOINT).await?;
    let mut workloads: Vec<ReplicasRecord> = all(&client, KIND_REPLICAS).await?;
    workloads.retain(|one| one.parent.as_ref().is_none_or(|it| it.kind != "recommendation"));

    for endpoint in &endpoints {
        // An endpoint has no workload while its model is being imported, or if the import failed.
        let is_shown = |one: &ReplicasRecord| {
            one.name.as_str() == endpoint.id && one.status.submitted_ms >= endpoint.created_ms
        };
        if endpoint.status.variants.is_empty() && !workloads.iter().any(is_shown) {
            workloads.extend(unstarted(endpoint));
        }
    }

    let endpoint_of = |one: &ReplicasRecord| {
        let parent = one.parent.as_ref().filter(|_| !one.status.phase.is_terminal())?;
        let endpoint = endpoints.iter().find(|endpoint| endpoint.id == parent.id)?;
        Some((endpoint, endpoint.status.all_variants().find(|it| it.workload == one.name)?))
    };

    // The queue also explains why a running endpoint lacks some of its replicas.
    let waiting = client.queue().await.unwrap_or_default().waiting;
    let why = |one: &ReplicasRecord| {
        let own = waiting.iter().find(|it| it.kind == KIND_REPLICAS && it.id == one.id);
        own.filter(|it| it.cause != Cause::Soon && !one.status.phase.is_terminal())
            .map(|it| it.reason.clone())
    };

    if global.json {
        for one in &workloads {
            let mut document = document(&client, one, endpoint_of(one)).await;
            if let Some(why) = why(one) {
                document["wait_reason"] = why.into();
            }
            output::json(&document);
        }
        return Ok(());
    }

    let owner = |one: &ReplicasRecord| {
        let parent = one.parent.as_ref()?;
        endpoints.iter().find(|endpoint| endpoint.id == parent.id)
    };
    let is_replaced = |one: &ReplicasRecord| {
        let Some(endpoint) = owner(one) else { return false };
        // A later workload can take the name of one that has ended.
        let is_successor = |other: &ReplicasRecord| {
            other.name == one.name && other.status.submitted_ms > one.status.submitted_ms
        };
        let is_current = endpoint.status.all_variants().any(|it| it.workload == one.name)
            && !workloads.iter().any(is_successor);
        let is_served =
            workloads.iter().filter_map(endpoint_of).any(|(it, _)| it.id == endpoint.id);
        one.status.phase.is_terminal() && is_served && !is_current
    };
    let shown: Vec<ReplicasRecord> =
        workloads.iter().filter(|one| !is_replaced(one)).cloned().collect();

    let row = |one: &ReplicasRecord| {
        let mut replicas =
            format!("{} of {}", one.status.ready_replicas().count(), one.spec.replicas());
        let (mut share, mut reason) = ("-".to_owned(), one.status.reason.clone());
        match why(one) {
            Some(why) if one.status.phase == Phase::Queued => reason = why,
            Some(why) if !reason.contains(&why) => reason = format!("{reason}; {why}"),
            _ => {}
        }

        if let Some((endpoint, variant)) = endpoint_of(one) {
            if let Some(range) = variant.range(&endpoint.spec) {
                replicas = format!("{replicas} ({range})");
            }
            if variant.spec.serving.serverless.is_some() {
                reason = format!("{reason}; {}", Usage::of(&one.status));
            }

            let status = &endpoint.status;
            let is_this_variant = |(candidate, _): &(&Variant, f64)| candidate.workload == one.name;
            share = match status.mirrored().filter(is_this_variant) {
                Some((_, copied)) => format!("copies of {}", percent(copied)),
                None => {
                    let routed = status.shares().into_iter().find(is_this_variant);
                    percent(routed.map_or(0.0, |(_, fraction)| fraction))
                }
            };

            if status.rollout().is_some() && status.newest_variants().contains(variant) {
                reason = format!("{}; {reason}", status.reason);
            }
            if let Some(host) = endpoint.spec.host() {
                reason = format!("a component of `{host}`; {reason}");
            }
            if let Some(failure) = &endpoint.status.failure {
                reason = format!("{reason}; the last failure: {failure}");
            }
        }

        let (variant, model) = (one.spec.variant.as_deref().unwrap_or("-"), &one.spec.model);
        let state = one.status.phase.to_string();
        vec![
            owner(one).map_or(&one.name, |endpoint| &endpoint.name).to_string(),
            model.to_string(),
            state,
            replicas,
            variant.into(),
            one.name.to_string(),
            share,
            reason,
        ]
    };

    let header =
        ["name", "model", "state", "ready replicas", "variant", "workload", "requests", "reason"];
    let projects = shown.iter().map(|it| it.project());
    let hosts = Vec::from_iter(endpoints.iter().filter(|it| it.spec.is_host()));
    if !shown.is_empty() || hosts.is_empty() {
        output::list_of_projects(global, &shown, &header, row, projects, "no endpoints");
    }
    for host in hosts {
        output::line(&format!("endpoint `{}`: {}", host.id, host.status.reason));
    }

    if let Some(url) = http::invocations(&access, &client, "NAME").await? {
        output::line(&format!("send requests to {url}"));
    }
    Ok(())
}

/// Returns a placeholder workload, so that an endpoint without one can be listed.
fn unstarted(endpoint: &EndpointRecord) -> Option<ReplicasRecord> {
    let (name, first) = (&endpoint.name, endpoint.spec.deployment.variants.first()?);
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
    Some(Record::of(name.clone(), name.clone(), first.workload(name), status))
}

/// Returns a variant's workload as JSON, together with the relevant fields of its endpoint.
async fn document(
    client: &ClusterClient,
    replicas: &ReplicasRecord,
    endpoint: Option<(&EndpointRecord, &Variant)>,
) -> Value {
    let mut document = api::retired::workload(replicas);
    if let Some((endpoint, variant)) = endpoint {
        // Add the model that the endpoint rolls back to if the change fails.
        let mut present = endpoint.status.variants.iter().filter(|it| it.workload == replicas.name);
        if let Some(former) = present.find(|it| it.spec.model != replicas.spec.model)
            && let Ok(found) = client.record::<Model>(&former.spec.model.to_string()).await
        {
            document["status"]["former"] = json!([found.id, model::flat(&found).fact]);
        }

        document["endpoint"] = json!({
            "name": endpoint.name,
            "is_changing": endpoint.status.is_changing(),
            "failure": endpoint.status.failure,
            "weight": variant.spec.weight,
            "rollout": endpoint.status.rollout(),
            "is_shadow": endpoint.status.role(&variant.workload, u64::MAX).1,
            "usage": Usage::of(&replicas.status),
            "scaling": endpoint.spec.scaling.get(&variant.spec.name),
        });
    }
    document
}
