//! External inputs of the autoscaler: alarms and custom metrics.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::steps::{AlarmBreach, StepPolicy};
use super::tracking::WINDOW_MS;
use crate::decision::Millis;
use crate::kinds::alarm::{
    self, AlarmRecord, AlarmState, Metric, MetricQuery, READ_METRIC, Statistic,
};
use crate::kinds::kind::ReconcilePlan;
use crate::kinds::view::ReconcileView;

/// The time between two readings of a metric.
const READ_INTERVAL_MS: u64 = 10_000;

/// A statistic of any metric over the last minute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CustomMetric {
    /// The metric.
    pub metric: Metric,
    /// The statistic.
    pub statistic: Statistic,
}

impl CustomMetric {
    /// Returns the metric's latest value, which is read by tasks whose names start with `prefix`.
    /// The last finished task stays in the plan, so that its result is available while the next one
    /// runs.
    pub(super) fn latest_value(
        &self,
        view: &ReconcileView<'_>,
        prefix: &str,
        plan: &mut ReconcilePlan,
    ) -> Result<Option<f64>, String> {
        let task_name = |time: u64| format!("{prefix}{time}");
        let task_times =
            || view.task_names().filter_map(|task| task.strip_prefix(prefix)?.parse::<u64>().ok());
        let last_finished =
            task_times().filter(|time| view.task_result(&task_name(*time)).is_some()).max();
        let is_current = |time: &u64| {
            Some(*time) != last_finished || view.now.since(Millis(*time)) < READ_INTERVAL_MS
        };
        let newest = task_times().max().filter(is_current).unwrap_or(view.now.0);

        for time in last_finished
            .filter(|last_finished| *last_finished != newest)
            .into_iter()
            .chain([newest])
        {
            let metric = self.metric.clone();
            let seconds = WINDOW_MS / 1000;
            plan.tasks.push(
                MetricQuery::latest(metric, self.statistic, seconds, Millis(time))
                    .into_task(task_name(time)),
            );
        }

        let Some(result) =
            last_finished.and_then(|time| READ_METRIC.result(view, &task_name(time)))
        else {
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
    /// Returns whether `arn` identifies this policy on the given endpoint and variant.
    pub fn has_arn(&self, arn: &str, endpoint: &str, variant: &str) -> bool {
        let names = arn.split_once(":resource/sagemaker/endpoint/").and_then(|(_, rest)| {
            let (resource_name, rest) = rest.split_once("/variant/")?;
            Some((resource_name, rest.split_once(":policyName/")?))
        });

        // An inference component has only one variant, so its ARN omits the variant name.
        let names = names.or_else(|| {
            let (_, rest) = arn.split_once(":resource/sagemaker/inference-component/")?;
            rest.split_once(":policyName/")
                .map(|(resource_name, policy)| (resource_name, (variant, policy)))
        });

        names.is_some_and(|(resource_name, names)| {
            crate::full_name::is_same_name(resource_name.to_lowercase(), endpoint.to_lowercase())
                && names == (variant, self.name.as_str())
        })
    }

    /// Returns the breach if the alarm triggers this policy now. A manually set alarm counts as
    /// exactly at its threshold.
    pub(super) fn find_breach(
        &self,
        alarm: &AlarmRecord,
        endpoint: &str,
        variant: &str,
    ) -> Option<AlarmBreach> {
        let spec = &alarm.spec;
        let status = &alarm.status;
        let is_own_alarm_raised =
            self.alarm.as_ref().is_some_and(|it| crate::full_name::is_same_name(it, &alarm.id))
                && status.state == AlarmState::Alarm;
        let is_alarm_action = spec
            .actions
            .for_state(status.state)
            .iter()
            .any(|arn| self.has_arn(arn, endpoint, variant));
        let threshold_offset =
            status.value.zip(spec.rule.as_ref()).map(|(value, rule)| value - rule.threshold);

        (is_alarm_action || is_own_alarm_raised).then(|| AlarmBreach {
            alarm: alarm::display_title(alarm).to_owned(),
            threshold_offset: threshold_offset.unwrap_or_default(),
            since_ms: status.changed_ms,
        })
    }
}
