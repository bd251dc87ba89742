//! Translates SageMaker's endpoint operations. The coordinators carry out the changes; see
//! `coordinator_core::kinds::endpoint`.
//!
//! `DeleteEndpoint` stops an endpoint, which removes its record but retains its logs.

pub(crate) mod asynchronous;
pub(crate) mod capture;
mod explainer;
pub(crate) mod rollout;
pub(crate) mod serverless;

use api::protocol::command::{ApplyRequest, Command};
use api::records::{DesiredState, KIND_ENDPOINT, Phase};
use client::Optional;
use coordinator_core::kinds::endpoint::{
    ComponentPool, Deployment, Endpoint, EndpointEdit, EndpointRecord, EndpointSpec, VariantSpec,
};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::context::{ApiCaller, ApiContext, LONG_POLL_TIMEOUT, OperationCall, PollingStyle};
use crate::error::{ApiError, Result};
use crate::jobs::MAX_FAILURE_REASON_CHARS;
use crate::resources::{ApiResource, VALIDATION_ERROR};
use crate::values::{self, get_str, to_epoch_seconds, to_record_name};
use crate::{configs, instances, models};

/// The base time limit for creating or updating an endpoint. The startup and download timeouts in
/// its configuration are added to it.
pub(crate) const BASE_CHANGE_TIMEOUT_SECONDS: u64 = 30 * 60;
/// The request field for a container's startup health check timeout, and SageMaker's default in
/// seconds.
pub(crate) const HEALTH_CHECK_TIMEOUT: (&str, u64) =
    ("ContainerStartupHealthCheckTimeoutInSeconds", 8 * 60);
/// The values of `EndpointStatus`, and their phases.
pub(crate) const STATUSES: &[(&str, &[Phase])] = &[
    ("Creating", &[Phase::Starting]),
    ("Deleting", &[Phase::Stopping]),
    ("Failed", &[Phase::Failed]),
    ("InService", &[Phase::Running]),
    ("Updating", &[Phase::Running]),
];

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 6] = [
    "CreateEndpoint",
    "DeleteEndpoint",
    "DescribeEndpoint",
    "ListEndpoints",
    "UpdateEndpoint",
    "UpdateEndpointWeightsAndCapacities",
];
pub(crate) const ENDPOINT: ApiResource<Endpoint> = ApiResource {
    statuses: STATUSES,
    not_found_error: (VALIDATION_ERROR, "Could not find endpoint \"{arn}\"."),
    name_taken_error: Some((
        VALIDATION_ERROR,
        "Cannot create already existing endpoint \"{arn}\".",
    )),
    // Inference components are stored as endpoint records too.
    is_visible: |it| it.spec.component.is_none(),
    ..ApiResource::new("Endpoint", "endpoint", "Endpoints")
};

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "EndpointName");
    match operation {
        "CreateEndpoint" => {
            let title = Some(name.to_owned());
            let deployment = build_deployment(api, caller, request).await?;
            let spec = EndpointSpec { title, deployment, ..EndpointSpec::default() };
            ENDPOINT.create(call, &spec).await
        }
        "UpdateEndpoint" => {
            check_settled(&ENDPOINT.find(api, caller, name).await?)?;
            let new_deployment = build_deployment(api, caller, request).await?;
            update_endpoint(api, caller, name, |endpoint| {
                let next_deployment =
                    endpoint.spec.replace(&endpoint.status, new_deployment.clone());
                if request["RetainDeploymentConfig"] == true {
                    next_deployment.strategy.clone_from(&endpoint.status.strategy);
                }
                for variant in &mut next_deployment.variants {
                    let Some(current_variant) = endpoint.status.variant(&variant.name) else {
                        continue;
                    };
                    if is_retained(request, "DesiredInstanceCount") {
                        variant.replicas = current_variant.spec.replicas.max(1);
                    }
                    if is_retained(request, "DesiredWeight") {
                        variant.weight = current_variant.spec.weight;
                    }
                }
                Ok(())
            })
            .await
        }
        "UpdateEndpointWeightsAndCapacities" => {
            update_endpoint(api, caller, name, |endpoint| {
                update_weights_and_capacities(endpoint, request)
            })
            .await
        }
        "DeleteEndpoint" => {
            delete(api, &ENDPOINT.find(api, caller, name).await?.id).await.map(|()| json!({}))
        }
        "ListEndpoints" => {
            let summaries = |page: Vec<EndpointRecord>| {
                let visible_endpoints = page.iter().filter(|it| (ENDPOINT.is_visible)(it));
                std::future::ready(Ok(visible_endpoints.map(|it| summarize(caller, it)).collect()))
            };
            values::list_pages(api, request, &ENDPOINT.listing(), summaries).await
        }
        _ => describe(api, caller, name).await,
    }
}

/// Stops an endpoint or an inference component.
pub(crate) async fn delete(api: &ApiContext, id: &str) -> Result<()> {
    let stop = Command::Stop { kind: KIND_ENDPOINT.into(), name: id.to_owned() };
    api.client.execute::<IgnoredAny>(&stop).await.optional()?;
    // Wait until the record is gone, so that the name can be reused immediately. A running record
    // means that the name has already been reused.
    wait_for_state(api, id, |record| record.desired_state == DesiredState::Running).await
}

/// Builds the command for a pipeline step, which creates or updates the endpoint.
pub(crate) async fn build_step_request(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    let name = get_str(request, "EndpointName");
    let edit = Some(EndpointEdit::Replace(build_deployment(api, caller, request).await?));
    let spec = EndpointSpec { title: Some(name.to_owned()), edit, ..EndpointSpec::default() };
    Ok(ApplyRequest {
        tags: values::parse_tags(request),
        ..ApplyRequest::new(KIND_ENDPOINT, to_record_name(name)?, json!(spec))
    })
}

/// Waits until `is_done` holds, the endpoint is gone, or the long-poll timeout expires.
async fn wait_for_state(
    api: &ApiContext,
    id: &str,
    is_done: fn(&EndpointRecord) -> bool,
) -> Result<()> {
    let result =
        timeout(LONG_POLL_TIMEOUT, api.client.wait_until(KIND_ENDPOINT, id, is_done)).await;
    Ok(result.unwrap_or(Ok(None)).map(drop)?)
}

/// Builds a deployment from the endpoint configuration that the request names.
async fn build_deployment(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<Deployment> {
    let name = get_str(request, "EndpointConfigName");
    let config = configs::find(api, caller, name).await?.spec.request;

    let network_isolation = config["EnableNetworkIsolation"] == true;

    let mut variants = Vec::new();
    let mut pools = Vec::new();
    let mut extra_seconds = 0;
    for variant_config in rollout::all_variants(&config) {
        let replicas = parse_count(&variant_config["InitialInstanceCount"]).unwrap_or(1).max(1);
        let name = get_str(variant_config, "VariantName");
        let instance = instances::from_request(api, variant_config);
        let ping_seconds =
            variant_config[HEALTH_CHECK_TIMEOUT.0].as_u64().or(Some(HEALTH_CHECK_TIMEOUT.1));
        // A variant without a model is a pool of instances for inference components.
        let Some(model) = instances::variant_model_name(variant_config) else {
            pools.push(ComponentPool {
                name: name.to_owned(),
                instances: replicas,
                instance,
                fallback_instances: instances::fallbacks(api, variant_config),
                ping_seconds,
                network_isolation,
            });
            continue;
        };

        let model = models::resolve_version(api, caller, model).await?;
        variants.push(VariantSpec {
            replicas,
            weight: variant_config["InitialVariantWeight"].as_f64().unwrap_or(1.0),
            instance,
            ping_seconds,
            ..VariantSpec::new(name, model)
        });

        // During an update, replicas start one at a time, so their timeouts add up.
        let timeout_fields = [HEALTH_CHECK_TIMEOUT.0, "ModelDataDownloadTimeoutInSeconds"];
        let seconds_per_replica: u64 =
            timeout_fields.iter().filter_map(|field| variant_config[field].as_u64()).sum();
        extra_seconds = seconds_per_replica.saturating_mul(replicas.into()).max(extra_seconds);
    }

    let variant_configs = config["ProductionVariants"].as_array().into_iter().flatten();
    variants.iter_mut().zip(variant_configs).for_each(|(it, variant_config)| {
        it.serving.serverless = serverless::from_variant(variant_config)
    });

    let capture = capture::from_config(api, &config)?;
    let explainer = explainer::from_config(api, &config).await?;
    for variant in &mut variants {
        variant.serving.asynchronous = asynchronous::parse_settings(&config);
        variant.serving.capture.clone_from(&capture);
        variant.serving.explainer.clone_from(&explainer);
        variant.serving.network_isolation = network_isolation;
    }

    let limit_seconds = Some(BASE_CHANGE_TIMEOUT_SECONDS.saturating_add(extra_seconds));
    // `all_variants` lists the shadow variant last.
    let shadow = config["ShadowProductionVariants"]
        .as_array()
        .filter(|it| !it.is_empty())
        .and_then(|_| variants.pop());
    Ok(Deployment {
        shadow,
        strategy: rollout::parse_strategy(request)?,
        number: 1,
        limits: serverless::scaling_limits(&config),
        config: Some(name.to_owned()),
        variants,
        pools,
        limit_seconds,
    })
}

pub(crate) fn parse_count(value: &Value) -> Option<u32> {
    value.as_u64().map(|count| u32::try_from(count).unwrap_or(u32::MAX))
}

fn is_retained(request: &Value, property: &str) -> bool {
    let mut excluded = request["ExcludeRetainedVariantProperties"].as_array().into_iter().flatten();
    request["RetainAllVariantProperties"] == true
        && !excluded.any(|entry| entry["VariantPropertyType"] == property)
}

fn update_weights_and_capacities(endpoint: &mut EndpointRecord, request: &Value) -> Result<()> {
    let scaling = endpoint.spec.scaling.clone();
    let next_deployment = endpoint.spec.next_deployment(&endpoint.status);
    next_deployment.limit_seconds.get_or_insert(BASE_CHANGE_TIMEOUT_SECONDS);

    for desired in request["DesiredWeightsAndCapacities"].as_array().into_iter().flatten() {
        let name = get_str(desired, "VariantName");
        if let Some(shadow) = next_deployment.shadow.as_mut().filter(|shadow| shadow.name == name) {
            shadow.weight = desired["DesiredWeight"].as_f64().unwrap_or(shadow.weight);
            shadow.replicas =
                parse_count(&desired["DesiredInstanceCount"]).unwrap_or(shadow.replicas);
            continue;
        }

        let variant = next_deployment.variants.iter_mut().find(|variant| variant.name == name);
        let variant = variant.filter(|_| endpoint.status.variant(name).is_some());
        let variant =
            variant.ok_or_else(|| ApiError::validation(format!("there is no variant {name}")))?;
        variant.weight = desired["DesiredWeight"].as_f64().unwrap_or(variant.weight);
        serverless::apply_update(variant, desired)?;

        let Some(replicas) = parse_count(&desired["DesiredInstanceCount"]) else { continue };
        variant.replicas = replicas;
        if variant.replicas == 0 {
            return Err(ApiError::validation("DesiredInstanceCount must be at least 1"));
        }

        let autoscaled = scaling.get(name).zip(endpoint.status.variant(name));
        if let Some((min, max)) = autoscaled
            .map(|(scaling, current_variant)| scaling.limits(&current_variant.scaling_state))
            && !(min..=max).contains(&variant.replicas)
        {
            return Err(ApiError::validation(format!(
                "variant {name} is scaled automatically: DesiredInstanceCount must be {min} to {max}"
            )));
        }
    }
    Ok(())
}

async fn update_endpoint(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
    edit: impl Fn(&mut EndpointRecord) -> Result<()>,
) -> Result<Value> {
    let id = ENDPOINT.find(api, caller, name).await?.id;
    let edit =
        |endpoint: &mut EndpointRecord| check_settled(endpoint).and_then(|()| edit(endpoint));
    let updated_endpoint = api.client.update::<Endpoint, ApiError>(&id, edit).await?;
    Ok(json!({ "EndpointArn": caller.arn("endpoint", title(&updated_endpoint)) }))
}

/// Returns whether no creation, update or deletion is in progress.
fn is_settled(endpoint: &EndpointRecord) -> bool {
    matches!(status_name(endpoint), "InService" | "Failed")
}

pub(crate) fn check_settled(endpoint: &EndpointRecord) -> Result<()> {
    let message = || format!("Cannot update in-progress endpoint \"{}\".", title(endpoint));
    is_settled(endpoint).then_some(()).ok_or_else(|| ApiError::validation(message()))
}

/// Returns the endpoint's name as the user spelled it.
pub(crate) fn title(endpoint: &EndpointRecord) -> &str {
    endpoint.spec.title.as_deref().unwrap_or(&endpoint.id)
}

/// Returns the configuration's name, which changes only once an update completes. An endpoint
/// created by `cluster deploy` has none.
pub(crate) fn config_name(endpoint: &EndpointRecord) -> Option<&str> {
    endpoint.status.config.as_deref().or(endpoint.spec.deployment.config.as_deref())
}

pub(crate) fn status_name(endpoint: &EndpointRecord) -> &'static str {
    match endpoint.status.phase {
        _ if endpoint.desired_state != DesiredState::Running => "Deleting",
        Phase::Stopping => "Deleting",
        Phase::Failed => "Failed",
        Phase::Running if endpoint.status.is_changing() => "Updating",
        Phase::Running => "InService",
        _ => "Creating",
    }
}

fn summarize(caller: &ApiCaller, endpoint: &EndpointRecord) -> Map<String, Value> {
    let mut fields = ENDPOINT.summary(caller, title(endpoint), endpoint.created_ms, Value::Null);
    fields.insert("EndpointStatus".into(), status_name(endpoint).into());
    fields.insert("LastModifiedTime".into(), to_epoch_seconds(endpoint.status.modified_ms));
    fields
}

/// Finds an endpoint or inference component. For slow-polling clients, waits for any change in
/// progress to finish.
pub(crate) async fn find_when_settled(
    api: &ApiContext,
    caller: &ApiCaller,
    resource: &ApiResource<Endpoint>,
    name: &str,
) -> Result<EndpointRecord> {
    let endpoint = resource.find(api, caller, name).await?;
    if caller.polling == PollingStyle::Once || is_settled(&endpoint) {
        return Ok(endpoint);
    }

    wait_for_state(api, &endpoint.id, is_settled).await?;
    resource.find(api, caller, name).await
}

async fn describe(api: &ApiContext, caller: &ApiCaller, name: &str) -> Result<Value> {
    let endpoint = find_when_settled(api, caller, &ENDPOINT, name).await?;
    let mut response = summarize(caller, &endpoint);
    let status = &endpoint.status;
    response.insert(
        "EndpointConfigName".into(),
        config_name(&endpoint).unwrap_or(title(&endpoint)).into(),
    );
    if let Some(failure) = &status.failure {
        let reason: String = failure.chars().take(MAX_FAILURE_REASON_CHARS).collect();
        response.insert("FailureReason".into(), reason.into());
    }

    let config = find_current_config(api, caller, &endpoint).await?;
    if status.routed_variants().iter().any(|variant| variant.spec.serving.explainer.is_some()) {
        response.extend(explainer::describe(&config));
    }
    response.extend(capture::describe(&endpoint));
    response.extend(asynchronous::describe(api, caller, &endpoint));
    response.extend(rollout::describe(api, &endpoint).await?);

    let mut variants = Vec::new();
    for variant in &status.variants {
        let ready_count = rollout::count_ready_replicas(api, variant).await?;
        if ready_count == 0
            && is_settled(&endpoint)
            && rollout::has_only_unconfirmed_replicas(api, variant).await?
        {
            // A newly elected leader has not heard from the replicas yet. Report `Updating`,
            // because the SageMaker SDK would treat `SystemUpdating` as a failure.
            response.insert("EndpointStatus".into(), "Updating".into());
        }

        let mut newest_variants = status.newest_variants().iter();
        let desired = newest_variants
            .find(|candidate| candidate.spec.name == variant.spec.name)
            .unwrap_or(variant);
        let mut summary = json!({
            "VariantName": variant.spec.name,
            "CurrentWeight": variant.spec.weight,
            "DesiredWeight": desired.spec.weight,
            "CurrentInstanceCount": ready_count,
            "DesiredInstanceCount": desired.spec.replicas,
        });
        serverless::describe(&mut summary, &endpoint.spec, variant, desired);
        variants.push(summary);
    }

    variants.extend(endpoint.spec.deployment.pools.iter().map(|ComponentPool { name, instances, .. }| {
        json!({ "VariantName": name, "CurrentInstanceCount": instances, "DesiredInstanceCount": instances })
    }));
    describe_instance_pools(&config, &mut variants);
    if !variants.is_empty() {
        response.insert("ProductionVariants".into(), variants.into());
    }
    Ok(response.into())
}

/// Returns the request that created an endpoint's configuration, or `null` if there is none.
async fn find_current_config(
    api: &ApiContext,
    caller: &ApiCaller,
    endpoint: &EndpointRecord,
) -> Result<Value> {
    let Some(name) = config_name(endpoint) else { return Ok(Value::Null) };
    match configs::find(api, caller, name).await {
        Ok(config) => Ok(config.spec.request),
        Err(error) if error.is_temporary() => Err(error),
        // The configuration may have been deleted.
        Err(_) => Ok(Value::Null),
    }
}

/// Adds the chosen pool to the summary of each variant that was configured with `InstancePools`.
fn describe_instance_pools(config: &Value, summaries: &mut [Value]) {
    for variant_config in values::array_items(&config["ProductionVariants"]) {
        let has_same_name = |it: &&mut Value| it["VariantName"] == variant_config["VariantName"];
        if variant_config[instances::POOLS_FIELD].is_array()
            && let Some(summary) = summaries.iter_mut().find(has_same_name)
        {
            summary[instances::POOLS_FIELD] = json!([{
                "InstanceType": instances::selected_type_name(variant_config),
                "CurrentInstanceCount": summary["CurrentInstanceCount"],
            }]);
        }
    }
}
