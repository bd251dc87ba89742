//! Translates `ServerlessConfig` and `ManagedInstanceScaling` of variants.

use std::collections::BTreeMap;

use api::spec::serving::ServerlessConfig;
use api::units::ByteSize;
use coordinator_core::kinds::endpoint::{EndpointSpec, Variant, VariantSpec};
use serde_json::{Value, json};

use super::parse_count;
use crate::error::{ApiError, Result};
use crate::values::get_str;

const SERVERLESS_FIELD: &str = "ServerlessConfig";
const MANAGED_SCALING_FIELD: &str = "ManagedInstanceScaling";

/// Validates the serverless and scaling settings of a variant.
pub(crate) fn validate_variant(variant_config: &Value) -> Result<()> {
    let invalid = |message: String| Err(ApiError::validation(message));
    let name = get_str(variant_config, "VariantName");
    if let Some((min, max)) = variant_scaling_limits(variant_config).filter(|(min, max)| min > max)
    {
        return invalid(format!(
            "variant {name} has MinInstanceCount {min} above MaxInstanceCount {max}"
        ));
    }

    let Some(serverless) = from_variant(variant_config) else { return Ok(()) };
    let conflicting_fields = ["InstanceType", "InitialInstanceCount", MANAGED_SCALING_FIELD];
    if let Some(conflict) =
        conflicting_fields.into_iter().find(|member| !variant_config[member].is_null())
    {
        return invalid(format!(
            "variant {name} has both {SERVERLESS_FIELD} and {conflict}: remove one of them"
        ));
    }

    match parse_count(&variant_config[SERVERLESS_FIELD]["MemorySizeInMB"]).unwrap_or_default() {
        size if size % 1024 != 0 => {
            invalid(format!("MemorySizeInMB is {size}: expected a multiple of 1024"))
        }
        _ if serverless.provisioned > serverless.max_concurrency => {
            invalid("ProvisionedConcurrency must be at most MaxConcurrency".into())
        }
        _ => Ok(()),
    }
}

/// Reads a variant's serverless settings. As in SageMaker, each concurrent request gets its own
/// replica with the configured memory.
pub(super) fn from_variant(variant_config: &Value) -> Option<ServerlessConfig> {
    let config = &variant_config[SERVERLESS_FIELD];
    Some(ServerlessConfig {
        max_concurrency: parse_count(&config["MaxConcurrency"])?,
        per_replica: 1,
        provisioned: parse_count(&config["ProvisionedConcurrency"]).unwrap_or(0),
        memory: parse_count(&config["MemorySizeInMB"]).map(|size| ByteSize(u64::from(size) << 20)),
    })
}

/// Returns the minimum and maximum instance counts of each variant with managed scaling.
pub(super) fn scaling_limits(config: &Value) -> BTreeMap<String, (u32, u32)> {
    let variants = config["ProductionVariants"].as_array().into_iter().flatten();
    variants
        .filter_map(|it| Some((get_str(it, "VariantName").into(), variant_scaling_limits(it)?)))
        .collect()
}

fn variant_scaling_limits(variant_config: &Value) -> Option<(u32, u32)> {
    let managed_scaling = Some(&variant_config[MANAGED_SCALING_FIELD])
        .filter(|it| it.is_object() && it["Status"] != "DISABLED")?;
    let initial = parse_count(&variant_config["InitialInstanceCount"]).unwrap_or(1);
    let min = parse_count(&managed_scaling["MinInstanceCount"]).unwrap_or(1);
    Some((min, parse_count(&managed_scaling["MaxInstanceCount"]).unwrap_or(initial.max(min))))
}

/// Applies an entry of `UpdateEndpointWeightsAndCapacities`.
pub(super) fn apply_update(variant: &mut VariantSpec, desired: &Value) -> Result<()> {
    let name = &variant.name;
    let update = &desired["ServerlessUpdateConfig"];
    match &mut variant.serving.serverless {
        Some(_) if !desired["DesiredInstanceCount"].is_null() => Err(ApiError::validation(
            format!("variant {name} is serverless: use ServerlessUpdateConfig"),
        )),
        Some(settings) => {
            settings.max_concurrency =
                parse_count(&update["MaxConcurrency"]).unwrap_or(settings.max_concurrency);
            settings.provisioned =
                parse_count(&update["ProvisionedConcurrency"]).unwrap_or(settings.provisioned);
            Ok(())
        }
        None if update.is_null() => Ok(()),
        None => Err(ApiError::validation(format!(
            "variant {name} is not serverless: use DesiredInstanceCount"
        ))),
    }
}

/// Adds the serverless and scaling fields to a variant's summary. `desired` is the variant after
/// the change in progress.
pub(super) fn describe(
    summary: &mut Value,
    spec: &EndpointSpec,
    variant: &Variant,
    desired: &Variant,
) {
    let serverless_config_json = |variant: &Variant| {
        let settings = variant.spec.serving.serverless.as_ref()?;
        let mut config = json!({ "MaxConcurrency": settings.max_concurrency });
        if let Some(size) = settings.memory {
            config["MemorySizeInMB"] = (size.0 >> 20).into();
        }
        if let provisioned @ 1.. = variant.scaling_state.provisioned.unwrap_or(settings.provisioned)
        {
            config["ProvisionedConcurrency"] = provisioned.into();
        }
        Some(config)
    };

    let Some(fields) = summary.as_object_mut() else { return };
    for (prefix, variant) in [("Current", variant), ("Desired", desired)] {
        if let Some(config) = serverless_config_json(variant) {
            fields.remove(&format!("{prefix}InstanceCount"));
            fields.insert(format!("{prefix}{SERVERLESS_FIELD}"), config);
        }
    }

    let scaling =
        spec.scaling.get(&variant.spec.name).filter(|_| serverless_config_json(variant).is_none());
    if let Some((min, max)) = scaling.map(|it| it.limits(&variant.scaling_state)) {
        let managed_scaling =
            json!({ "Status": "ENABLED", "MinInstanceCount": min, "MaxInstanceCount": max });
        fields.insert(MANAGED_SCALING_FIELD.into(), managed_scaling);
    }
}
