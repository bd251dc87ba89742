//! Translates the operations on endpoints. The coordinators make the changes (`kinds/endpoint` in their core).
//!
//! `DeleteEndpoint` stops an endpoint: then its record is gone, and its logs stay.

pub(crate) mod asynchronous;
pub(crate) mod capture;
pub(crate) mod rollout;
pub(crate) mod serverless;

use api::protocol::command::{Apply, Command};
use api::records::{Desired, KIND_ENDPOINT, Phase};
use client::Optional;
use coordinator_core::kinds::endpoint::{
    Deployment, Edit, Endpoint, EndpointRecord, EndpointSpec, Pool, VariantSpec,
};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::context::{Api, Asks, Call, Caller, HOLD};
use crate::error::{ApiError, Result};
use crate::jobs::REASON_CHARS_MAX;
use crate::resources::{INVALID, Resource};
use crate::values::{self, name_of, seconds, text};
use crate::{configs, instances, models};

/// Longest time for a change, in seconds, besides the times that its configuration allows.
pub(crate) const CHANGE_SECONDS_MAX: u64 = 30 * 60;
/// The time within which a container must pass its health check, and SageMaker's default for it.
pub(crate) const PING_LIMIT: (&str, u64) = ("ContainerStartupHealthCheckTimeoutInSeconds", 8 * 60);
/// The values of `EndpointStatus`, and their phases.
pub(crate) const STATUSES: &[(&str, &[Phase])] = &[
    ("Creating", &[Phase::Starting]),
    ("Deleting", &[Phase::Stopping]),
    ("Failed", &[Phase::Failed]),
    ("InService", &[Phase::Running]),
    ("Updating", &[Phase::Running]),
];

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 6] = [
    "CreateEndpoint",
    "DeleteEndpoint",
    "DescribeEndpoint",
    "ListEndpoints",
    "UpdateEndpoint",
    "UpdateEndpointWeightsAndCapacities",
];
pub(crate) const ENDPOINT: Resource<Endpoint> = Resource {
    statuses: STATUSES,
    missing: (INVALID, "Could not find endpoint \"{arn}\"."),
    taken: Some((INVALID, "Cannot create already existing endpoint \"{arn}\".")),
    is_shown: |it| it.spec.component.is_none(),
    ..Resource::new("Endpoint", "endpoint", "Endpoints")
};

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "EndpointName");
    match operation {
        "CreateEndpoint" => {
            let (title, deployment) =
                (Some(name.to_owned()), deployment(api, caller, request).await?);
            let spec = EndpointSpec { title, deployment, ..EndpointSpec::default() };
            ENDPOINT.create(call, &spec).await
        }
        "UpdateEndpoint" => {
            check_settled(&ENDPOINT.find(api, caller, name).await?)?;
            let wanted = deployment(api, caller, request).await?;
            change(api, caller, name, |endpoint| {
                let next = endpoint.spec.replace(&endpoint.status, wanted.clone());
                if request["RetainDeploymentConfig"] == true {
                    next.strategy.clone_from(&endpoint.status.strategy);
                }
                for variant in &mut next.variants {
                    let Some(known) = endpoint.status.variant(&variant.name) else { continue };
                    if is_retained(request, "DesiredInstanceCount") {
                        variant.replicas = known.spec.replicas.max(1);
                    }
                    if is_retained(request, "DesiredWeight") {
                        variant.weight = known.spec.weight;
                    }
                }
                Ok(())
            })
            .await
        }
        "UpdateEndpointWeightsAndCapacities" => {
            change(api, caller, name, |endpoint| reweigh(endpoint, request)).await
        }
        "DeleteEndpoint" => {
            delete(api, &ENDPOINT.find(api, caller, name).await?.id).await.map(|()| json!({}))
        }
        "ListEndpoints" => {
            let summaries = |page: Vec<EndpointRecord>| {
                let shown = page.iter().filter(|it| (ENDPOINT.is_shown)(it));
                std::future::ready(Ok(shown.map(|it| summary(caller, it)).collect()))
            };
            values::list_pages(api, request, &ENDPOINT.listing(), summaries).await
        }
        _ => describe(api, caller, name).await,
    }
}

/// Stops an endpoint or a component.
pub(crate) async fn delete(api: &Api, id: &str) -> Result<()> {
    let stop = Command::Stop { kind: KIND_ENDPOINT.into(), name: id.to_owned() };
    api.client.execute::<IgnoredAny>(&stop).await.optional()?;
    // So that an endpoint of this name can be created at once.
    wait(api, id, |newer| newer.desired == Desired::Running).await
}

/// What a step of a pipeline applies: it creates the endpoint, or updates it.
pub(crate) async fn step(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    let name = text(request, "EndpointName");
    let edit = Some(Edit::Replace(deployment(api, caller, request).await?));
    let spec = EndpointSpec { title: Some(name.to_owned()), edit, ..EndpointSpec::default() };
    Ok(Apply {
        tags: values::tags(request),
        ..Apply::new(KIND_ENDPOINT, name_of(name)?, json!(spec))
    })
}

/// Waits for some time until an endpoint is in a state, or gone.
async fn wait(api: &Api, id: &str, is_done: fn(&EndpointRecord) -> bool) -> Result<()> {
    let waited = timeout(HOLD, api.client.wait_until(KIND_ENDPOINT, id, is_done)).await;
    Ok(waited.unwrap_or(Ok(None)).map(drop)?)
}

/// The variants of the configuration that a request names.
async fn deployment(api: &Api, caller: &Caller, request: &Value) -> Result<Deployment> {
    let name = text(request, "EndpointConfigName");
    let config = configs::find(api, caller, name).await?.spec.request;
    let (mut variants, mut pools, mut allowed) = (Vec::new(), Vec::new(), 0);
    for asked in rollout::variants(&config) {
        let replicas = count(&asked["InitialInstanceCount"]).unwrap_or(1).max(1);
        let (name, instance) = (text(asked, "VariantName"), instances::of(api, asked));
        let ping_seconds = asked[PING_LIMIT.0].as_u64().or(Some(PING_LIMIT.1));
        let Some(model) = asked["ModelName"].as_str() else {
            pools.push(Pool { name: name.to_owned(), instances: replicas, instance, ping_seconds });
            continue;
        };
        let model = models::version(api, caller, model).await?;
        variants.push(VariantSpec {
            replicas,
            weight: asked["InitialVariantWeight"].as_f64().unwrap_or(1.0),
            instance,
            ping_seconds,
            ..VariantSpec::new(name, model)
        });
        // In an update, one replica starts after another.
        let limits = [PING_LIMIT.0, "ModelDataDownloadTimeoutInSeconds"];
        let each: u64 = limits.iter().filter_map(|limit| asked[limit].as_u64()).sum();
        allowed = each.saturating_mul(replicas.into()).max(allowed);
    }
    let asked = config["ProductionVariants"].as_array().into_iter().flatten();
    variants
        .iter_mut()
        .zip(asked)
        .for_each(|(it, asked)| it.serving.serverless = serverless::of(asked));
    variants.iter_mut().for_each(|it| it.serving.asynchronous = asynchronous::settings(&config));
    let capture = capture::of(api, &config)?;
    variants.iter_mut().for_each(|variant| variant.serving.capture.clone_from(&capture));
    let limit_seconds = Some(CHANGE_SECONDS_MAX.saturating_add(allowed));
    let shadow = config["ShadowProductionVariants"]
        .as_array()
        .filter(|it| !it.is_empty())
        .and_then(|_| variants.pop());
    Ok(Deployment {
        shadow,
        strategy: rollout::strategy(request)?,
        number: 1,
        limits: serverless::limits(&config),
        config: Some(name.to_owned()),
        variants,
        pools,
        limit_seconds,
    })
}

pub(crate) fn count(member: &Value) -> Option<u32> {
    member.as_u64().map(|count| u32::try_from(count).unwrap_or(u32::MAX))
}

fn is_retained(request: &Value, property: &str) -> bool {
    let mut excluded = request["ExcludeRetainedVariantProperties"].as_array().into_iter().flatten();
    request["RetainAllVariantProperties"] == true
        && !excluded.any(|one| one["VariantPropertyType"] == property)
}

fn reweigh(endpoint: &mut EndpointRecord, request: &Value) -> Result<()> {
    let scaling = endpoint.spec.scaling.clone();
    let next = endpoint.spec.next_deployment(&endpoint.status);
    next.limit_seconds.get_or_insert(CHANGE_SECONDS_MAX);
    for desired in request["DesiredWeightsAndCapacities"].as_array().into_iter().flatten() {
        let name = text(desired, "VariantName");
        if let Some(shadow) = next.shadow.as_mut().filter(|shadow| shadow.name == name) {
            shadow.weight = desired["DesiredWeight"].as_f64().unwrap_or(shadow.weight);
            shadow.replicas = count(&desired["DesiredInstanceCount"]).unwrap_or(shadow.replicas);
            continue;
        }
        let variant = next.variants.iter_mut().find(|variant| variant.name == name);
        let variant = variant.filter(|_| endpoint.status.variant(name).is_some());
        let variant =
            variant.ok_or_else(|| ApiError::validation(format!("there is no variant {name}")))?;
        variant.weight = desired["DesiredWeight"].as_f64().unwrap_or(variant.weight);
        serverless::update(variant, desired)?;
        let Some(replicas) = count(&desired["DesiredInstanceCount"]) else { continue };
        variant.replicas = replicas;
        if variant.replicas == 0 {
            return Err(ApiError::validation("DesiredInstanceCount must be at least 1"));
        }
        let known = scaling.get(name).zip(endpoint.status.variant(name));
        if let Some((min, max)) = known.map(|(scaling, known)| scaling.limits(&known.trend))
            && !(min..=max).contains(&variant.replicas)
        {
            return Err(ApiError::validation(format!(
                "variant {name} is scaled automatically: DesiredInstanceCount must be {min} to {max}"
            )));
        }
    }
    Ok(())
}

async fn change(
    api: &Api,
    caller: &Caller,
    name: &str,
    edit: impl Fn(&mut EndpointRecord) -> Result<()>,
) -> Result<Value> {
    let id = ENDPOINT.find(api, caller, name).await?.id;
    let edit =
        |endpoint: &mut EndpointRecord| check_settled(endpoint).and_then(|()| edit(endpoint));
    let changed = api.client.update::<Endpoint, ApiError>(&id, edit).await?;
    Ok(json!({ "EndpointArn": caller.arn("endpoint", title(&changed)) }))
}

fn is_settled(endpoint: &EndpointRecord) -> bool {
    matches!(status(endpoint), "InService" | "Failed")
}

pub(crate) fn check_settled(endpoint: &EndpointRecord) -> Result<()> {
    let text = || format!("Cannot update in-progress endpoint \"{}\".", title(endpoint));
    is_settled(endpoint).then_some(()).ok_or_else(|| ApiError::validation(text()))
}

pub(crate) fn title(endpoint: &EndpointRecord) -> &str {
    endpoint.spec.title.as_deref().unwrap_or(&endpoint.id)
}

/// An update shows its configuration when it is complete. An endpoint of `cluster deploy` has none.
pub(crate) fn config(endpoint: &EndpointRecord) -> Option<&str> {
    endpoint.status.config.as_deref().or(endpoint.spec.deployment.config.as_deref())
}

pub(crate) fn status(endpoint: &EndpointRecord) -> &'static str {
    match endpoint.status.phase {
        _ if endpoint.desired != Desired::Running => "Deleting",
        Phase::Stopping => "Deleting",
        Phase::Failed => "Failed",
        Phase::Running if endpoint.status.is_changing() => "Updating",
        Phase::Running => "InService",
        _ => "Creating",
    }
}

fn summary(caller: &Caller, endpoint: &EndpointRecord) -> Map<String, Value> {
    let mut members = ENDPOINT.summary(caller, title(endpoint), endpoint.created_ms, Value::Null);
    members.insert("EndpointStatus".into(), status(endpoint).into());
    members.insert("LastModifiedTime".into(), seconds(endpoint.status.modified_ms));
    members
}

/// Finds an endpoint or a component, and waits for the end of its change if the caller would only ask again much later.
pub(crate) async fn settled(
    api: &Api,
    caller: &Caller,
    of: &Resource<Endpoint>,
    name: &str,
) -> Result<EndpointRecord> {
    let endpoint = of.find(api, caller, name).await?;
    if caller.asks == Asks::Once || is_settled(&endpoint) {
        return Ok(endpoint);
    }
    wait(api, &endpoint.id, is_settled).await?;
    of.find(api, caller, name).await
}

async fn describe(api: &Api, caller: &Caller, name: &str) -> Result<Value> {
    let endpoint = settled(api, caller, &ENDPOINT, name).await?;
    let (mut reply, status) = (summary(caller, &endpoint), &endpoint.status);
    reply.insert("EndpointConfigName".into(), config(&endpoint).unwrap_or(title(&endpoint)).into());
    if let Some(failure) = &status.failure {
        let reason: String = failure.chars().take(REASON_CHARS_MAX).collect();
        reply.insert("FailureReason".into(), reason.into());
    }
    reply.extend(capture::summary(&endpoint));
    reply.extend(asynchronous::summary(api, caller, &endpoint));
    reply.extend(rollout::summary(api, &endpoint).await?);
    let mut variants = Vec::new();
    for variant in &status.variants {
        let ready = rollout::ready(api, variant).await?;
        if ready == 0 && is_settled(&endpoint) && rollout::is_unconfirmed(api, variant).await? {
            // SageMaker's SDK would take `SystemUpdating` for a failure.
            reply.insert("EndpointStatus".into(), "Updating".into());
        }
        let mut newest = status.newest_variants().iter();
        let desired = newest.find(|new| new.spec.name == variant.spec.name).unwrap_or(variant);
        let mut summary = json!({
            "VariantName": variant.spec.name,
            "CurrentWeight": variant.spec.weight,
            "DesiredWeight": desired.spec.weight,
            "CurrentInstanceCount": ready,
            "DesiredInstanceCount": desired.spec.replicas,
        });
        serverless::describe(&mut summary, &endpoint.spec, variant, desired);
        variants.push(summary);
    }
    variants.extend(endpoint.spec.deployment.pools.iter().map(|Pool { name, instances, .. }| {
        json!({ "VariantName": name, "CurrentInstanceCount": instances, "DesiredInstanceCount": instances })
    }));
    if !variants.is_empty() {
        reply.insert("ProductionVariants".into(), variants.into());
    }
    Ok(reply.into())
}
