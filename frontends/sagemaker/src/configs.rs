//! Endpoint configurations. Each record stores the create request, which doubles as the
//! `DescribeEndpointConfig` response.

use std::collections::BTreeSet;

use api::protocol::command::ApplyRequest;
use client::Optional;
use coordinator_core::kinds::endpoint::{Endpoint, Variant};
use coordinator_core::kinds::endpoint_config::{EndpointConfig, EndpointConfigSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{self, ApiResource, TagLookup, VALIDATION_ERROR, without_tags};
use crate::values::{self, get_str, to_record_name};
use crate::{endpoints, instances, models};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 4] = [
    "CreateEndpointConfig",
    "DeleteEndpointConfig",
    "DescribeEndpointConfig",
    "ListEndpointConfigs",
];
const CONFIG: ApiResource<EndpointConfig> = ApiResource {
    not_found_error: (VALIDATION_ERROR, "Could not find endpoint configuration \"{arn}\"."),
    name_taken_error: Some((
        VALIDATION_ERROR,
        "Cannot create already existing endpoint configuration \"{arn}\".",
    )),
    ..ApiResource::new("EndpointConfig", "endpoint-config", "EndpointConfigs")
};

type ConfigRecord = RecordOf<EndpointConfig>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "EndpointConfigName");
    let summary = |config: &ConfigRecord| {
        let name = config.spec.request["EndpointConfigName"].as_str();
        CONFIG.summary(caller, name.unwrap_or(config.name.as_str()), config.created_ms, Value::Null)
    };

    match operation {
        "CreateEndpointConfig" => {
            CONFIG.submit_apply(call, build_create_request(api, caller, request).await?).await
        }
        "DeleteEndpointConfig" => {
            let id = find(api, caller, name).await?.id;
            api.client.delete(EndpointConfig::NAME, &id).await.optional()?;
            Ok(json!({}))
        }
        "DescribeEndpointConfig" => {
            let config = find(api, caller, name).await?;
            let mut response = config.spec.request.as_object().cloned().unwrap_or_default();
            response.extend(summary(&config));
            Ok(response.into())
        }
        _ => values::list_records(api, request, &CONFIG.listing(), |config| summary(&config)).await,
    }
}

/// Validates `CreateEndpointConfig` and builds the command that stores it.
pub(crate) async fn build_create_request(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    validate(request)?;
    endpoints::rollout::check_shadow(request)?;
    let variants = endpoints::rollout::all_variants(request);
    for name in variants.into_iter().filter_map(instances::variant_model_name) {
        models::find_model(api, caller, name).await?;
    }

    let spec = EndpointConfigSpec { request: without_tags(request) };
    resources::build_create_apply::<EndpointConfig>(
        get_str(request, "EndpointConfigName"),
        &spec,
        values::parse_tags(request),
    )
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    caller: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    if arn_type != CONFIG.arn_type {
        return Ok(None);
    }
    find(api, caller, name).await.map(|it| Some((EndpointConfig::NAME, it.id, it.tags)))
}

/// Finds a configuration. An endpoint created by `cluster deploy` has none, but the SDK expects to
/// read and delete it. For such an endpoint, returns a synthetic configuration with the endpoint's
/// name.
pub(crate) async fn find(api: &ApiContext, caller: &ApiCaller, name: &str) -> Result<ConfigRecord> {
    let id = to_record_name(name)?;
    if let Some(record) = api.client.record::<EndpointConfig>(id.as_str()).await.optional()? {
        return Ok(record);
    }

    let endpoint = api.client.record::<Endpoint>(id.as_str()).await.optional()?;
    let endpoint = endpoint.filter(|it| endpoints::config_name(it).is_none());
    let endpoint = endpoint.ok_or_else(|| CONFIG.not_found(caller, name))?;

    let variants = endpoint.status.routed_variants().iter().map(|Variant { spec, .. }| {
        json!({
            "VariantName": spec.name, "ModelName": spec.model.name,
            "InitialInstanceCount": spec.replicas, "InitialVariantWeight": spec.weight,
        })
    });
    let request = json!({ "ProductionVariants": variants.collect::<Value>() });
    let config = ConfigRecord::from_parts(endpoint.id, id, EndpointConfigSpec { request }, ());
    Ok(ConfigRecord { created_ms: endpoint.created_ms, ..config })
}

/// Checks the constraints that botocore's service model does not express.
fn validate(request: &Value) -> Result<()> {
    let variants = || request["ProductionVariants"].as_array().into_iter().flatten();
    let mut names = BTreeSet::new();
    if let Some(name) =
        variants().map(|variant| get_str(variant, "VariantName")).find(|name| !names.insert(*name))
    {
        return Err(ApiError::validation(format!("two variants have the name {name}")));
    }

    if variants()
        .all(|variant| variant["InitialVariantWeight"].as_f64().is_some_and(|it| it <= 0.0))
    {
        return Err(ApiError::validation("at least one variant must have a weight above 0"));
    }
    variants().try_for_each(endpoints::serverless::validate_variant)?;

    let all_variants = endpoints::rollout::all_variants(request);
    if all_variants.iter().all(|variant| variant["ModelName"].is_string()) {
        return Ok(());
    }

    let is_component_variant =
        |variant: &&Value| variant["ModelName"].is_null() && variant["ServerlessConfig"].is_null();
    let has_other_features = request["DataCaptureConfig"]["EnableCapture"] == true
        || request["AsyncInferenceConfig"].is_object()
        || request["ShadowProductionVariants"][0].is_object();
    match all_variants.iter().all(is_component_variant) && !has_other_features {
        true => Ok(()),
        false => Err(ApiError::validation(
            "a variant without ModelName is for inference components: its configuration can have no other model, \
             shadow, capture, queue or ServerlessConfig",
        )),
    }
}
