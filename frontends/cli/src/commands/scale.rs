//! `cluster scale`: shows and changes an endpoint's autoscaling, which follows metric targets,
//! alarms or a schedule.

use std::str::FromStr;

use api::Name;
use api::display::format_ago;
use api::units::TimeSpan;
use clap::{ArgGroup, Args};
use client::{ClusterClient, Optional, statistics};
use coordinator_core::kinds::alarm::{self, Alarm, Comparison, Statistic};
use coordinator_core::kinds::endpoint::{
    AdjustmentType, CustomMetric, Endpoint, EndpointRecord, ReplicaCount, ScalingConfig,
    ScheduledAction, StepAdjustment, StepPolicy, TargetPolicy, TrackedMetric, Variant,
    VariantUsage,
};
use serde_json::json;

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::output;

/// Arguments of `cluster scale`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rule").args(["track", "alarm", "cron", "at", "remove", "off"]))]
#[command(group = ArgGroup::new("when").args(["cron", "at"]).requires("replicas"))]
#[command(group = ArgGroup::new("policy").args(["track", "alarm"]))]
pub struct ScaleArgs {
    /// The endpoint.
    endpoint: Name,
    /// The endpoint variant [default: the first one].
    #[arg(long, value_name = "NAME")]
    variant: Option<String>,
    /// The replica range, as MIN..MAX or one number. With --cron or --at, it applies from that time
    /// on. For a serverless endpoint, it counts provisioned replicas.
    #[arg(long, conflicts_with = "off")]
    replicas: Option<ReplicaCount>,
    /// Keep a metric near --target: `requests` (per minute), `concurrency` or `backlog`, each per replica; `utilization`
    /// of the provisioned replicas; or a metric as for alarms, such as CPUUtilization.
    #[arg(long, value_name = "METRIC", requires = "target")]
    track: Option<String>,
    /// The metric's target value.
    #[arg(long, value_name = "NUMBER", requires = "track")]
    target: Option<f64>,
    /// The namespace of a custom metric.
    #[arg(long, value_name = "NAME", requires = "track")]
    namespace: Option<String>,
    /// A dimension of the custom metric. May be repeated.
    #[arg(long, value_name = "NAME=VALUE", requires = "namespace", value_parser = parse_dimension)]
    dimension: Vec<(String, String)>,
    /// The statistic to compute over the metric's last minute [default: Average].
    #[arg(long, requires = "track")]
    statistic: Option<Statistic>,
    /// Add or remove replicas while this alarm is raised.
    #[arg(long, value_name = "NAME", requires = "add")]
    alarm: Option<String>,
    /// How many replicas to add, such as 2, -1 or 50%. Repeat as NUMBER@DISTANCE for a metric that
    /// is further past the threshold when the alarm is raised.
    #[arg(long, value_name = "NUMBER", requires = "alarm", allow_hyphen_values = true)]
    add: Vec<ScalingStepArg>,
    /// The time between two steps of this policy [default: 1m].
    #[arg(long, value_name = "TIME", requires = "policy")]
    cooldown: Option<TimeSpan>,
    /// Set --replicas at these times: MINUTE HOUR DAY MONTH WEEKDAY, such as "0 8 * * mon-fri".
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Set --replicas once, at a time such as 2027-03-30T08:00.
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// The time zone of --cron and --at, such as Europe/Berlin [default: UTC].
    #[arg(long, value_name = "ZONE", requires = "when")]
    time_zone: Option<String>,
    /// The name of the new rule, which replaces any rule with that name [default: its metric, alarm
    /// or times].
    #[arg(long, requires = "rule", conflicts_with_all = ["remove", "off"])]
    name: Option<String>,
    /// Remove the rule with this name.
    #[arg(long, value_name = "NAME")]
    remove: Option<String>,
    /// Remove the limits and all rules. The replicas stay as they are.
    #[arg(long)]
    off: bool,
}

fn parse_dimension(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

/// One `--add` value: the replica change once the metric is `distance` past the alarm threshold.
#[derive(Clone, Copy, Debug)]
struct ScalingStepArg {
    amount: i32,
    is_percent: bool,
    distance: f64,
}

impl FromStr for ScalingStepArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (amount, distance) = text.split_once('@').unwrap_or((text, "0"));
        let is_percent = amount.ends_with('%');
        let amount = amount.trim_end_matches('%').parse().ok();
        let distance = distance.parse().ok().filter(|it: &f64| it.is_finite() && *it >= 0.0);
        let step =
            amount.zip(distance).map(|(amount, distance)| Self { amount, is_percent, distance });
        step.ok_or("expected a number such as 2, -1 or 50%, or 4@100 for 100 past the threshold")
    }
}

/// `cluster scale ENDPOINT`.
pub async fn scale(global: &GlobalArgs, args: &ScaleArgs) -> Result<()> {
    let (access, _) = ClusterAccess::find(global)?;
    let client = access.connect().await?;
    let name = args.endpoint.as_str();
    let step_policy = match &args.alarm {
        Some(alarm) => Some(args.build_step_policy(&client, alarm).await?),
        None => None,
    };

    let is_change = args.replicas.is_some() || args.off || step_policy.is_some();
    let endpoint = match is_change || args.track.is_some() || args.remove.is_some() {
        true => {
            client
                .update::<Endpoint, CliError>(name, |it| {
                    args.apply_changes(it, step_policy.clone())
                })
                .await?
        }
        false => client.record::<Endpoint>(name).await?,
    };

    print_scaling(global, &client, &endpoint, args.selected_variant(&endpoint)?).await
}

impl ScaleArgs {
    fn selected_variant<'a>(&self, endpoint: &'a EndpointRecord) -> Result<&'a Variant> {
        let variants = endpoint.status.newest_variants();
        let variant = variants
            .iter()
            .find(|it| self.variant.as_ref().is_none_or(|name| it.spec.name == *name));
        variant.ok_or_else(|| {
            let names: Vec<&str> = variants.iter().map(|it| it.spec.name.as_str()).collect();
            CliError::usage(match names.is_empty() {
                true => {
                    format!("endpoint `{}` has no variant: {}", endpoint.id, endpoint.status.reason)
                }
                false => format!(
                    "endpoint `{}` has no such variant: expected one of {}",
                    endpoint.id,
                    names.join(", ")
                ),
            })
        })
    }

    fn cooldown_secs(&self) -> u32 {
        self.cooldown.map_or(60, |span| span.0.as_secs().try_into().unwrap_or(u32::MAX))
    }

    fn apply_changes(
        &self,
        endpoint: &mut EndpointRecord,
        step_policy: Option<StepPolicy>,
    ) -> Result<()> {
        let variant = self.selected_variant(endpoint)?.clone();
        let variant_name = &variant.spec.name;
        let serving = &variant.spec.serving;
        let existing_scaling = endpoint.spec.scaling.remove(variant_name);
        if self.off {
            return Ok(());
        }

        let limits = self.replicas.map(|count| match count {
            ReplicaCount::Fixed(count) => (count.get(), count.get()),
            ReplicaCount::Range { min, max } => (min, max),
        });
        let is_scheduled = self.cron.is_some() || self.at.is_some();
        if existing_scaling.is_none() && limits.is_none() && self.remove.is_none() {
            return Err(CliError::usage(format!(
                "endpoint `{}` has no replica range: add one, such as --replicas 1..4",
                endpoint.id
            )));
        }

        let current_replicas =
            serving.serverless.as_ref().map_or(variant.spec.replicas, |it| it.provisioned);
        let mut scaling = existing_scaling.unwrap_or(ScalingConfig {
            min: current_replicas,
            max: current_replicas,
            ..ScalingConfig::default()
        });
        match limits {
            Some((min, max)) if is_scheduled => {
                let cron = self.cron.clone();
                let at = self.at.clone();
                let zone = self.time_zone.clone();
                let name = self.name.clone().or(cron.clone()).or(at.clone()).unwrap_or_default();
                scaling.schedule.retain(|other| other.name != name);
                let min = Some(min);
                let max = Some(max);
                scaling.schedule.push(ScheduledAction {
                    name,
                    cron,
                    at,
                    zone,
                    min,
                    max,
                    ..ScheduledAction::default()
                });
            }
            Some((min, max)) => scaling.set_limits(min, max),
            None => {}
        }

        if let Some((metric, target)) = self.track.as_ref().zip(self.target) {
            let title = endpoint.spec.title.as_ref().unwrap_or(&endpoint.id);
            let mut policy =
                TargetPolicy::new(self.resolve_metric(metric, title, variant_name)?, target);
            policy.name = self.name.clone().unwrap_or(policy.name);
            policy.out_cooldown = self.cooldown_secs();
            policy.in_cooldown = self.cooldown_secs();
            if !target.is_finite() {
                return Err(CliError::usage(format!(
                    "--target is {target}: expected a number above 0"
                )));
            }
            scaling.set_target_policy(policy);
        } else if let Some(policy) = step_policy {
            scaling.remove_policy(&policy.name);
            scaling.steps.push(policy);
        } else if let Some(rule) = &self.remove {
            let removed_scheduled_action =
                scaling.schedule.extract_if(.., |it| it.name == *rule).count() > 0;
            if !(scaling.remove_policy(rule) || removed_scheduled_action) {
                let id = &endpoint.id;
                let message = format!(
                    "endpoint `{id}` has no rule `{}`: `cluster scale {id}` lists them",
                    output::sanitize(rule)
                );
                return Err(CliError::usage(message));
            }
        } else if limits.is_some_and(|(min, max)| min < max) {
            scaling.ensure_default_policy(serving);
        }

        endpoint.spec.scaling.insert(variant_name.clone(), scaling);
        Ok(())
    }

    fn resolve_metric(&self, name: &str, endpoint: &str, variant: &str) -> Result<TrackedMetric> {
        let builtin_metrics = [
            TrackedMetric::Requests,
            TrackedMetric::Concurrency,
            TrackedMetric::Backlog,
            TrackedMetric::Utilization,
        ];
        let metric =
            match (&self.namespace, builtin_metrics.into_iter().find(|it| it.name() == name)) {
                (None, Some(_)) if self.statistic.is_some() => {
                    return Err(CliError::usage(format!(
                        "`{name}` has no statistics: omit --statistic"
                    )));
                }
                (None, Some(builtin_metric)) => return Ok(builtin_metric),
                (None, None) => {
                    let endpoint_metric = statistics::endpoint_metric_names()
                        .find(|(_, metric_name)| *metric_name == name);
                    let (namespace, _) = endpoint_metric.ok_or_else(|| {
                        let mut names = vec!["requests", "concurrency", "backlog", "utilization"];
                        names.extend(statistics::endpoint_metric_names().map(|(_, name)| name));
                        CliError::usage(api::document::unknown_name_message(
                            "metric",
                            &output::sanitize(name),
                            &names,
                        ))
                    })?;
                    let dimensions = [
                        (alarm::Metric::ENDPOINT_DIMENSION, endpoint),
                        (alarm::Metric::VARIANT_DIMENSION, variant),
                    ];
                    alarm::Metric::new(namespace, name, &dimensions)
                }
                (Some(namespace), _) => alarm::Metric {
                    dimensions: self.dimension.iter().cloned().collect(),
                    ..alarm::Metric::new(namespace, name, &[])
                },
            };

        Ok(TrackedMetric::Custom(CustomMetric {
            metric,
            statistic: self.statistic.unwrap_or(Statistic::Average),
        }))
    }

    async fn build_step_policy(&self, client: &ClusterClient, alarm: &str) -> Result<StepPolicy> {
        let alarm = client.record::<Alarm>(alarm::name_from_title(alarm).as_str()).await?;
        let comparison = alarm.spec.rule.map(|rule| rule.comparison);
        let fires_below_threshold =
            matches!(comparison, Some(Comparison::Below | Comparison::AtMost));

        let mut sorted_steps = self.add.clone();
        sorted_steps.sort_by(|a, b| a.distance.total_cmp(&b.distance));
        let is_percent = sorted_steps.iter().any(|it| it.is_percent);
        if sorted_steps.iter().any(|it| it.is_percent != is_percent) {
            return Err(CliError::usage(
                "--add mixes numbers and percentages: use only one of them",
            ));
        }

        // Step bounds are offsets from the alarm threshold. Each step ends where the next one
        // begins.
        let threshold_offset = |step_arg: &ScalingStepArg| {
            (step_arg.distance > 0.0).then_some(if fires_below_threshold {
                -step_arg.distance
            } else {
                step_arg.distance
            })
        };
        let build_step = |(index, step_arg): (usize, &ScalingStepArg)| {
            let near_bound = threshold_offset(step_arg);
            let far_bound = sorted_steps.get(index + 1).and_then(threshold_offset);
            let (lower, upper) = if fires_below_threshold {
                (far_bound, near_bound)
            } else {
                (near_bound, far_bound)
            };
            StepAdjustment { lower, upper, amount: step_arg.amount }
        };

        Ok(StepPolicy {
            name: self.name.clone().unwrap_or(alarm.id.clone()),
            alarm: Some(alarm.id),
            adjustment: if is_percent { AdjustmentType::Percent } else { AdjustmentType::Change },
            steps: sorted_steps.iter().enumerate().map(build_step).collect(),
            cooldown: self.cooldown_secs(),
            ..StepPolicy::default()
        })
    }
}

async fn print_scaling(
    global: &GlobalArgs,
    client: &ClusterClient,
    endpoint: &EndpointRecord,
    variant: &Variant,
) -> Result<()> {
    let replicas = client.replicas(&variant.workload).await.optional()?;
    let status = replicas.map(|it| it.status).unwrap_or_default();
    let spec = &variant.spec;
    let usage = VariantUsage::from_status(&status);
    let scaling = endpoint.spec.scaling.get(&spec.name);

    if global.json {
        let limits = scaling.map(|it| it.limits(&variant.scaling_state));
        output::print_json(&json!({
            "endpoint": endpoint.id,
            "variant": spec.name,
            "replicas": spec.replicas,
            "ready": status.ready_replicas().count(),
            "min": limits.map(|(min, _)| min),
            "max": limits.map(|(_, max)| max),
            "serverless": spec.serving.serverless,
            "scaling": scaling,
            "problem": variant.scaling_state.problem,
            "activities": variant.scaling_state.activities,
            "usage": usage,
        }));
        return Ok(());
    }

    let readiness =
        format!("{} of {} replicas are ready", status.ready_replicas().count(), spec.replicas);
    let mut details = vec![("Variant", spec.name.clone()), ("Now", readiness)];
    details.extend(variant.scaling_details(&endpoint.spec));
    details.extend(spec.serving.serverless.as_ref().map(|_| ("Cost", usage.to_string())));
    let details = details.into_iter().map(|(name, text)| vec![name.to_lowercase(), text]);
    let rules = scaling.into_iter().flat_map(ScalingConfig::describe_rules);
    let rules = rules.map(|(name, text)| vec![format!("rule `{name}`"), text]);
    let recent_changes = variant.scaling_state.activities.iter().rev().take(5);
    let recent_changes = recent_changes.map(|activity| {
        vec![
            format_ago(activity.time_ms),
            format!("from {} to {}: {}", activity.from, activity.to, activity.cause),
        ]
    });

    output::print_rows(details.chain(rules).chain(recent_changes).collect());
    Ok(())
}
