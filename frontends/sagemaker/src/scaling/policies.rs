//! Translates Application Auto Scaling's target tracking and step scaling policies.

use coordinator_core::kinds::alarm::{self, AlarmRecord, Statistic};
use coordinator_core::kinds::endpoint::{
    AdjustmentType, CustomMetric, ScalingConfig, StepAdjustment, StepPolicy, TargetPolicy,
    TrackedMetric,
};
use serde_json::{Value, json};

use super::{ScalableTarget, parse_field, without_nulls};
use crate::context::AWS_ACCOUNT_ID;
use crate::error::{ApiError, Result};
use crate::values::{get_str, reject_if_used, to_epoch_seconds};

/// Each pair is a policy type and the request field that holds its settings.
const TARGET_TRACKING: (&str, &str) =
    ("TargetTrackingScaling", "TargetTrackingScalingPolicyConfiguration");
const STEP_SCALING: (&str, &str) = ("StepScaling", "StepScalingPolicyConfiguration");
const PREDEFINED_METRIC_FIELD: &str = "PredefinedMetricSpecification";
const CUSTOM_METRIC_FIELD: &str = "CustomizedMetricSpecification";
/// The metrics that the leader tracks natively, as
/// `(metric, predefined metric name, CloudWatch name, statistic)`.
const NATIVE_METRICS: [(TrackedMetric, Option<&str>, &str, Statistic); 4] = [
    (
        TrackedMetric::Requests,
        Some("SageMakerVariantInvocationsPerInstance"),
        "InvocationsPerInstance",
        Statistic::Sum,
    ),
    (
        TrackedMetric::Concurrency,
        Some("SageMakerVariantConcurrentRequestsPerModelHighResolution"),
        "ConcurrentRequestsPerModel",
        Statistic::Average,
    ),
    (
        TrackedMetric::Utilization,
        Some("SageMakerVariantProvisionedConcurrencyUtilization"),
        "ServerlessProvisionedConcurrencyUtilization",
        Statistic::Average,
    ),
    (TrackedMetric::Backlog, None, "ApproximateBacklogSizePerInstance", Statistic::Average),
];
/// The predefined metric names for inference components.
const COMPONENT_METRICS: [(TrackedMetric, &str); 2] = [
    (TrackedMetric::Requests, "SageMakerInferenceComponentInvocationsPerCopy"),
    (
        TrackedMetric::Concurrency,
        "SageMakerInferenceComponentConcurrentRequestsPerCopyHighResolution",
    ),
];
const ADJUSTMENT_TYPES: [(&str, AdjustmentType); 3] = [
    ("ChangeInCapacity", AdjustmentType::Change),
    ("PercentChangeInCapacity", AdjustmentType::Percent),
    ("ExactCapacity", AdjustmentType::Exact),
];
/// AWS's default cooldown for endpoints.
const DEFAULT_COOLDOWN_SECONDS: u32 = 300;

fn policy_arn(target: &ScalableTarget<'_>, name: &str) -> String {
    target.child_arn("scalingPolicy", &format!("policyName/{name}"))
}

pub(super) fn put(
    target: &ScalableTarget<'_>,
    scaling: &mut ScalingConfig,
    request: &Value,
) -> Result<Value> {
    let name = get_str(request, "PolicyName");
    let has_step_config = request[STEP_SCALING.1].is_object();
    match request["PolicyType"].as_str().unwrap_or(if has_step_config {
        STEP_SCALING.0
    } else {
        TARGET_TRACKING.0
    }) {
        policy_type if policy_type == TARGET_TRACKING.0 => {
            let policy = parse_tracking_policy(target, name, &request[TARGET_TRACKING.1])?;
            // A metric can have only one policy. An existing policy created through this API is a
            // conflict. Any other policy, such as one set along with the scaling limits, is
            // replaced.
            let mut api_policies = scaling.policies.iter().filter(|it| it.request.is_some());
            if let Some(other) =
                api_policies.find(|it| it.metric == policy.metric && it.name != name)
            {
                let message = format!(
                    "{} already has the policy `{}` for this metric",
                    target.id, other.name
                );
                return Err(ApiError::validation(message));
            }
            scaling.set_target_policy(policy);
        }
        policy_type if policy_type == STEP_SCALING.0 => {
            let policy = parse_step_policy(name, &request[STEP_SCALING.1])?;
            scaling.remove_policy(name);
            scaling.steps.push(policy);
        }
        other => {
            return Err(ApiError::validation(format!(
                "PolicyType is {other:.80}, but only {} and {} are available here",
                TARGET_TRACKING.0, STEP_SCALING.0
            )));
        }
    }

    Ok(json!({ "PolicyARN": policy_arn(target, name), "Alarms": [] }))
}

pub(super) fn delete(
    target: &ScalableTarget<'_>,
    scaling: &mut ScalingConfig,
    request: &Value,
) -> Result<()> {
    let name = get_str(request, "PolicyName");
    scaling
        .remove_policy(name)
        .then_some(())
        .ok_or_else(|| target.not_found(&format!("policy `{name}`")))
}

fn parse_tracking_policy(
    target: &ScalableTarget<'_>,
    name: &str,
    settings: &Value,
) -> Result<TargetPolicy> {
    let target_value = parse_field(settings, "TargetValue")?.filter(|target: &f64| *target > 0.0);
    let (metric_field, metric) =
        match (&settings[PREDEFINED_METRIC_FIELD], &settings[CUSTOM_METRIC_FIELD]) {
            (metric_spec @ Value::Object(_), Value::Null) => {
                (PREDEFINED_METRIC_FIELD, parse_predefined_metric(metric_spec)?)
            }
            (Value::Null, metric_spec @ Value::Object(_)) => {
                (CUSTOM_METRIC_FIELD, parse_custom_metric(target, metric_spec)?)
            }
            _ => {
                return Err(ApiError::validation(format!(
                    "{} needs either {PREDEFINED_METRIC_FIELD} or {CUSTOM_METRIC_FIELD}",
                    TARGET_TRACKING.1
                )));
            }
        };

    Ok(TargetPolicy {
        name: name.to_owned(),
        metric,
        target: target_value.ok_or_else(|| ApiError::validation("TargetValue must be above 0"))?,
        out_cooldown: parse_field(settings, "ScaleOutCooldown")?
            .unwrap_or(DEFAULT_COOLDOWN_SECONDS),
        in_cooldown: parse_field(settings, "ScaleInCooldown")?.unwrap_or(DEFAULT_COOLDOWN_SECONDS),
        disable_scale_in: parse_field(settings, "DisableScaleIn")?.unwrap_or_default(),
        request: Some(json!({ metric_field: settings[metric_field] })),
        created_ms: None,
    })
}

fn parse_predefined_metric(metric_spec: &Value) -> Result<TrackedMetric> {
    let name = get_str(metric_spec, "PredefinedMetricType");
    let variant_metric =
        NATIVE_METRICS.into_iter().find(|(_, predefined_name, ..)| *predefined_name == Some(name));
    let component_metric = COMPONENT_METRICS
        .into_iter()
        .find(|(_, metric_name)| *metric_name == name)
        .map(|(metric, _)| metric);
    variant_metric.map(|(metric, ..)| metric).or(component_metric).ok_or_else(|| {
        let supported_names =
            NATIVE_METRICS.into_iter().filter_map(|(_, predefined_name, ..)| predefined_name);
        let supported_names =
            Vec::from_iter(supported_names.chain(COMPONENT_METRICS.map(|(_, name)| name)));
        ApiError::validation(format!(
            "PredefinedMetricType is `{name:.80}`, expected one of {}",
            supported_names.join(", ")
        ))
    })
}

fn parse_custom_metric(target: &ScalableTarget<'_>, metric_spec: &Value) -> Result<TrackedMetric> {
    reject_if_used(&[("metric math in a policy", !metric_spec["Metrics"].is_null())])?;

    let dimensions = metric_spec["Dimensions"].as_array().into_iter().flatten();
    let dimensions: Vec<_> =
        dimensions.map(|it| (get_str(it, "Name"), get_str(it, "Value"))).collect();
    let metric = alarm::Metric {
        unit: parse_field(metric_spec, "Unit")?,
        ..alarm::Metric::new(
            get_str(metric_spec, "Namespace"),
            get_str(metric_spec, "MetricName"),
            &dimensions,
        )
    };
    let statistic: Statistic =
        get_str(metric_spec, "Statistic").parse().map_err(ApiError::validation)?;

    let is_about_this_variant = metric.namespace == alarm::Metric::REQUESTS_NAMESPACE
        && metric
            .dimension(alarm::Metric::ENDPOINT_DIMENSION)
            .is_some_and(|it| it.eq_ignore_ascii_case(target.endpoint))
        && metric
            .dimension(alarm::Metric::VARIANT_DIMENSION)
            .is_none_or(|it| it == target.variant.spec.name);
    let native_metric = NATIVE_METRICS.into_iter().find(|(_, _, name, native_statistic)| {
        is_about_this_variant && *name == metric.name && *native_statistic == statistic
    });
    if native_metric.is_none() {
        client::statistics::validate_tracked_metric(&metric).map_err(ApiError::validation)?;
    }
    Ok(native_metric.map_or(
        TrackedMetric::Custom(CustomMetric { metric, statistic }),
        |(native_metric, ..)| native_metric,
    ))
}

fn parse_step_policy(name: &str, settings: &Value) -> Result<StepPolicy> {
    let adjustment =
        ADJUSTMENT_TYPES.into_iter().find(|(name, _)| settings["AdjustmentType"] == *name);
    let (_, adjustment) = adjustment.ok_or_else(|| {
        let supported_names = ADJUSTMENT_TYPES.map(|(name, _)| name).join(", ");
        ApiError::validation(format!(
            "{} needs an AdjustmentType: one of {supported_names}",
            STEP_SCALING.1
        ))
    })?;

    let parse_step = |step_json: &Value| {
        let amount = parse_field(step_json, "ScalingAdjustment")?;
        Ok(StepAdjustment {
            lower: parse_field(step_json, "MetricIntervalLowerBound")?,
            upper: parse_field(step_json, "MetricIntervalUpperBound")?,
            amount: amount.ok_or_else(|| ApiError::validation("a step needs ScalingAdjustment"))?,
        })
    };

    let step_adjustments = settings["StepAdjustments"].as_array().into_iter().flatten();
    Ok(StepPolicy {
        name: name.to_owned(),
        adjustment,
        steps: step_adjustments.map(parse_step).collect::<Result<_>>()?,
        min_adjustment: parse_field(settings, "MinAdjustmentMagnitude")?,
        cooldown: parse_field(settings, "Cooldown")?.unwrap_or(DEFAULT_COOLDOWN_SECONDS),
        aggregation: parse_field(settings, "MetricAggregationType")?,
        ..StepPolicy::default()
    })
}

/// Describes a target's policies, keyed by name.
pub(super) fn describe(
    target: &ScalableTarget<'_>,
    scaling: &ScalingConfig,
    alarms: &[AlarmRecord],
) -> Vec<(String, Value)> {
    let build_entry = |name: &str,
                       (kind, settings_field): (&str, &str),
                       settings: Value,
                       alarms: Value,
                       created_ms: Option<u64>| {
        let description = json!({
            "PolicyARN": policy_arn(target, name),
            "PolicyName": name,
            "PolicyType": kind,
            settings_field: without_nulls(settings),
            "Alarms": alarms,
            "CreationTime": to_epoch_seconds(created_ms.unwrap_or_default()),
        });
        (name.to_owned(), description)
    };

    let tracking_entries = scaling.policies.iter().map(|policy| {
        let mut settings =
            policy.request.clone().unwrap_or_else(|| metric_specification(target, &policy.metric));
        settings["TargetValue"] = policy.target.into();
        settings["ScaleOutCooldown"] = policy.out_cooldown.into();
        settings["ScaleInCooldown"] = policy.in_cooldown.into();
        settings["DisableScaleIn"] = policy.disable_scale_in.into();
        build_entry(&policy.name, TARGET_TRACKING, settings, json!([]), policy.created_ms)
    });

    let step_entries = scaling.steps.iter().map(|policy| {
        let steps = policy.steps.iter().map(|step| {
            without_nulls(json!({
                "MetricIntervalLowerBound": step.lower,
                "MetricIntervalUpperBound": step.upper,
                "ScalingAdjustment": step.amount,
            }))
        });
        let settings = json!({
            "AdjustmentType": ADJUSTMENT_TYPES.iter().find(|(_, adjustment)| *adjustment == policy.adjustment).map(|(name, _)| name),
            "StepAdjustments": steps.collect::<Value>(),
            "MinAdjustmentMagnitude": policy.min_adjustment,
            "Cooldown": policy.cooldown,
            "MetricAggregationType": policy.aggregation,
        });

        let triggers_policy = |alarm: &&AlarmRecord| {
            let actions = &alarm.spec.actions;
            let variant_name = target.variant.spec.name.as_str();
            let mut action_arns = actions.alarm.iter().chain(&actions.ok).chain(&actions.insufficient_data);
            policy.alarm.as_ref() == Some(&alarm.id) || action_arns.any(|arn| policy.has_arn(arn, target.endpoint, variant_name))
        };
        let alarms = alarms.iter().filter(triggers_policy).map(alarm::display_title).map(|name| {
            let arn = format!("arn:aws:cloudwatch:{}:{AWS_ACCOUNT_ID}:alarm:{name}", target.caller.region);
            json!({ "AlarmName": name, "AlarmARN": arn })
        });
        build_entry(&policy.name, STEP_SCALING, settings, alarms.collect(), policy.created_ms)
    });

    tracking_entries.chain(step_entries).collect()
}

/// Builds the metric specification for a policy created with the `cluster` CLI.
fn metric_specification(target: &ScalableTarget<'_>, metric: &TrackedMetric) -> Value {
    let custom_metric = match (
        metric,
        NATIVE_METRICS.into_iter().find(|(native_metric, ..)| native_metric == metric),
    ) {
        (TrackedMetric::Custom(custom_metric), _) => custom_metric.clone(),
        (_, Some((_, None, name, statistic))) => {
            let endpoint_dimension = [(alarm::Metric::ENDPOINT_DIMENSION, target.endpoint)];
            CustomMetric {
                metric: alarm::Metric::new(
                    alarm::Metric::REQUESTS_NAMESPACE,
                    name,
                    &endpoint_dimension,
                ),
                statistic,
            }
        }
        (_, native_metric) => {
            return json!({ PREDEFINED_METRIC_FIELD: { "PredefinedMetricType": native_metric.and_then(|it| it.1) } });
        }
    };

    let dimensions = custom_metric
        .metric
        .dimensions
        .iter()
        .map(|(name, it)| json!({ "Name": name, "Value": it }));
    json!({ CUSTOM_METRIC_FIELD: {
        "Namespace": custom_metric.metric.namespace,
        "MetricName": custom_metric.metric.name,
        "Dimensions": dimensions.collect::<Value>(),
        "Statistic": custom_metric.statistic,
    } })
}
