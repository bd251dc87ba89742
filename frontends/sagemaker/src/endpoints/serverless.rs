//! Translates `ServerlessConfig` and `ManagedInstanceScaling` of variants.

use std::collections::BTreeMap;

use api::spec::serving::Serverless;
use api::units::ByteSize;
use coordinator_core::kinds::endpoint::{EndpointSpec, Variant, VariantSpec};
use serde_json::{Value, json};

use super::count;
use crate::error::{ApiError, Result};
use crate::values::text;

const CONFIG: &str = "ServerlessConfig";
const MANAGED: &str = "ManagedInstanceScaling";

/// Checks a variant of a configuration.
pub(crate) fn check(asked: &Value) -> Result<()> {
    let wrong = |text: String| Err(ApiError::validation(text));
    let name = text(asked, "VariantName");
    if let Some((min, max)) = limits_of(asked).filter(|(min, max)| min > max) {
        return wrong(format!(
            "variant {name} has MinInstanceCount {min} above MaxInstanceCount {max}"
        ));
    }
    let Some(serverless) = of(asked) else { return Ok(()) };
    let others = ["InstanceType", "InitialInstanceCount", MANAGED];
    if let Some(other) = others.into_iter().find(|member| !asked[member].is_null()) {
        return wrong(format!("variant {name} has both {CONFIG} and {other}: remove one of them"));
    }
    match count(&asked[CONFIG]["MemorySizeInMB"]).unwrap_or_default() {
        size if size % 1024 != 0 => {
            wrong(format!("MemorySizeInMB is {size}: expected a multiple of 1024"))
        }
        _ if serverless.provisioned > serverless.max_concurrency => {
            wrong("ProvisionedConcurrency must be at most MaxConcurrency".into())
        }
        _ => Ok(()),
    }
}

/// As in SageMaker, each of the requests that run at the same time has a replica with this memory.
pub(super) fn of(asked: &Value) -> Option<Serverless> {
    let config = &asked[CONFIG];
    Some(Serverless {
        max_concurrency: count(&config["MaxConcurrency"])?,
        per_replica: 1,
        provisioned: count(&config["ProvisionedConcurrency"]).unwrap_or(0),
        memory: count(&config["MemorySizeInMB"]).map(|size| ByteSize(u64::from(size) << 20)),
    })
}

/// The limits of the variants of a configuration whose scaling is managed.
pub(super) fn limits(config: &Value) -> BTreeMap<String, (u32, u32)> {
    let variants = config["ProductionVariants"].as_array().into_iter().flatten();
    variants.filter_map(|it| Some((text(it, "VariantName").into(), limits_of(it)?))).collect()
}

fn limits_of(asked: &Value) -> Option<(u32, u32)> {
    let managed =
        Some(&asked[MANAGED]).filter(|it| it.is_object() && it["Status"] != "DISABLED")?;
    let initial = count(&asked["InitialInstanceCount"]).unwrap_or(1);
    let min = count(&managed["MinInstanceCount"]).unwrap_or(1);
    Some((min, count(&managed["MaxInstanceCount"]).unwrap_or(initial.max(min))))
}

/// Applies an entry of `UpdateEndpointWeightsAndCapacities`.
pub(super) fn update(variant: &mut VariantSpec, desired: &Value) -> Result<()> {
    let (name, update) = (&variant.name, &desired["ServerlessUpdateConfig"]);
    match &mut variant.serving.serverless {
        Some(_) if !desired["DesiredInstanceCount"].is_null() => Err(ApiError::validation(
            format!("variant {name} is serverless: use ServerlessUpdateConfig"),
        )),
        Some(it) => {
            it.max_concurrency = count(&update["MaxConcurrency"]).unwrap_or(it.max_concurrency);
            it.provisioned = count(&update["ProvisionedConcurrency"]).unwrap_or(it.provisioned);
            Ok(())
        }
        None if update.is_null() => Ok(()),
        None => Err(ApiError::validation(format!(
            "variant {name} is not serverless: use DesiredInstanceCount"
        ))),
    }
}

/// Completes the summary of a variant. `desired`: the same after the change that is under way.
pub(super) fn describe(
    summary: &mut Value,
    spec: &EndpointSpec,
    variant: &Variant,
    desired: &Variant,
) {
    let config = |variant: &Variant| {
        let it = variant.spec.serving.serverless.as_ref()?;
        let mut config = json!({ "MaxConcurrency": it.max_concurrency });
        if let Some(size) = it.memory {
            config["MemorySizeInMB"] = (size.0 >> 20).into();
        }
        if let provisioned @ 1.. = variant.trend.provisioned.unwrap_or(it.provisioned) {
            config["ProvisionedConcurrency"] = provisioned.into();
        }
        Some(config)
    };
    let Some(members) = summary.as_object_mut() else { return };
    for (when, variant) in [("Current", variant), ("Desired", desired)] {
        if let Some(config) = config(variant) {
            members.remove(&format!("{when}InstanceCount"));
            members.insert(format!("{when}{CONFIG}"), config);
        }
    }
    let scaling = spec.scaling.get(&variant.spec.name).filter(|_| config(variant).is_none());
    if let Some((min, max)) = scaling.map(|it| it.limits(&variant.trend)) {
        let managed =
            json!({ "Status": "ENABLED", "MinInstanceCount": min, "MaxInstanceCount": max });
        members.insert(MANAGED.into(), managed);
    }
}
