//! Target-tracking autoscaling: picks the replica count that keeps a metric near a target value.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::signals::CustomMetric;
use super::{ScalingConfig, ScalingState};

/// The window over which requests are counted. Also the minimum time that load must stay low before
/// scaling in.
pub(super) const WINDOW_MS: u64 = 60_000;

/// The metric that a scaling policy tracks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrackedMetric {
    /// Requests per replica and minute.
    #[default]
    Requests,
    /// Concurrent requests per replica.
    Concurrency,
    /// Queued requests per replica.
    Backlog,
    /// The share of the provisioned concurrency that is used, from 0 to 1.
    Utilization,
    /// A metric that falls in proportion if replicas are added.
    Custom(CustomMetric),
}

impl TrackedMetric {
    /// Returns the default name for a policy that tracks this metric.
    pub fn name(&self) -> &str {
        match self {
            Self::Requests => "requests",
            Self::Concurrency => "concurrency",
            Self::Backlog => "backlog",
            Self::Utilization => "utilization",
            Self::Custom(custom) => &custom.metric.name,
        }
    }
}

/// Keeps a metric near a target. The defaults are those of `cluster deploy`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TargetPolicy {
    /// The policy name.
    pub name: String,
    /// The metric to track.
    pub metric: TrackedMetric,
    /// The value that the metric should have.
    pub target: f64,
    /// Minimum seconds between two scale-out steps.
    pub out_cooldown: u32,
    /// Seconds that load must stay low before scaling in. Values below one minute count as one
    /// minute.
    pub in_cooldown: u32,
    /// Whether scale-in is disabled for this policy.
    #[serde(rename = "only_grows")]
    pub disable_scale_in: bool,
    /// The metric as given in the Application Auto Scaling request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
    /// The creation time, set by the leader.
    pub created_ms: Option<u64>,
}

impl Default for TargetPolicy {
    fn default() -> Self {
        // The target is low on purpose. Callers that wait for each response send only as fast as a
        // replica responds. A target above that throughput would never be exceeded, so no replica
        // would be added.
        Self::new(TrackedMetric::Requests, 120.0)
    }
}

impl TargetPolicy {
    /// Creates a policy named after its metric.
    pub fn new(metric: TrackedMetric, target: f64) -> Self {
        Self {
            name: metric.name().to_owned(),
            metric,
            target,
            out_cooldown: 60,
            in_cooldown: 60,
            disable_scale_in: false,
            request: None,
            created_ms: None,
        }
    }
}

impl fmt::Display for TargetPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = self.target;
        match &self.metric {
            TrackedMetric::Requests => write!(f, "{target} requests per minute per replica"),
            TrackedMetric::Concurrency => write!(f, "{target} concurrent requests per replica"),
            TrackedMetric::Backlog => write!(f, "a backlog of {target} per replica"),
            TrackedMetric::Utilization => {
                write!(f, "{target} of the provisioned concurrency in use")
            }
            TrackedMetric::Custom(custom) => write!(f, "{custom} at {target}"),
        }
    }
}

/// The policy that needs the most replicas, and that replica count clamped to the scaling limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaRequirement<'a> {
    pub(super) policy: &'a TargetPolicy,
    pub(super) replicas: u32,
}

/// Returns the new replica count.
///
/// Request counts are complete only from `counted_since_ms` on, so earlier time must not be
/// mistaken for low load.
pub(super) fn track_target(
    scaling: &ScalingConfig,
    state: &mut ScalingState,
    replicas: u32,
    requirement: ReplicaRequirement<'_>,
    counted_since_ms: u64,
    now_ms: u64,
) -> u32 {
    let needed = requirement.replicas;
    let age = |time_ms| now_ms.saturating_sub(time_ms);
    let low_load = state.low_load.take().filter(|(since, _)| *since >= counted_since_ms);

    if needed > replicas && !scaling.scale_out_suspended {
        let cooldown = u64::from(requirement.policy.out_cooldown) * 1000;
        let is_custom = matches!(requirement.policy.metric, TrackedMetric::Custom(_));
        match state.scaled_out_ms.map(age) {
            // The custom metric still reflects the previous, smaller replica count.
            Some(..=WINDOW_MS) if is_custom => return replicas,
            // A load increase takes a minute to show in full. Until then, further replicas count as
            // part of the same step.
            Some(..=WINDOW_MS) => {}
            Some(age) if age < cooldown => return replicas,
            _ => state.scaled_out_ms = Some(now_ms),
        }
        return needed;
    }

    let scale_in_policies = scaling.policies.iter().filter(|policy| !policy.disable_scale_in);
    let cooldown = scale_in_policies.map(|policy| u64::from(policy.in_cooldown) * 1000).max();
    if let Some(cooldown) = cooldown.filter(|_| !scaling.scale_in_suspended)
        && needed < replicas
        && age(counted_since_ms) >= WINDOW_MS
    {
        let (since, peak_needed) = low_load
            .map_or((now_ms, needed), |(since, peak_needed)| (since, peak_needed.max(needed)));
        if age(since) >= WINDOW_MS.max(cooldown) {
            return peak_needed.min(replicas);
        }
        state.low_load = Some((since, peak_needed));
    }

    replicas
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scaling() -> ScalingConfig {
        let policy =
            TargetPolicy { out_cooldown: 300, in_cooldown: 300, ..TargetPolicy::default() };
        ScalingConfig { policies: vec![policy], ..ScalingConfig::default() }
    }

    fn decide(
        config: &ScalingConfig,
        state: &mut ScalingState,
        replicas: u32,
        needed: u32,
        second: u64,
    ) -> u32 {
        let requirement = ReplicaRequirement { policy: &config.policies[0], replicas: needed };
        track_target(config, state, replicas, requirement, 0, second * 1000)
    }

    #[test]
    fn replicas_follow_the_load() {
        let mut state = ScalingState::default();
        let mut replicas = 1;
        for (second, needed, expected, description) in [
            (0, 1, 1, "the target is met"),
            (1, 2, 2, "it is exceeded"),
            (30, 3, 3, "the same step goes on"),
            (100, 5, 3, "cooldown"),
            (301, 5, 5, "the next step"),
            (400, 1, 5, "a quiet time begins"),
            (500, 5, 5, "and ends"),
            (600, 1, 5, "another one begins"),
            (700, 2, 5, "too short yet"),
            (900, 1, 2, "enough for its busiest minute"),
            (910, 1, 2, "cooldown"),
            (1210, 1, 1, "quiet for long enough"),
        ] {
            replicas = decide(&scaling(), &mut state, replicas, needed, second);
            assert_eq!(replicas, expected, "after {second} s: {description}");
        }
    }

    #[test]
    fn a_suspended_policy_changes_nothing() {
        let scaling =
            ScalingConfig { scale_in_suspended: true, scale_out_suspended: true, ..scaling() };
        let state = &mut ScalingState::default();
        assert_eq!(decide(&scaling, state, 2, 5, 0), 2);
        assert_eq!([100, 900].map(|second| decide(&scaling, state, 5, 1, second)), [5, 5]);
    }
}
