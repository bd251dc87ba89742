//! Implements SageMaker inference components. Each component is stored as an endpoint of its own,
//! linked to the parent endpoint that hosts it (see `kinds/endpoint/components.rs` in the
//! coordinator core). SageMaker's "copies" of a component are that endpoint's replicas, so scaling,
//! updates, metrics and logs work as for any endpoint.

use std::num::NonZeroU32;

use api::ids::ModelId;
use api::protocol::command::Command;
use api::records::KIND_ENDPOINT;
use api::resources::{InstanceSize, InstanceType};
use api::units::ByteSize;
use axum::http::HeaderMap;
use coordinator_core::full_name;
use coordinator_core::kinds::endpoint::{
    ComponentPool, ComponentSpec, Deployment, Endpoint, EndpointRecord, EndpointSpec, VariantSpec,
};
use gate::AuthorizedRequest;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::endpoints::{
    self, BASE_CHANGE_TIMEOUT_SECONDS, ENDPOINT, HEALTH_CHECK_TIMEOUT, rollout, status_name, title,
};
use crate::error::{ApiError, Result};
use crate::resources::{ApiResource, VALIDATION_ERROR, without_tags};
use crate::values::{self, get_str, to_epoch_seconds, to_record_id};
use crate::{jobs, models};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 6] = [
    "CreateInferenceComponent",
    "DeleteInferenceComponent",
    "DescribeInferenceComponent",
    "ListInferenceComponents",
    "UpdateInferenceComponent",
    "UpdateInferenceComponentRuntimeConfig",
];
pub(crate) const COMPONENT: ApiResource<Endpoint> = ApiResource {
    statuses: endpoints::STATUSES,
    not_found_error: (VALIDATION_ERROR, "Could not find inference component \"{arn}\"."),
    name_taken_error: Some((
        VALIDATION_ERROR,
        "An inference component or an endpoint {name} already exists: choose another name.",
    )),
    is_visible: |it| it.spec.component.is_some(),
    ..ApiResource::new("InferenceComponent", "inference-component", "InferenceComponents")
};
/// The header that selects a component in an invocation.
const COMPONENT_HEADER: &str = "x-amzn-sagemaker-inference-component";
const SPECIFICATION_FIELD: &str = "Specification";
/// The field in the stored request that holds the specification from before the last update.
const PREVIOUS_SPECIFICATION_FIELD: &str = "former";

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = COMPONENT.name_from_request(request);
    values::reject_if_used(&[("Specifications", request["Specifications"].is_array())])?;

    match operation {
        "DescribeInferenceComponent" => describe_component(api, caller, name).await,
        "DeleteInferenceComponent" => {
            endpoints::delete(api, &COMPONENT.find(api, caller, name).await?.id).await?;
            Ok(json!({}))
        }
        "ListInferenceComponents" => {
            let matches_filters = |fields: &Map<String, Value>| {
                ["EndpointName", "VariantName"].iter().all(|field| {
                    let actual = fields[*field].as_str().unwrap_or_default();
                    let expected = request[format!("{field}Equals")].as_str();
                    expected.is_none_or(|it| it.eq_ignore_ascii_case(actual))
                })
            };
            let summaries = |page: Vec<EndpointRecord>| {
                let matching_summaries = page
                    .iter()
                    .filter_map(|it| summarize_component(caller, it))
                    .filter(matches_filters);
                std::future::ready(Ok(matching_summaries.collect()))
            };
            values::list_pages(api, request, &COMPONENT.listing(), summaries).await
        }
        _ => create_or_update(call).await,
    }
}

/// Returns the ID of the component selected by an invocation of the endpoint `host`. Permission to
/// invoke an endpoint covers its components.
pub(crate) fn resolve_invoked_component(
    authorized_request: &AuthorizedRequest,
    host: &str,
    headers: &HeaderMap,
) -> Result<Option<String>> {
    let Some(name) = headers.get(COMPONENT_HEADER) else { return Ok(None) };
    let name = String::from_utf8_lossy(name.as_bytes());
    let records = authorized_request.records();
    let read_endpoint = |id: &str| {
        serde_json::from_slice::<EndpointRecord>(&records.get_live(KIND_ENDPOINT, id)?.json).ok()
    };

    let component_id = read_endpoint(host).and_then(|host_endpoint| {
        let component = read_endpoint(&full_name::resolve_live_id(
            &records,
            KIND_ENDPOINT,
            &name.to_lowercase(),
            host_endpoint.project(),
        ))?;
        (component.spec.host_id() == Some(host) && component.project == host_endpoint.project)
            .then_some(component.id)
    });

    let message = || format!("Inference component {name:.80} of endpoint {host} not found.");
    component_id.map(Some).ok_or_else(|| crate::runtime::invalid_request(message()))
}

/// Creates or updates a component.
async fn create_or_update(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let is_new = operation.starts_with("Create");
    let name = COMPONENT.name_from_request(request);
    let endpoint = match is_new {
        true => ENDPOINT.find(api, caller, get_str(request, "EndpointName")).await?,
        false => COMPONENT.find(api, caller, name).await?,
    };

    let api = &ApiContext { client: api.client.in_project(endpoint.project()), ..api.clone() };
    let call = OperationCall { api, ..call };
    let requested_spec = &request[SPECIFICATION_FIELD];
    if !requested_spec["BaseInferenceComponentName"].is_null() {
        return Err(ApiError::validation(
            "an adapter cannot be a component here: add it to the model with `cluster adapt`, and specify it in each request as `adapter_id`",
        ));
    }

    let temp_model_id = to_record_id(&format!("{name}--container"))?;
    let container = &requested_spec["Container"];
    let model = match (requested_spec["ModelName"].as_str(), container.is_object()) {
        (None, true) => {
            let container = values::non_null_fields(json!({
                "Image": container["Image"], "ModelDataUrl": container["ArtifactUrl"], "Environment": container["Environment"],
            }));
            let request =
                json!({ "ModelName": temp_model_id.as_str(), "PrimaryContainer": container });
            let apply = models::build_model_apply(api, caller, &request).await?;
            api.client.execute::<IgnoredAny>(&Command::Apply(apply)).await?;
            Some(temp_model_id.as_str())
        }
        (model, false) if model.is_some() || !is_new => model,
        _ => {
            let message = "a Specification needs either a ModelName or a Container";
            return Err(ApiError::validation(message));
        }
    };

    let apply_change = async {
        let Some(model) = model else { return update_component(call, &endpoint, None).await };
        let model = models::resolve_version(api, caller, model).await?;
        match is_new {
            true => create_component(call, &endpoint, model).await,
            false => update_component(call, &endpoint, Some(model)).await,
        }
    };
    let result = apply_change.await;

    // Deleting the temporary model is safe: its files are retained while they are being served.
    if container.is_object() {
        models::delete_model(api, caller, temp_model_id.as_str()).await?;
    }
    result
}

/// Finds a pool, which is a variant of the parent endpoint that has instances but no model. An
/// empty name selects the only pool.
fn find_pool<'a>(host: &'a EndpointRecord, variant: &str) -> Result<&'a ComponentPool> {
    let pools = &host.spec.deployment.pools;
    let matching_pool =
        pools.iter().find(|it| it.name == variant || (variant.is_empty() && pools.len() == 1));
    matching_pool.ok_or_else(|| {
        let names = Vec::from_iter(pools.iter().map(|it| it.name.as_str())).join(", ");
        ApiError::validation(match pools.is_empty() {
            true => format!(
                "endpoint {} serves models: components need one whose variants have no ModelName",
                title(host)
            ),
            false => {
                format!("endpoint {} has no variant `{variant}`: expected {names}", title(host))
            }
        })
    })
}

fn parse_copy_count(config: &Value) -> Result<Option<u32>> {
    match endpoints::parse_count(&config["CopyCount"]) {
        Some(0) => Err(ApiError::validation(
            "CopyCount is 0, expected at least 1: a scalable target with the MinCapacity 0 stops idle copies",
        )),
        count => Ok(count),
    }
}

/// Returns the instance type that each copy requests. Replicas are replaced when the type's name
/// changes, so the name includes the CPUs, memory and GPUs.
fn instance_for_copy(pool: &ComponentPool, requirements: &Value) -> Result<Option<InstanceType>> {
    let Some(megabytes) = requirements["MinMemoryRequiredInMb"].as_u64() else {
        return Ok(pool.instance.clone());
    };

    let read_count = |field: &str| requirements[field].as_f64().unwrap_or_default().ceil() as u32;
    let cpus = NonZeroU32::new(read_count("NumberOfCpuCoresRequired")).unwrap_or(NonZeroU32::MIN);
    let memory = ByteSize(megabytes.saturating_mul(1 << 20));
    let gpus = read_count("NumberOfAcceleratorDevicesRequired");

    let fits = |InstanceType { size, .. }: &InstanceType| {
        cpus <= size.cpus
            && memory <= size.memory
            && (gpus <= size.gpus || size.accelerator.is_some())
    };
    if let Some(InstanceType { name, size }) = &pool.instance
        && !pool.instance.iter().chain(&pool.fallback_instances).any(fits)
    {
        return Err(ApiError::validation(format!(
            "a copy needs {cpus} cores, {memory} and {gpus} accelerators, but {name} has {}, {} and {}: request fewer resources",
            size.cpus, size.memory, size.gpus
        )));
    }

    let name = format!("copy.{cpus}cpu.{megabytes}mb.{gpus}gpu");
    Ok(Some(InstanceType { name, size: InstanceSize { cpus, memory, gpus, accelerator: None } }))
}

/// Applies a specification to a variant, except for the model.
fn apply_specification(
    variant: &mut VariantSpec,
    pool: &ComponentPool,
    specification: &Value,
) -> Result<()> {
    variant.instance = instance_for_copy(pool, &specification["ComputeResourceRequirements"])?;
    variant.ping_seconds =
        specification["StartupParameters"][HEALTH_CHECK_TIMEOUT.0].as_u64().or(pool.ping_seconds);
    variant.serving.network_isolation = pool.network_isolation;
    Ok(())
}

/// Returns the time limit for a deployment, given that copies start one at a time.
fn deployment_timeout_seconds(variant: &VariantSpec) -> Option<u64> {
    let seconds_per_copy = variant.ping_seconds.unwrap_or_default();
    Some(
        seconds_per_copy
            .saturating_mul(variant.replicas.into())
            .saturating_add(BASE_CHANGE_TIMEOUT_SECONDS),
    )
}

async fn create_component(
    call: OperationCall<'_>,
    host: &EndpointRecord,
    model: ModelId,
) -> Result<Value> {
    let request = call.request;
    let pool = find_pool(host, get_str(request, "VariantName"))?;
    let replicas = parse_copy_count(&request["RuntimeConfig"])?.unwrap_or(1);
    let mut variant = VariantSpec { replicas, ..VariantSpec::new(&pool.name, model) };
    apply_specification(&mut variant, pool, &request[SPECIFICATION_FIELD])?;

    let limit_seconds = deployment_timeout_seconds(&variant);
    let spec = EndpointSpec {
        title: Some(COMPONENT.name_from_request(request).to_owned()),
        deployment: Deployment {
            number: 1,
            variants: vec![variant],
            limit_seconds,
            ..Deployment::default()
        },
        component: Some(ComponentSpec { host: host.id.clone(), request: without_tags(request) }),
        ..EndpointSpec::default()
    };
    COMPONENT.create(call, &spec).await
}

/// Returns the specification being served or rolled out. After a failed update, this is the
/// previous specification.
fn current_specification(component: &EndpointRecord) -> Value {
    let Some(ComponentSpec { request, .. }) = &component.spec.component else { return Value::Null };
    let variant_pair =
        component.status.newest_variants().first().zip(component.spec.deployment.variants.first());
    let has_rolled_back = variant_pair.is_some_and(|(serving_variant, desired_variant)| {
        (&serving_variant.spec.model, &serving_variant.spec.instance)
            != (&desired_variant.model, &desired_variant.instance)
    });

    request[if has_rolled_back && request[PREVIOUS_SPECIFICATION_FIELD].is_object() {
        PREVIOUS_SPECIFICATION_FIELD
    } else {
        SPECIFICATION_FIELD
    }]
    .clone()
}

/// Handles both update operations. Fields omitted from the request keep their values.
async fn update_component(
    call: OperationCall<'_>,
    record: &EndpointRecord,
    model: Option<ModelId>,
) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    let count = parse_copy_count(&request["RuntimeConfig"])?
        .or(parse_copy_count(&request["DesiredRuntimeConfig"])?);
    let previous_specification = current_specification(record);
    let strategy = rollout::parse_strategy(request)?;

    let mut new_specification = values::non_null_fields(previous_specification.clone());
    new_specification
        .retain(|field, _| model.is_none() || (field != "ModelName" && field != "Container"));
    new_specification.extend(values::non_null_fields(request[SPECIFICATION_FIELD].clone()));
    let new_specification = Value::from(new_specification);

    let host = api.client.record::<Endpoint>(record.spec.host_id().unwrap_or_default()).await?;
    let pool = find_pool(&host, variant_name(record))?;

    let edit = |component: &mut EndpointRecord| {
        endpoints::check_settled(component)?;
        let EndpointRecord { spec, status, .. } = component;
        let scaling_limits = status
            .variants
            .first()
            .and_then(|it| Some(spec.scaling.get(&it.spec.name)?.limits(&it.scaling_state)));
        if let Some((count, (min, max))) =
            count.zip(scaling_limits).filter(|(count, (min, max))| count < min || count > max)
        {
            return Err(ApiError::validation(format!(
                "CopyCount is {count}, but the component is scaled automatically: expected {min} to {max}"
            )));
        }

        let next_deployment = spec.next_deployment(status);
        if let Some(variant) = next_deployment.variants.first_mut() {
            variant.model = model.clone().unwrap_or_else(|| variant.model.clone());
            apply_specification(variant, pool, &new_specification)?;
            variant.replicas = count.unwrap_or(variant.replicas).max(1);
            next_deployment.limit_seconds = deployment_timeout_seconds(variant);
        }

        next_deployment.strategy.clone_from(&strategy);
        if let Some(Value::Object(stored_request)) =
            spec.component.as_mut().map(|it| &mut it.request)
        {
            stored_request.extend([
                (SPECIFICATION_FIELD.into(), new_specification.clone()),
                (PREVIOUS_SPECIFICATION_FIELD.into(), previous_specification.clone()),
            ]);
        }
        Ok(())
    };

    let updated_record = api.client.update::<Endpoint, ApiError>(&record.id, edit).await?;
    Ok(json!({ "InferenceComponentArn": caller.arn(COMPONENT.arn_type, title(&updated_record)) }))
}

fn variant_name(component: &EndpointRecord) -> &str {
    component.spec.deployment.variants.first().map_or("", |it| it.name.as_str())
}

/// Returns `None` if the endpoint is not an inference component.
fn summarize_component(
    caller: &ApiCaller,
    component: &EndpointRecord,
) -> Option<Map<String, Value>> {
    let host = get_str(&component.spec.component.as_ref()?.request, "EndpointName");
    let extra_fields = json!({
        "EndpointName": host,
        "EndpointArn": caller.arn(ENDPOINT.arn_type, host),
        "VariantName": variant_name(component),
        "InferenceComponentStatus": status_name(component),
        "LastModifiedTime": to_epoch_seconds(component.status.modified_ms),
    });
    Some(COMPONENT.summary(caller, title(component), component.created_ms, extra_fields))
}

async fn describe_component(api: &ApiContext, caller: &ApiCaller, name: &str) -> Result<Value> {
    let component = endpoints::find_when_settled(api, caller, &COMPONENT, name).await?;
    let status = &component.status;
    let mut current_copies = 0;
    if let Some(variant) = status.routed_variants().first() {
        current_copies = rollout::count_ready_replicas(api, variant).await?;
    }

    let desired_variant = status.newest_variants().first().map(|it| &it.spec);
    let desired_copies =
        desired_variant.or(component.spec.deployment.variants.first()).map(|it| it.replicas);

    let mut specification = current_specification(&component);
    if let Some(Value::Object(container)) = specification.get_mut("Container") {
        let image = container.remove("Image");
        container.insert("DeployedImage".into(), json!({ "SpecifiedImage": image }));
    }

    let mut response = summarize_component(caller, &component).unwrap_or_default();
    response.extend(values::non_null_fields(json!({
        SPECIFICATION_FIELD: specification,
        "RuntimeConfig": { "DesiredCopyCount": desired_copies, "CurrentCopyCount": current_copies },
        "FailureReason": status.failure.as_deref().map(jobs::truncate_failure_reason),
        "LastDeploymentConfig": status.strategy.as_ref().and_then(|it| it.request.as_ref()),
    })));
    Ok(response.into())
}
