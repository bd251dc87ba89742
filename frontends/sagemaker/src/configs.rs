//! Endpoint configurations. Their records keep the request, which is also the answer to `DescribeEndpointConfig`.

use std::collections::BTreeSet;

use api::protocol::command::Apply;
use client::Optional;
use coordinator_core::kinds::endpoint::{Endpoint, Variant};
use coordinator_core::kinds::endpoint_config::{EndpointConfig, EndpointConfigSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::{self, INVALID, Resource, Tagged, without_tags};
use crate::values::{self, name_of, text};
use crate::{endpoints, models};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] = [
    "CreateEndpointConfig",
    "DeleteEndpointConfig",
    "DescribeEndpointConfig",
    "ListEndpointConfigs",
];
const CONFIG: Resource<EndpointConfig> = Resource {
    missing: (INVALID, "Could not find endpoint configuration \"{arn}\"."),
    taken: Some((INVALID, "Cannot create already existing endpoint configuration \"{arn}\".")),
    ..Resource::new("EndpointConfig", "endpoint-config", "EndpointConfigs")
};

type Config = RecordOf<EndpointConfig>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "EndpointConfigName");
    let summary = |config: &Config| {
        let name = config.spec.request["EndpointConfigName"].as_str();
        CONFIG.summary(caller, name.unwrap_or(config.name.as_str()), config.created_ms, Value::Null)
    };
    match operation {
        "CreateEndpointConfig" => CONFIG.send(call, config(api, caller, request).await?).await,
        "DeleteEndpointConfig" => {
            let id = find(api, caller, name).await?.id;
            api.client.delete(EndpointConfig::NAME, &id).await.optional()?;
            Ok(json!({}))
        }
        "DescribeEndpointConfig" => {
            let config = find(api, caller, name).await?;
            let mut reply = config.spec.request.as_object().cloned().unwrap_or_default();
            reply.extend(summary(&config));
            Ok(reply.into())
        }
        _ => values::list(api, request, &CONFIG.listing(), |config| summary(&config)).await,
    }
}

/// What `CreateEndpointConfig` applies.
pub(crate) async fn config(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    check(request)?;
    endpoints::rollout::check_shadow(request)?;
    for name in
        endpoints::rollout::variants(request).iter().filter_map(|it| it["ModelName"].as_str())
    {
        models::find(api, caller, name).await?;
    }
    let spec = EndpointConfigSpec { request: without_tags(request) };
    resources::new::<EndpointConfig>(
        text(request, "EndpointConfigName"),
        &spec,
        values::tags(request),
    )
}

pub(crate) async fn tagged(api: &Api, caller: &Caller, arn: &str, name: &str) -> Tagged {
    if arn != CONFIG.arn {
        return Ok(None);
    }
    find(api, caller, name).await.map(|it| Some((EndpointConfig::NAME, it.id, it.tags)))
}

/// An endpoint of `cluster deploy` stands for a configuration of its name, because the SDK reads and deletes one.
pub(crate) async fn find(api: &Api, caller: &Caller, name: &str) -> Result<Config> {
    let id = name_of(name)?;
    if let Some(found) = api.client.record::<EndpointConfig>(id.as_str()).await.optional()? {
        return Ok(found);
    }
    let endpoint = api.client.record::<Endpoint>(id.as_str()).await.optional()?;
    let endpoint = endpoint.filter(|it| endpoints::config(it).is_none());
    let endpoint = endpoint.ok_or_else(|| CONFIG.missing(caller, name))?;
    let variants = endpoint.status.routes().iter().map(|Variant { spec, .. }| {
        json!({
            "VariantName": spec.name, "ModelName": spec.model.name,
            "InitialInstanceCount": spec.replicas, "InitialVariantWeight": spec.weight,
        })
    });
    let request = json!({ "ProductionVariants": variants.collect::<Value>() });
    let config = Config::of(endpoint.id, id, EndpointConfigSpec { request }, ());
    Ok(Config { created_ms: endpoint.created_ms, ..config })
}

/// Checks what the service model leaves open.
fn check(request: &Value) -> Result<()> {
    let variants = || request["ProductionVariants"].as_array().into_iter().flatten();
    let mut names = BTreeSet::new();
    if let Some(name) =
        variants().map(|one| text(one, "VariantName")).find(|name| !names.insert(*name))
    {
        return Err(ApiError::validation(format!("two variants have the name {name}")));
    }
    if variants()
        .all(|variant| variant["InitialVariantWeight"].as_f64().is_some_and(|it| it <= 0.0))
    {
        return Err(ApiError::validation("at least one variant must have a weight above 0"));
    }
    variants().try_for_each(endpoints::serverless::check)?;
    let all = endpoints::rollout::variants(request);
    if all.iter().all(|one| one["ModelName"].is_string()) {
        return Ok(());
    }
    let is_plain = |one: &&Value| one["ModelName"].is_null() && one["ServerlessConfig"].is_null();
    let has_more = request["DataCaptureConfig"]["EnableCapture"] == true
        || request["AsyncInferenceConfig"].is_object()
        || request["ShadowProductionVariants"][0].is_object();
    match all.iter().all(is_plain) && !has_more {
        true => Ok(()),
        false => Err(ApiError::validation(
            "a variant without ModelName is for inference components: its configuration can have no other model, \
             shadow, capture, queue or ServerlessConfig",
        )),
    }
}
