//! `DeploymentConfig` and `ShadowProductionVariants`.

use api::records::KIND_REPLICAS;
use client::Optional;
use coordinator_core::kinds::endpoint::{EndpointRecord, Shift, Size, Strategy, Variant};
use serde_json::{Map, Value, json};

use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::{seconds, text};

const SHADOWS: &str = "ShadowProductionVariants";

/// The variants of a configuration, and then its shadow.
pub(crate) fn variants(config: &Value) -> Vec<&Value> {
    ["ProductionVariants", SHADOWS]
        .iter()
        .filter_map(|it| config[it].as_array())
        .flatten()
        .collect()
}

/// Checks what the service model leaves open.
pub(crate) fn check_shadow(config: &Value) -> Result<()> {
    let Some(shadow) = config[SHADOWS].get(0) else { return Ok(()) };
    let why = match variants(config)[..] {
        [one, _] if one["VariantName"] == shadow["VariantName"] => {
            "the shadow needs a VariantName of its own"
        }
        [one, _]
            if one["ServerlessConfig"].is_object() || shadow["ServerlessConfig"].is_object() =>
        {
            "a serverless endpoint cannot have a shadow"
        }
        [_, _] if config["AsyncInferenceConfig"].is_object() => {
            "an asynchronous endpoint cannot have a shadow"
        }
        [_, _] if shadow["ManagedInstanceScaling"]["Status"] == "ENABLED" => {
            "a shadow is not scaled automatically"
        }
        [_, _] => return Ok(()),
        _ => {
            "with ShadowProductionVariants, expected exactly one production variant and one shadow variant"
        }
    };
    Err(ApiError::validation(why))
}

/// The strategy that a request asks for.
pub(crate) fn strategy(request: &Value) -> Result<Option<Strategy>> {
    let Some(config) = request.get("DeploymentConfig") else { return Ok(None) };
    let wrong = |why: &str| ApiError::validation(format!("DeploymentConfig: {why}"));
    if request["RetainDeploymentConfig"] == true {
        return Err(wrong("it cannot be given together with RetainDeploymentConfig"));
    }
    let size = |of: &Value, member: &str| {
        let value = super::count(&of[member]["Value"])
            .ok_or_else(|| wrong(&format!("expected a {member}")))?;
        let is_percent = of[member]["Type"] == "CAPACITY_PERCENT";
        Ok::<_, ApiError>(if is_percent { Size::Percent(value) } else { Size::Replicas(value) })
    };
    let (blue_green, rolling) = (&config["BlueGreenUpdatePolicy"], &config["RollingUpdatePolicy"]);
    let (policy, routing) = match (blue_green.is_object(), rolling.is_object()) {
        (true, true) => {
            return Err(wrong("expected BlueGreenUpdatePolicy or RollingUpdatePolicy, not both"));
        }
        (false, true) => (rolling, rolling),
        // Without a policy, all requests move at once.
        (_, false) => (blue_green, &blue_green["TrafficRoutingConfiguration"]),
    };
    let bake_seconds = routing["WaitIntervalInSeconds"].as_u64().unwrap_or_default();
    let (shift, last_bake) = match text(routing, "Type") {
        _ if rolling.is_object() => {
            (Shift::Rolling(size(rolling, "MaximumBatchSize")?), bake_seconds)
        }
        "CANARY" => (Shift::Canary(size(routing, "CanarySize")?), 0),
        "LINEAR" => (Shift::Linear(size(routing, "LinearStepSize")?), 0),
        _ => (Shift::AllAtOnce, bake_seconds),
    };
    let alarms = config["AutoRollbackConfiguration"]["Alarms"].as_array().into_iter().flatten();
    Ok(Some(Strategy {
        shift,
        bake_seconds,
        final_seconds: last_bake + policy["TerminationWaitInSeconds"].as_u64().unwrap_or_default(),
        limit_seconds: policy["MaximumExecutionTimeoutInSeconds"].as_u64(),
        alarms: alarms.map(|alarm| text(alarm, "AlarmName").to_owned()).collect(),
        watches_errors: false,
        request: Some(config.clone()),
    }))
}

/// Whether a variant has replicas on record, but a new leader has not heard of any of them yet.
pub(crate) async fn is_unconfirmed(api: &Api, variant: &Variant) -> Result<bool> {
    let found = api.client.workload(KIND_REPLICAS, variant.workload.as_str()).await.optional()?;
    Ok(found.is_some_and(|it| {
        !it.status.unconfirmed.is_empty() && it.status.ready_replicas().count() == 0
    }))
}

/// The replicas of a variant that accept requests.
pub(crate) async fn ready(api: &Api, variant: &Variant) -> Result<usize> {
    let found = api.client.workload(KIND_REPLICAS, variant.workload.as_str()).await.optional()?;
    Ok(found.map_or(0, |it| it.status.ready_replicas().count()))
}

/// `moved`: the part of its weight that counts already.
async fn shown(api: &Api, variant: &Variant, moved: f64) -> Result<Value> {
    Ok(json!({
        "VariantName": variant.spec.name,
        "CurrentWeight": variant.spec.weight * moved,
        "DesiredWeight": variant.spec.weight,
        "CurrentInstanceCount": ready(api, variant).await?,
        "DesiredInstanceCount": variant.spec.replicas,
    }))
}

/// The members of `DescribeEndpoint`.
pub(super) async fn summary(api: &Api, endpoint: &EndpointRecord) -> Result<Map<String, Value>> {
    let (status, mut members) = (&endpoint.status, Map::new());
    if let Some(config) = status.strategy.as_ref().and_then(|strategy| strategy.request.clone()) {
        members.insert("LastDeploymentConfig".into(), config);
    }
    if let Some(shadow) = &status.shadow {
        members.insert(SHADOWS.into(), json!([shown(api, shadow, 1.0).await?]));
    }
    let Some((change, rollout)) = status.change.as_ref().zip(status.rollout()) else {
        return Ok(members);
    };
    let state = json!([{
        "Status": if rollout.baked_ms.is_some() { "Baking" } else { "Creating" },
        "StatusMessage": status.reason,
        "StartTime": seconds(rollout.since_ms),
    }]);
    let mut variants = Vec::new();
    for variant in &change.variants {
        let mut one = shown(api, variant, rollout.share).await?;
        one["VariantStatus"] = state.clone();
        variants.push(one);
    }
    let mut pending = json!({
        "EndpointConfigName": endpoint.spec.deployment.config.as_deref().unwrap_or(super::title(endpoint)),
        "ProductionVariants": variants,
        "StartTime": seconds(change.begun_ms.unwrap_or_default()),
    });
    if let Some(shadow) = &change.shadow {
        pending[SHADOWS] = json!([shown(api, shadow, 0.0).await?]);
    }
    members.insert("PendingDeploymentSummary".into(), pending);
    Ok(members)
}
