//! Translates `DeploymentConfig` and `ShadowProductionVariants`.

use api::records::KIND_REPLICAS;
use client::Optional;
use coordinator_core::kinds::endpoint::{
    EndpointRecord, RolloutStrategy, StepSize, TrafficShift, Variant,
};
use serde_json::{Map, Value, json};

use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::{get_str, to_epoch_seconds};

const SHADOWS_FIELD: &str = "ShadowProductionVariants";

/// Returns a configuration's production variants, followed by its shadow variant.
pub(crate) fn all_variants(config: &Value) -> Vec<&Value> {
    ["ProductionVariants", SHADOWS_FIELD]
        .iter()
        .filter_map(|it| config[it].as_array())
        .flatten()
        .collect()
}

/// Checks the shadow variant constraints that botocore's service model does not express.
pub(crate) fn check_shadow(config: &Value) -> Result<()> {
    let Some(shadow) = config[SHADOWS_FIELD].get(0) else { return Ok(()) };
    let reason = match all_variants(config)[..] {
        [production, _] if production["VariantName"] == shadow["VariantName"] => {
            "the shadow variant needs its own VariantName"
        }
        [production, _]
            if production["ServerlessConfig"].is_object()
                || shadow["ServerlessConfig"].is_object() =>
        {
            "a serverless endpoint cannot have a shadow variant"
        }
        [_, _] if config["AsyncInferenceConfig"].is_object() => {
            "an asynchronous endpoint cannot have a shadow variant"
        }
        [_, _] if shadow["ManagedInstanceScaling"]["Status"] == "ENABLED" => {
            "a shadow variant cannot be autoscaled"
        }
        [_, _] => return Ok(()),
        _ => {
            "with ShadowProductionVariants, expected exactly one production variant and one shadow variant"
        }
    };
    Err(ApiError::validation(reason))
}

/// Parses the rollout strategy from a request's `DeploymentConfig`.
pub(crate) fn parse_strategy(request: &Value) -> Result<Option<RolloutStrategy>> {
    let Some(config) = request.get("DeploymentConfig") else { return Ok(None) };
    let invalid = |reason: &str| ApiError::validation(format!("DeploymentConfig: {reason}"));
    if request["RetainDeploymentConfig"] == true {
        return Err(invalid("it cannot be combined with RetainDeploymentConfig"));
    }

    let parse_step_size = |section: &Value, member: &str| {
        let value = super::parse_count(&section[member]["Value"])
            .ok_or_else(|| invalid(&format!("expected a {member}")))?;
        let is_percent = section[member]["Type"] == "CAPACITY_PERCENT";
        Ok::<_, ApiError>(if is_percent {
            StepSize::Percent(value)
        } else {
            StepSize::Replicas(value)
        })
    };

    let blue_green = &config["BlueGreenUpdatePolicy"];
    let rolling = &config["RollingUpdatePolicy"];
    let (policy, routing) = match (blue_green.is_object(), rolling.is_object()) {
        (true, true) => {
            return Err(invalid("expected BlueGreenUpdatePolicy or RollingUpdatePolicy, not both"));
        }
        (false, true) => (rolling, rolling),
        // Without a policy, all traffic shifts at once.
        (_, false) => (blue_green, &blue_green["TrafficRoutingConfiguration"]),
    };

    // Baking is SageMaker's term for watching the alarms after a traffic shift.
    let bake_seconds = routing["WaitIntervalInSeconds"].as_u64().unwrap_or_default();
    let (shift, final_bake_seconds) = match get_str(routing, "Type") {
        _ if rolling.is_object() => {
            (TrafficShift::Rolling(parse_step_size(rolling, "MaximumBatchSize")?), bake_seconds)
        }
        "CANARY" => (TrafficShift::Canary(parse_step_size(routing, "CanarySize")?), 0),
        "LINEAR" => (TrafficShift::Linear(parse_step_size(routing, "LinearStepSize")?), 0),
        _ => (TrafficShift::AllAtOnce, bake_seconds),
    };

    let alarms = config["AutoRollbackConfiguration"]["Alarms"].as_array().into_iter().flatten();
    Ok(Some(RolloutStrategy {
        shift,
        bake_seconds,
        final_seconds: final_bake_seconds
            + policy["TerminationWaitInSeconds"].as_u64().unwrap_or_default(),
        limit_seconds: policy["MaximumExecutionTimeoutInSeconds"].as_u64(),
        alarms: alarms.map(|alarm| get_str(alarm, "AlarmName").to_owned()).collect(),
        watches_errors: false,
        request: Some(config.clone()),
    }))
}

/// Returns whether a variant has recorded replicas, but the newly elected coordinator leader has
/// not heard from any of them yet.
pub(crate) async fn has_only_unconfirmed_replicas(
    api: &ApiContext,
    variant: &Variant,
) -> Result<bool> {
    let workload =
        api.client.workload(KIND_REPLICAS, variant.workload.as_str()).await.optional()?;
    Ok(workload.is_some_and(|it| {
        !it.status.unconfirmed_replicas.is_empty() && it.status.ready_replicas().count() == 0
    }))
}

/// Counts the variant's replicas that accept requests.
pub(crate) async fn count_ready_replicas(api: &ApiContext, variant: &Variant) -> Result<usize> {
    let workload =
        api.client.workload(KIND_REPLICAS, variant.workload.as_str()).await.optional()?;
    Ok(workload.map_or(0, |it| it.status.ready_replicas().count()))
}

/// Describes a variant. `shifted_fraction` is the share of its weight that is already in effect.
async fn describe_variant(
    api: &ApiContext,
    variant: &Variant,
    shifted_fraction: f64,
) -> Result<Value> {
    Ok(json!({
        "VariantName": variant.spec.name,
        "CurrentWeight": variant.spec.weight * shifted_fraction,
        "DesiredWeight": variant.spec.weight,
        "CurrentInstanceCount": count_ready_replicas(api, variant).await?,
        "DesiredInstanceCount": variant.spec.replicas,
    }))
}

/// Returns the rollout and shadow fields of a `DescribeEndpoint` response.
pub(super) async fn describe(
    api: &ApiContext,
    endpoint: &EndpointRecord,
) -> Result<Map<String, Value>> {
    let status = &endpoint.status;
    let mut fields = Map::new();
    if let Some(config) = status.strategy.as_ref().and_then(|strategy| strategy.request.clone()) {
        fields.insert("LastDeploymentConfig".into(), config);
    }
    if let Some(shadow) = &status.shadow {
        fields.insert(SHADOWS_FIELD.into(), json!([describe_variant(api, shadow, 1.0).await?]));
    }

    let Some((change, rollout)) = status.change.as_ref().zip(status.rollout()) else {
        return Ok(fields);
    };
    let state = json!([{
        "Status": if rollout.bake_until_ms.is_some() { "Baking" } else { "Creating" },
        "StatusMessage": status.reason,
        "StartTime": to_epoch_seconds(rollout.since_ms),
    }]);
    let mut variants = Vec::new();
    for variant in &change.variants {
        let mut entry = describe_variant(api, variant, rollout.share).await?;
        entry["VariantStatus"] = state.clone();
        variants.push(entry);
    }

    let mut pending = json!({
        "EndpointConfigName": endpoint.spec.deployment.config.as_deref().unwrap_or(super::title(endpoint)),
        "ProductionVariants": variants,
        "StartTime": to_epoch_seconds(change.started_ms.unwrap_or_default()),
    });
    if let Some(shadow) = &change.shadow {
        pending[SHADOWS_FIELD] = json!([describe_variant(api, shadow, 0.0).await?]);
    }
    fields.insert("PendingDeploymentSummary".into(), pending);
    Ok(fields)
}
