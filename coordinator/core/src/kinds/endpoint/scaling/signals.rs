//! What the autoscaler learns from alarms, and from metrics other than its own.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::steps::{Breach, StepPolicy};
use super::tracking::WINDOW_MS;
use crate::decision::Millis;
use crate::kinds::alarm::{self, AlarmRecord, Metric, READ, Reading, State, Statistic};
use crate::kinds::kind::Plan;
use crate::kinds::view::View;

/// The time between two readings of a metric.
const READ_MS: u64 = 10_000;

/// A statistic of the last minute of any metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CustomMetric {
    /// The metric.
    pub metric: Metric,
    /// The statistic.
    pub statistic: Statistic,
}

impl CustomMetric {
    /// Its latest value, if it has one. It is read by tasks whose names begin with `prefix`. The last one that has ended
    /// stays in the plan, so that its result is known while the next one runs.
    pub(super) fn value(
        &self,
        view: &View<'_>,
        prefix: &str,
        plan: &mut Plan,
    ) -> Result<Option<f64>, String> {
        let name = |time: u64| format!("{prefix}{time}");
        let times =
            || view.tasks().filter_map(|task| task.strip_prefix(prefix)?.parse::<u64>().ok());
        let ended = times().filter(|time| view.result(&name(*time)).is_some()).max();
        let is_current =
            |time: &u64| Some(*time) != ended || view.now.since(Millis(*time)) < READ_MS;
        let newest = times().max().filter(is_current).unwrap_or(view.now.0);
        for time in ended.filter(|ended| *ended != newest).into_iter().chain([newest]) {
            let (metric, seconds) = (self.metric.clone(), WINDOW_MS / 1000);
            plan.tasks.push(
                Reading::latest(metric, self.statistic, seconds, Millis(time)).task(name(time)),
            );
        }
        let Some(result) = ended.and_then(|time| READ.result(view, &name(time))) else {
            return Ok(None);
        };
        Ok(result?.pop().flatten().map(|point| point.value))
    }
}

impl fmt::Display for CustomMetric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.statistic, self.metric)
    }
}

impl StepPolicy {
    /// Whether an action of an alarm is the ARN of this policy. `of`: its endpoint and its variant.
    pub fn has_arn(&self, arn: &str, (endpoint, variant): (&str, &str)) -> bool {
        let names = arn.split_once(":resource/sagemaker/endpoint/").and_then(|(_, rest)| {
            let (title, rest) = rest.split_once("/variant/")?;
            Some((title, rest.split_once(":policyName/")?))
        });
        // A component has only one variant.
        let names = names.or_else(|| {
            let (_, rest) = arn.split_once(":resource/sagemaker/inference-component/")?;
            rest.split_once(":policyName/").map(|(title, policy)| (title, (variant, policy)))
        });
        names.is_some_and(|(title, names)| {
            crate::full_name::same(title.to_lowercase(), endpoint.to_lowercase())
                && names == (variant, self.name.as_str())
        })
    }

    /// The alarm, if it starts this policy now. One that was set by hand is at its threshold.
    pub(super) fn breach(&self, alarm: &AlarmRecord, of: (&str, &str)) -> Option<Breach> {
        let (spec, status) = (&alarm.spec, &alarm.status);
        let is_named = self.alarm.as_ref().is_some_and(|it| crate::full_name::same(it, &alarm.id))
            && status.state == State::Alarm;
        let acts = spec.actions.of(status.state).iter().any(|arn| self.has_arn(arn, of));
        let by = status.value.zip(spec.rule.as_ref()).map(|(value, rule)| value - rule.threshold);
        (acts || is_named).then(|| Breach {
            alarm: alarm::title(alarm).to_owned(),
            by: by.unwrap_or_default(),
            since_ms: status.changed_ms,
        })
    }
}
