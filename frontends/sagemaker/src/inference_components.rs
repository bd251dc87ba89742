//! Inference components. Each is an endpoint of the cluster that names its host (`kinds/endpoint/components.rs` in the core), so
//! copies are replicas, and scaling, updates, metrics and logs are those of endpoints.

use std::num::NonZeroU32;

use api::ids::ModelId;
use api::protocol::command::Command;
use api::records::KIND_ENDPOINT;
use api::resources::{Instance, InstanceSize};
use api::units::ByteSize;
use axum::http::HeaderMap;
use coordinator_core::full_name;
use coordinator_core::kinds::endpoint::{
    Component, Deployment, Endpoint, EndpointRecord, EndpointSpec, Pool, VariantSpec,
};
use gate::Pass;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::context::{Api, Call, Caller};
use crate::endpoints::{self, CHANGE_SECONDS_MAX, ENDPOINT, PING_LIMIT, rollout, status, title};
use crate::error::{ApiError, Result};
use crate::resources::{INVALID, Resource, without_tags};
use crate::values::{self, id_of, seconds, text};
use crate::{jobs, models};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 6] = [
    "CreateInferenceComponent",
    "DeleteInferenceComponent",
    "DescribeInferenceComponent",
    "ListInferenceComponents",
    "UpdateInferenceComponent",
    "UpdateInferenceComponentRuntimeConfig",
];
pub(crate) const COMPONENT: Resource<Endpoint> = Resource {
    statuses: endpoints::STATUSES,
    missing: (INVALID, "Could not find inference component \"{arn}\"."),
    taken: Some((
        INVALID,
        "An inference component or an endpoint {name} already exists: choose another name.",
    )),
    is_shown: |it| it.spec.component.is_some(),
    ..Resource::new("InferenceComponent", "inference-component", "InferenceComponents")
};
/// The header with which an invocation names one.
const HEADER: &str = "x-amzn-sagemaker-inference-component";
const SPECIFICATION: &str = "Specification";
/// The member of the kept request with the specification before the last update.
const FORMER: &str = "former";

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = COMPONENT.name(request);
    values::refuse(&[("Specifications", request["Specifications"].is_array())])?;
    match operation {
        "DescribeInferenceComponent" => describe(api, caller, name).await,
        "DeleteInferenceComponent" => {
            endpoints::delete(api, &COMPONENT.find(api, caller, name).await?.id).await?;
            Ok(json!({}))
        }
        "ListInferenceComponents" => {
            let is_meant = |one: &Map<String, Value>| {
                ["EndpointName", "VariantName"].iter().all(|member| {
                    let found = one[*member].as_str().unwrap_or_default();
                    let wanted = request[format!("{member}Equals")].as_str();
                    wanted.is_none_or(|it| it.eq_ignore_ascii_case(found))
                })
            };
            let summaries = |page: Vec<EndpointRecord>| {
                let all = page.iter().filter_map(|it| summary(caller, it)).filter(is_meant);
                std::future::ready(Ok(all.collect()))
            };
            values::list_pages(api, request, &COMPONENT.listing(), summaries).await
        }
        _ => change(call).await,
    }
}

/// The id of the component that an invocation of the endpoint `host` names. Whoever may call that may call its components.
pub(crate) fn invoked(pass: &Pass, host: &str, headers: &HeaderMap) -> Result<Option<String>> {
    let Some(name) = headers.get(HEADER) else { return Ok(None) };
    let (name, records) = (String::from_utf8_lossy(name.as_bytes()), pass.records());
    let read = |id: &str| {
        serde_json::from_slice::<EndpointRecord>(&records.get_live(KIND_ENDPOINT, id)?.json).ok()
    };
    let found = read(host).and_then(|own| {
        let found =
            read(&full_name::live(&records, KIND_ENDPOINT, &name.to_lowercase(), own.project()))?;
        (found.spec.host() == Some(host) && found.project == own.project).then_some(found.id)
    });
    let text = || format!("Inference component {name:.80} of endpoint {host} not found.");
    found.map(Some).ok_or_else(|| crate::runtime::invalid(text()))
}

/// Creates or updates a component.
async fn change(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let (is_new, name) = (operation.starts_with("Create"), COMPONENT.name(request));
    let found = match is_new {
        true => ENDPOINT.find(api, caller, text(request, "EndpointName")).await?,
        false => COMPONENT.find(api, caller, name).await?,
    };
    let api = &Api { client: api.client.in_project(found.project()), ..api.clone() };
    let (call, given) = (Call { api, ..call }, &request[SPECIFICATION]);
    if !given["BaseInferenceComponentName"].is_null() {
        return Err(ApiError::validation(
            "an adapter cannot be a component here: add it to the model with `cluster adapt`, and name it in each request as `adapter_id`",
        ));
    }
    let (own, container) = (id_of(&format!("{name}--container"))?, &given["Container"]);
    let model = match (given["ModelName"].as_str(), container.is_object()) {
        (None, true) => {
            let container = values::present(json!({
                "Image": container["Image"], "ModelDataUrl": container["ArtifactUrl"], "Environment": container["Environment"],
            }));
            let request = json!({ "ModelName": own.as_str(), "PrimaryContainer": container });
            let apply = models::model(api, caller, &request).await?;
            api.client.execute::<IgnoredAny>(&Command::Apply(apply)).await?;
            Some(own.as_str())
        }
        (model, false) if model.is_some() || !is_new => model,
        _ => {
            let text = "a Specification needs either a ModelName or a Container";
            return Err(ApiError::validation(text));
        }
    };
    let changed = async {
        let Some(model) = model else { return update(call, &found, None).await };
        let model = models::version(api, caller, model).await?;
        match is_new {
            true => create(call, &found, model).await,
            false => update(call, &found, Some(model)).await,
        }
    };
    let changed = changed.await;
    // Its files stay for as long as they are served.
    if container.is_object() {
        models::delete(api, caller, own.as_str()).await?;
    }
    changed
}

fn pool<'a>(host: &'a EndpointRecord, variant: &str) -> Result<&'a Pool> {
    let pools = &host.spec.deployment.pools;
    let found =
        pools.iter().find(|it| it.name == variant || (variant.is_empty() && pools.len() == 1));
    found.ok_or_else(|| {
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

fn copies(config: &Value) -> Result<Option<u32>> {
    match endpoints::count(&config["CopyCount"]) {
        Some(0) => Err(ApiError::validation(
            "CopyCount is 0, expected at least 1: a scalable target with the MinCapacity 0 stops idle copies",
        )),
        count => Ok(count),
    }
}

/// The machine that each copy would like. Its name has all numbers, because replicas are replaced when that changes.
fn instance(pool: &Pool, needs: &Value) -> Result<Option<Instance>> {
    let Some(megabytes) = needs["MinMemoryRequiredInMb"].as_u64() else {
        return Ok(pool.instance.clone());
    };
    let number = |member: &str| needs[member].as_f64().unwrap_or_default().ceil() as u32;
    let cpus = NonZeroU32::new(number("NumberOfCpuCoresRequired")).unwrap_or(NonZeroU32::MIN);
    let (memory, gpus) =
        (ByteSize(megabytes.saturating_mul(1 << 20)), number("NumberOfAcceleratorDevicesRequired"));
    if let Some(Instance { name, size }) = &pool.instance
        && (cpus > size.cpus
            || memory > size.memory
            || (gpus > size.gpus && size.accelerator.is_none()))
    {
        return Err(ApiError::validation(format!(
            "a copy needs {cpus} cores, {memory} and {gpus} accelerators, but {name} has {}, {} and {}: ask for less",
            size.cpus, size.memory, size.gpus
        )));
    }
    let name = format!("copy.{cpus}cpu.{megabytes}mb.{gpus}gpu");
    Ok(Some(Instance { name, size: InstanceSize { cpus, memory, gpus, accelerator: None } }))
}

/// Gives a variant what a specification asks for besides the model.
fn configure(variant: &mut VariantSpec, pool: &Pool, specification: &Value) -> Result<()> {
    variant.instance = instance(pool, &specification["ComputeResourceRequirements"])?;
    variant.ping_seconds =
        specification["StartupParameters"][PING_LIMIT.0].as_u64().or(pool.ping_seconds);
    Ok(())
}

/// The time for a change. One copy starts after another.
fn limit_seconds(variant: &VariantSpec) -> Option<u64> {
    let each = variant.ping_seconds.unwrap_or_default();
    Some(each.saturating_mul(variant.replicas.into()).saturating_add(CHANGE_SECONDS_MAX))
}

async fn create(call: Call<'_>, host: &EndpointRecord, model: ModelId) -> Result<Value> {
    let request = call.request;
    let pool = pool(host, text(request, "VariantName"))?;
    let replicas = copies(&request["RuntimeConfig"])?.unwrap_or(1);
    let mut variant = VariantSpec { replicas, ..VariantSpec::new(&pool.name, model) };
    configure(&mut variant, pool, &request[SPECIFICATION])?;
    let limit_seconds = limit_seconds(&variant);
    let spec = EndpointSpec {
        title: Some(COMPONENT.name(request).to_owned()),
        deployment: Deployment {
            number: 1,
            variants: vec![variant],
            limit_seconds,
            ..Deployment::default()
        },
        component: Some(Component { host: host.id.clone(), request: without_tags(request) }),
        ..EndpointSpec::default()
    };
    COMPONENT.create(call, &spec).await
}

/// What it serves, or is changing to. After an update that has failed, that is the former one.
fn specification(component: &EndpointRecord) -> Value {
    let Some(Component { request, .. }) = &component.spec.component else { return Value::Null };
    let both =
        component.status.newest_variants().first().zip(component.spec.deployment.variants.first());
    let has_returned = both.is_some_and(|(served, wanted)| {
        (&served.spec.model, &served.spec.instance) != (&wanted.model, &wanted.instance)
    });
    request[if has_returned && request[FORMER].is_object() { FORMER } else { SPECIFICATION }]
        .clone()
}

/// Answers both operations that change a component. What a request leaves out stays as it is.
async fn update(call: Call<'_>, found: &EndpointRecord, model: Option<ModelId>) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    let count = copies(&request["RuntimeConfig"])?.or(copies(&request["DesiredRuntimeConfig"])?);
    let (former, strategy) = (specification(found), rollout::strategy(request)?);
    let mut wanted = values::present(former.clone());
    wanted.retain(|member, _| model.is_none() || (member != "ModelName" && member != "Container"));
    wanted.extend(values::present(request[SPECIFICATION].clone()));
    let wanted = Value::from(wanted);
    let host = api.client.record::<Endpoint>(found.spec.host().unwrap_or_default()).await?;
    let pool = pool(&host, variant_name(found))?;
    let edit = |component: &mut EndpointRecord| {
        endpoints::check_settled(component)?;
        let EndpointRecord { spec, status, .. } = component;
        let scaled = status
            .variants
            .first()
            .and_then(|it| Some(spec.scaling.get(&it.spec.name)?.limits(&it.trend)));
        if let Some((count, (min, max))) =
            count.zip(scaled).filter(|(count, (min, max))| count < min || count > max)
        {
            return Err(ApiError::validation(format!(
                "CopyCount is {count}, but the component is scaled automatically: expected {min} to {max}"
            )));
        }
        let next = spec.next_deployment(status);
        if let Some(own) = next.variants.first_mut() {
            own.model = model.clone().unwrap_or_else(|| own.model.clone());
            configure(own, pool, &wanted)?;
            own.replicas = count.unwrap_or(own.replicas).max(1);
            next.limit_seconds = limit_seconds(own);
        }
        next.strategy.clone_from(&strategy);
        if let Some(Value::Object(kept)) = spec.component.as_mut().map(|it| &mut it.request) {
            kept.extend([(SPECIFICATION.into(), wanted.clone()), (FORMER.into(), former.clone())]);
        }
        Ok(())
    };
    let changed = api.client.update::<Endpoint, ApiError>(&found.id, edit).await?;
    Ok(json!({ "InferenceComponentArn": caller.arn(COMPONENT.arn, title(&changed)) }))
}

fn variant_name(component: &EndpointRecord) -> &str {
    component.spec.deployment.variants.first().map_or("", |it| it.name.as_str())
}

/// `None`: it is another endpoint.
fn summary(caller: &Caller, component: &EndpointRecord) -> Option<Map<String, Value>> {
    let host = text(&component.spec.component.as_ref()?.request, "EndpointName");
    let more = json!({
        "EndpointName": host,
        "EndpointArn": caller.arn(ENDPOINT.arn, host),
        "VariantName": variant_name(component),
        "InferenceComponentStatus": status(component),
        "LastModifiedTime": seconds(component.status.modified_ms),
    });
    Some(COMPONENT.summary(caller, title(component), component.created_ms, more))
}

async fn describe(api: &Api, caller: &Caller, name: &str) -> Result<Value> {
    let component = endpoints::settled(api, caller, &COMPONENT, name).await?;
    let (status, mut current) = (&component.status, 0);
    if let Some(variant) = status.routes().first() {
        current = rollout::ready(api, variant).await?;
    }
    let desired = status.newest_variants().first().map(|it| &it.spec);
    let desired = desired.or(component.spec.deployment.variants.first()).map(|it| it.replicas);
    let mut specification = specification(&component);
    if let Some(Value::Object(container)) = specification.get_mut("Container") {
        let image = container.remove("Image");
        container.insert("DeployedImage".into(), json!({ "SpecifiedImage": image }));
    }
    let mut reply = summary(caller, &component).unwrap_or_default();
    reply.extend(values::present(json!({
        SPECIFICATION: specification,
        "RuntimeConfig": { "DesiredCopyCount": desired, "CurrentCopyCount": current },
        "FailureReason": status.failure.as_deref().map(jobs::failure),
        "LastDeploymentConfig": status.strategy.as_ref().and_then(|it| it.request.as_ref()),
    })));
    Ok(reply.into())
}
