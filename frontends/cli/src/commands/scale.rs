//! `cluster scale`: shows and changes an endpoint's autoscaling, which follows metric targets,
//! alarms or a schedule.

use std::str::FromStr;

use api::Name;
use api::shown::ago;
use api::units::Span;
use clap::{ArgGroup, Args};
use client::{ClusterClient, Optional, statistics};
use coordinator_core::kinds::alarm::{self, Alarm, Comparison, Statistic};
use coordinator_core::kinds::endpoint::{
    Adjustment, Count, CustomMetric, Endpoint, EndpointRecord, Metric, Policy, Scaling, Scheduled,
    Step, StepPolicy, Usage, Variant,
};
use serde_json::json;

use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::output;

/// Arguments of `cluster scale`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rule").args(["track", "alarm", "cron", "at", "remove", "off"]))]
#[command(group = ArgGroup::new("when").args(["cron", "at"]).requires("replicas"))]
#[command(group = ArgGroup::new("policy").args(["track", "alarm"]))]
pub struct Scale {
    /// The endpoint.
    endpoint: Name,
    /// The endpoint variant [default: the first one].
    #[arg(long, value_name = "NAME")]
    variant: Option<String>,
    /// The replica range, as MIN..MAX or one number. With --cron or --at, it applies from that time
    /// on. For a serverless endpoint, it counts provisioned replicas.
    #[arg(long, conflicts_with = "off")]
    replicas: Option<Count>,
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
    #[arg(long, value_name = "NAME=VALUE", requires = "namespace", value_parser = pair)]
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
    add: Vec<Amount>,
    /// The time between two steps of this policy [default: 1m].
    #[arg(long, value_name = "TIME", requires = "policy")]
    cooldown: Option<Span>,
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

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

/// One `--add` value: the replica change once the metric is `distance` past the alarm threshold.
#[derive(Clone, Copy, Debug)]
struct Amount {
    amount: i32,
    is_percent: bool,
    distance: f64,
}

impl FromStr for Amount {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (amount, distance) = text.split_once('@').unwrap_or((text, "0"));
        let (is_percent, amount) =
            (amount.ends_with('%'), amount.trim_end_matches('%').parse().ok());
        let distance = distance.parse().ok().filter(|it: &f64| it.is_finite() && *it >= 0.0);
        let found =
            amount.zip(distance).map(|(amount, distance)| Self { amount, is_percent, distance });
        found.ok_or("expected a number such as 2, -1 or 50%, or 4@100 for 100 past the threshold")
    }
}

/// `cluster scale ENDPOINT`.
pub async fn scale(global: &Global, args: &Scale) -> Result<()> {
    let (access, _) = Access::find(global)?;
    let client = access.connect().await?;
    let name = args.endpoint.as_str();
    let steps = match &args.alarm {
        Some(alarm) => Some(args.steps(&client, alarm).await?),
        None => None,
    };

    let is_change = args.replicas.is_some() || args.off || steps.is_some();
    let endpoint = match is_change || args.track.is_some() || args.remove.is_some() {
        true => {
            client.update::<Endpoint, CliError>(name, |it| args.change(it, steps.clone())).await?
        }
        false => client.record::<Endpoint>(name).await?,
    };

    show(global, &client, &endpoint, args.variant_of(&endpoint)?).await
}

impl Scale {
    fn variant_of<'a>(&self, endpoint: &'a EndpointRecord) -> Result<&'a Variant> {
        let all = endpoint.status.newest_variants();
        let found =
            all.iter().find(|it| self.variant.as_ref().is_none_or(|name| it.spec.name == *name));
        found.ok_or_else(|| {
            let names: Vec<&str> = all.iter().map(|it| it.spec.name.as_str()).collect();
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

    fn cooldown(&self) -> u32 {
        self.cooldown.map_or(60, |span| span.0.as_secs().try_into().unwrap_or(u32::MAX))
    }

    fn change(&self, endpoint: &mut EndpointRecord, steps: Option<StepPolicy>) -> Result<()> {
        let variant = self.variant_of(endpoint)?.clone();
        let (name, serving) = (&variant.spec.name, &variant.spec.serving);
        let known = endpoint.spec.scaling.remove(name);
        if self.off {
            return Ok(());
        }

        let limits = self.replicas.map(|count| match count {
            Count::Fixed(count) => (count.get(), count.get()),
            Count::Range { min, max } => (min, max),
        });
        let is_scheduled = self.cron.is_some() || self.at.is_some();
        if known.is_none() && limits.is_none() && self.remove.is_none() {
            return Err(CliError::usage(format!(
                "endpoint `{}` has no range of replicas: add one, such as --replicas 1..4",
                endpoint.id
            )));
        }

        let now = serving.serverless.as_ref().map_or(variant.spec.replicas, |it| it.provisioned);
        let mut scaling = known.unwrap_or(Scaling { min: now, max: now, ..Scaling::default() });
        match limits {
            Some((min, max)) if is_scheduled => {
                let (cron, at, zone) = (self.cron.clone(), self.at.clone(), self.time_zone.clone());
                let name = self.name.clone().or(cron.clone()).or(at.clone()).unwrap_or_default();
                scaling.schedule.retain(|other| other.name != name);
                let (min, max) = (Some(min), Some(max));
                scaling.schedule.push(Scheduled {
                    name,
                    cron,
                    at,
                    zone,
                    min,
                    max,
                    ..Scheduled::default()
                });
            }
            Some((min, max)) => scaling.set_limits(min, max),
            None => {}
        }

        if let Some((metric, target)) = self.track.as_ref().zip(self.target) {
            let title = endpoint.spec.title.as_ref().unwrap_or(&endpoint.id);
            let mut policy = Policy::new(self.metric(metric, title, name)?, target);
            policy.name = self.name.clone().unwrap_or(policy.name);
            (policy.out_cooldown, policy.in_cooldown) = (self.cooldown(), self.cooldown());
            if !target.is_finite() {
                return Err(CliError::usage(format!(
                    "--target is {target}: expected a number above 0"
                )));
            }
            scaling.track(policy);
        } else if let Some(policy) = steps {
            scaling.remove_policy(&policy.name);
            scaling.steps.push(policy);
        } else if let Some(rule) = &self.remove {
            let is_action = scaling.schedule.extract_if(.., |it| it.name == *rule).count() > 0;
            if !(scaling.remove_policy(rule) || is_action) {
                let id = &endpoint.id;
                let text = format!(
                    "endpoint `{id}` has no rule `{}`: `cluster scale {id}` lists them",
                    output::cell(rule)
                );
                return Err(CliError::usage(text));
            }
        } else if limits.is_some_and(|(min, max)| min < max) {
            scaling.follow_load(serving);
        }

        endpoint.spec.scaling.insert(name.clone(), scaling);
        Ok(())
    }

    fn metric(&self, name: &str, endpoint: &str, variant: &str) -> Result<Metric> {
        let own = [Metric::Requests, Metric::Concurrency, Metric::Backlog, Metric::Utilization];
        let metric = match (&self.namespace, own.into_iter().find(|it| it.name() == name)) {
            (None, Some(_)) if self.statistic.is_some() => {
                return Err(CliError::usage(format!(
                    "`{name}` has no statistics: leave out --statistic"
                )));
            }
            (None, Some(own)) => return Ok(own),
            (None, None) => {
                let found = statistics::of_endpoints().find(|(_, known)| *known == name);
                let (namespace, _) = found.ok_or_else(|| {
                    let mut names = vec!["requests", "concurrency", "backlog", "utilization"];
                    names.extend(statistics::of_endpoints().map(|(_, name)| name));
                    CliError::usage(api::document::unknown("metric", &output::cell(name), &names))
                })?;
                let of = [(alarm::Metric::ENDPOINT, endpoint), (alarm::Metric::VARIANT, variant)];
                alarm::Metric::new(namespace, name, &of)
            }
            (Some(namespace), _) => alarm::Metric {
                dimensions: self.dimension.iter().cloned().collect(),
                ..alarm::Metric::new(namespace, name, &[])
            },
        };

        Ok(Metric::Custom(CustomMetric {
            metric,
            statistic: self.statistic.unwrap_or(Statistic::Average),
        }))
    }

    async fn steps(&self, client: &ClusterClient, alarm: &str) -> Result<StepPolicy> {
        let alarm = client.record::<Alarm>(alarm::name_of(alarm).as_str()).await?;
        let comparison = alarm.spec.rule.map(|rule| rule.comparison);
        let is_below = matches!(comparison, Some(Comparison::Below | Comparison::AtMost));

        let mut all = self.add.clone();
        all.sort_by(|a, b| a.distance.total_cmp(&b.distance));
        let is_percent = all.iter().any(|it| it.is_percent);
        if all.iter().any(|it| it.is_percent != is_percent) {
            return Err(CliError::usage("--add has numbers and percentages: use only one of them"));
        }

        let bound = |it: &Amount| {
            (it.distance > 0.0).then_some(if is_below { -it.distance } else { it.distance })
        };
        let step = |(place, it): (usize, &Amount)| {
            let (near, far) = (bound(it), all.get(place + 1).and_then(bound));
            let (lower, upper) = if is_below { (far, near) } else { (near, far) };
            Step { lower, upper, amount: it.amount }
        };

        Ok(StepPolicy {
            name: self.name.clone().unwrap_or(alarm.id.clone()),
            alarm: Some(alarm.id),
            adjustment: if is_percent { Adjustment::Percent } else { Adjustment::Change },
            steps: all.iter().enumerate().map(step).collect(),
            cooldown: self.cooldown(),
            ..StepPolicy::default()
        })
    }
}

async fn show(
    global: &Global,
    client: &ClusterClient,
    endpoint: &EndpointRecord,
    variant: &Variant,
) -> Result<()> {
    let replicas = client.replicas(&variant.workload).await.optional()?;
    let status = replicas.map(|it| it.status).unwrap_or_default();
    let (spec, usage) = (&variant.spec, Usage::of(&status));
    let scaling = endpoint.spec.scaling.get(&spec.name);

    if global.json {
        let limits = scaling.map(|it| it.limits(&variant.trend));
        output::json(&json!({
            "endpoint": endpoint.id,
            "variant": spec.name,
            "replicas": spec.replicas,
            "ready": status.ready_replicas().count(),
            "min": limits.map(|(min, _)| min),
            "max": limits.map(|(_, max)| max),
            "serverless": spec.serving.serverless,
            "scaling": scaling,
            "problem": variant.trend.problem,
            "activities": variant.trend.activities,
            "usage": usage,
        }));
        return Ok(());
    }

    let now =
        format!("{} of {} replicas are ready", status.ready_replicas().count(), spec.replicas);
    let mut facts = vec![("Variant", spec.name.clone()), ("Now", now)];
    facts.extend(variant.scaling_facts(&endpoint.spec));
    facts.extend(spec.serving.serverless.as_ref().map(|_| ("Cost", usage.to_string())));
    let facts = facts.into_iter().map(|(name, text)| vec![name.to_lowercase(), text]);
    let rules = scaling.into_iter().flat_map(Scaling::rules);
    let rules = rules.map(|(name, text)| vec![format!("rule `{name}`"), text]);
    let changes = variant.trend.activities.iter().rev().take(5);
    let changes = changes
        .map(|it| vec![ago(it.time_ms), format!("from {} to {}: {}", it.from, it.to, it.cause)]);

    output::rows(facts.chain(rules).chain(changes).collect());
    Ok(())
}
