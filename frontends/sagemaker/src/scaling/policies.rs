//! Translates the policies of Application Auto Scaling: target tracking, and steps.

use coordinator_core::kinds::alarm::{self, AlarmRecord, Statistic};
use coordinator_core::kinds::endpoint::{
    Adjustment, CustomMetric, Metric, Policy, Scaling, Step, StepPolicy,
};
use serde_json::{Value, json};

use super::{Target, member, present};
use crate::context::ACCOUNT;
use crate::error::{ApiError, Result};
use crate::values::{refuse, seconds, text};

/// The types of policies, and the members with their settings.
const TRACKING: (&str, &str) =
    ("TargetTrackingScaling", "TargetTrackingScalingPolicyConfiguration");
const STEPS: (&str, &str) = ("StepScaling", "StepScalingPolicyConfiguration");
const PREDEFINED: &str = "PredefinedMetricSpecification";
const CUSTOMIZED: &str = "CustomizedMetricSpecification";
/// The metrics that the leader knows itself: their names as predefined metrics, and in CloudWatch.
const OWN: [(Metric, Option<&str>, &str, Statistic); 4] = [
    (
        Metric::Requests,
        Some("SageMakerVariantInvocationsPerInstance"),
        "InvocationsPerInstance",
        Statistic::Sum,
    ),
    (
        Metric::Concurrency,
        Some("SageMakerVariantConcurrentRequestsPerModelHighResolution"),
        "ConcurrentRequestsPerModel",
        Statistic::Average,
    ),
    (
        Metric::Utilization,
        Some("SageMakerVariantProvisionedConcurrencyUtilization"),
        "ServerlessProvisionedConcurrencyUtilization",
        Statistic::Average,
    ),
    (Metric::Backlog, None, "ApproximateBacklogSizePerInstance", Statistic::Average),
];
/// What components call the first two.
const OF_COPIES: [(Metric, &str); 2] = [
    (Metric::Requests, "SageMakerInferenceComponentInvocationsPerCopy"),
    (Metric::Concurrency, "SageMakerInferenceComponentConcurrentRequestsPerCopyHighResolution"),
];
const ADJUSTMENTS: [(&str, Adjustment); 3] = [
    ("ChangeInCapacity", Adjustment::Change),
    ("PercentChangeInCapacity", Adjustment::Percent),
    ("ExactCapacity", Adjustment::Exact),
];
/// AWS's default for the cooldowns of endpoints, in seconds.
const COOLDOWN: u32 = 300;

fn arn(target: &Target<'_>, name: &str) -> String {
    target.arn_of("scalingPolicy", &format!("policyName/{name}"))
}

pub(super) fn put(target: &Target<'_>, scaling: &mut Scaling, request: &Value) -> Result<Value> {
    let name = text(request, "PolicyName");
    let is_stepped = request[STEPS.1].is_object();
    match request["PolicyType"].as_str().unwrap_or(if is_stepped { STEPS.0 } else { TRACKING.0 }) {
        found if found == TRACKING.0 => {
            let policy = tracking(target, name, &request[TRACKING.1])?;
            // One that came with the limits gives way.
            let mut given = scaling.policies.iter().filter(|it| it.request.is_some());
            if let Some(other) = given.find(|it| it.metric == policy.metric && it.name != name) {
                let text = format!(
                    "{} already has the policy `{}` for this metric",
                    target.id, other.name
                );
                return Err(ApiError::validation(text));
            }
            scaling.track(policy);
        }
        found if found == STEPS.0 => {
            let policy = steps(name, &request[STEPS.1])?;
            scaling.remove_policy(name);
            scaling.steps.push(policy);
        }
        other => {
            return Err(ApiError::validation(format!(
                "PolicyType is {other:.80}, but only {} and {} are available here",
                TRACKING.0, STEPS.0
            )));
        }
    }
    Ok(json!({ "PolicyARN": arn(target, name), "Alarms": [] }))
}

pub(super) fn delete(target: &Target<'_>, scaling: &mut Scaling, request: &Value) -> Result<()> {
    let name = text(request, "PolicyName");
    scaling
        .remove_policy(name)
        .then_some(())
        .ok_or_else(|| target.missing(&format!("policy `{name}`")))
}

fn tracking(target: &Target<'_>, name: &str, settings: &Value) -> Result<Policy> {
    let value = member(settings, "TargetValue")?.filter(|target: &f64| *target > 0.0);
    let (kind, metric) = match (&settings[PREDEFINED], &settings[CUSTOMIZED]) {
        (asked @ Value::Object(_), Value::Null) => (PREDEFINED, predefined(asked)?),
        (Value::Null, asked @ Value::Object(_)) => (CUSTOMIZED, customized(target, asked)?),
        _ => {
            return Err(ApiError::validation(format!(
                "{} needs either {PREDEFINED} or {CUSTOMIZED}",
                TRACKING.1
            )));
        }
    };
    Ok(Policy {
        name: name.to_owned(),
        metric,
        target: value.ok_or_else(|| ApiError::validation("TargetValue must be above 0"))?,
        out_cooldown: member(settings, "ScaleOutCooldown")?.unwrap_or(COOLDOWN),
        in_cooldown: member(settings, "ScaleInCooldown")?.unwrap_or(COOLDOWN),
        only_grows: member(settings, "DisableScaleIn")?.unwrap_or_default(),
        request: Some(json!({ kind: settings[kind] })),
        created_ms: None,
    })
}

fn predefined(asked: &Value) -> Result<Metric> {
    let name = text(asked, "PredefinedMetricType");
    let found = OWN.into_iter().find(|(_, predefined, ..)| *predefined == Some(name));
    let of_copies = OF_COPIES.into_iter().find(|(_, own)| *own == name).map(|(metric, _)| metric);
    found.map(|(metric, ..)| metric).or(of_copies).ok_or_else(|| {
        let all = OWN.into_iter().filter_map(|(_, predefined, ..)| predefined);
        let all = Vec::from_iter(all.chain(OF_COPIES.map(|(_, name)| name)));
        ApiError::validation(format!(
            "PredefinedMetricType is `{name:.80}`, expected one of {}",
            all.join(", ")
        ))
    })
}

fn customized(target: &Target<'_>, asked: &Value) -> Result<Metric> {
    refuse(&[("metric math in a policy", !asked["Metrics"].is_null())])?;
    let dimensions = asked["Dimensions"].as_array().into_iter().flatten();
    let dimensions: Vec<_> = dimensions.map(|it| (text(it, "Name"), text(it, "Value"))).collect();
    let metric = alarm::Metric {
        unit: member(asked, "Unit")?,
        ..alarm::Metric::new(text(asked, "Namespace"), text(asked, "MetricName"), &dimensions)
    };
    let statistic: Statistic = text(asked, "Statistic").parse().map_err(ApiError::validation)?;
    let is_own = metric.namespace == alarm::Metric::REQUESTS
        && metric
            .dimension(alarm::Metric::ENDPOINT)
            .is_some_and(|it| it.eq_ignore_ascii_case(target.endpoint))
        && metric.dimension(alarm::Metric::VARIANT).is_none_or(|it| it == target.variant.spec.name);
    let own = OWN
        .into_iter()
        .find(|(_, _, name, usual)| is_own && *name == metric.name && *usual == statistic);
    if own.is_none() {
        client::statistics::check_followed(&metric).map_err(ApiError::validation)?;
    }
    Ok(own.map_or(Metric::Custom(CustomMetric { metric, statistic }), |(own, ..)| own))
}

fn steps(name: &str, settings: &Value) -> Result<StepPolicy> {
    let adjustment = ADJUSTMENTS.into_iter().find(|(name, _)| settings["AdjustmentType"] == *name);
    let (_, adjustment) = adjustment.ok_or_else(|| {
        let all = ADJUSTMENTS.map(|(name, _)| name).join(", ");
        ApiError::validation(format!("{} needs an AdjustmentType: one of {all}", STEPS.1))
    })?;
    let step = |asked: &Value| {
        let amount = member(asked, "ScalingAdjustment")?;
        Ok(Step {
            lower: member(asked, "MetricIntervalLowerBound")?,
            upper: member(asked, "MetricIntervalUpperBound")?,
            amount: amount.ok_or_else(|| ApiError::validation("a step needs ScalingAdjustment"))?,
        })
    };
    let all = settings["StepAdjustments"].as_array().into_iter().flatten();
    Ok(StepPolicy {
        name: name.to_owned(),
        adjustment,
        steps: all.map(step).collect::<Result<_>>()?,
        least: member(settings, "MinAdjustmentMagnitude")?,
        cooldown: member(settings, "Cooldown")?.unwrap_or(COOLDOWN),
        aggregation: member(settings, "MetricAggregationType")?,
        ..StepPolicy::default()
    })
}

/// The policies of a target, by their names.
pub(super) fn describe(
    target: &Target<'_>,
    scaling: &Scaling,
    alarms: &[AlarmRecord],
) -> Vec<(String, Value)> {
    let entry = |name: &str,
                 (kind, member): (&str, &str),
                 settings: Value,
                 alarms: Value,
                 created: Option<u64>| {
        let one = json!({
            "PolicyARN": arn(target, name),
            "PolicyName": name,
            "PolicyType": kind,
            member: present(settings),
            "Alarms": alarms,
            "CreationTime": seconds(created.unwrap_or_default()),
        });
        (name.to_owned(), one)
    };
    let targets = scaling.policies.iter().map(|it| {
        let mut settings = it.request.clone().unwrap_or_else(|| specification(target, &it.metric));
        settings["TargetValue"] = it.target.into();
        settings["ScaleOutCooldown"] = it.out_cooldown.into();
        settings["ScaleInCooldown"] = it.in_cooldown.into();
        settings["DisableScaleIn"] = it.only_grows.into();
        entry(&it.name, TRACKING, settings, json!([]), it.created_ms)
    });
    let steps = scaling.steps.iter().map(|it| {
        let steps = it.steps.iter().map(|step| {
            present(json!({
                "MetricIntervalLowerBound": step.lower,
                "MetricIntervalUpperBound": step.upper,
                "ScalingAdjustment": step.amount,
            }))
        });
        let settings = json!({
            "AdjustmentType": ADJUSTMENTS.iter().find(|(_, one)| *one == it.adjustment).map(|(name, _)| name),
            "StepAdjustments": steps.collect::<Value>(),
            "MinAdjustmentMagnitude": it.least,
            "Cooldown": it.cooldown,
            "MetricAggregationType": it.aggregation,
        });
        let starts = |alarm: &&AlarmRecord| {
            let (actions, of) = (&alarm.spec.actions, (target.endpoint, target.variant.spec.name.as_str()));
            let mut all = actions.alarm.iter().chain(&actions.ok).chain(&actions.insufficient_data);
            it.alarm.as_ref() == Some(&alarm.id) || all.any(|arn| it.has_arn(arn, of))
        };
        let alarms = alarms.iter().filter(starts).map(alarm::title).map(|name| {
            let arn = format!("arn:aws:cloudwatch:{}:{ACCOUNT}:alarm:{name}", target.caller.region);
            json!({ "AlarmName": name, "AlarmARN": arn })
        });
        entry(&it.name, STEPS, settings, alarms.collect(), it.created_ms)
    });
    targets.chain(steps).collect()
}

/// The metric of a policy that `cluster` has made.
fn specification(target: &Target<'_>, metric: &Metric) -> Value {
    let custom = match (metric, OWN.into_iter().find(|(own, ..)| own == metric)) {
        (Metric::Custom(custom), _) => custom.clone(),
        (_, Some((_, None, name, statistic))) => {
            let of = [(alarm::Metric::ENDPOINT, target.endpoint)];
            CustomMetric {
                metric: alarm::Metric::new(alarm::Metric::REQUESTS, name, &of),
                statistic,
            }
        }
        (_, own) => {
            return json!({ PREDEFINED: { "PredefinedMetricType": own.and_then(|it| it.1) } });
        }
    };
    let dimensions =
        custom.metric.dimensions.iter().map(|(name, it)| json!({ "Name": name, "Value": it }));
    json!({ CUSTOMIZED: {
        "Namespace": custom.metric.namespace,
        "MetricName": custom.metric.name,
        "Dimensions": dimensions.collect::<Value>(),
        "Statistic": custom.statistic,
    } })
}
