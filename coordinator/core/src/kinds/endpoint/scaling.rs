//! The settings and state of the endpoint autoscaler. Each variant (one model with its replicas) is
//! scaled separately. `scaling/decide.rs` chooses the number of replicas.

mod check;
mod decide;
mod scheduled;
mod signals;
mod steps;
mod tracking;

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use api::spec::serving::ServingOptions;
use serde::{Deserialize, Deserializer, Serialize};

pub(super) use self::check::{admit, apply_deploy_options, prepare_variant, validate_variant};
pub(super) use self::decide::{scale, wake_idle_variants};
pub use self::scheduled::ScheduledAction;
pub use self::signals::CustomMetric;
pub use self::steps::{AdjustmentType, StepAdjustment, StepPolicy};
pub use self::tracking::{TargetPolicy, TrackedMetric};
use super::record::{EndpointSpec, Variant};

/// Number of scaling activities retained per variant.
const MAX_ACTIVITIES: usize = 20;

/// The scaling limits and policies of a variant. For a serverless variant, they apply to the
/// provisioned replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScalingConfig {
    /// Minimum number of replicas. With 0, the last replica stops when it is idle.
    pub min: u32,
    /// Maximum number of replicas.
    pub max: u32,
    /// When a user last set the limits. The leader fills it in.
    #[serde(rename = "limited_ms")]
    pub limits_set_ms: Option<u64>,
    /// The policies may not remove replicas for now.
    #[serde(rename = "in_suspended")]
    pub scale_in_suspended: bool,
    /// The policies may not add replicas for now.
    #[serde(rename = "out_suspended")]
    pub scale_out_suspended: bool,
    /// The scheduled actions are skipped for now.
    pub schedule_suspended: bool,
    /// The target tracking policies. The one that needs the most replicas wins.
    #[serde(alias = "policy", deserialize_with = "one_or_many")]
    pub policies: Vec<TargetPolicy>,
    /// The step policies, which alarms trigger.
    pub steps: Vec<StepPolicy>,
    /// The scheduled actions, which change the limits at certain times.
    pub schedule: Vec<ScheduledAction>,
    /// When these settings were created. The leader fills it in.
    pub created_ms: Option<u64>,
    /// The tags of the scalable target in Application Auto Scaling's API.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
}

/// Deserializes a list of policies, or the single optional policy of older records.
fn one_or_many<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<TargetPolicy>, D::Error> {
    let policies = match serde_json::Value::deserialize(deserializer)? {
        array @ serde_json::Value::Array(_) => api::json::convert(&array),
        single => api::json::convert::<Option<_>>(&single).map(Vec::from_iter),
    };
    policies.map_err(serde::de::Error::custom)
}

/// The autoscaler's state for a variant, which changes on scaling decisions rather than on each
/// request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScalingState {
    /// When a target tracking policy last added replicas.
    #[serde(rename = "grown_ms")]
    pub(super) scaled_out_ms: Option<u64>,
    /// While fewer replicas would be enough: (when this period started in ms, the highest replica
    /// count needed since).
    #[serde(rename = "low")]
    pub(super) low_load: Option<(u64, u32)>,
    /// The last step that an alarm triggered: (its time in ms, the replica count before the step).
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stepped")]
    last_alarm_step: Option<(u64, u32)>,
    /// The time of the last scheduled action, and the minimum and maximum replicas that it set.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "scheduled")]
    scheduled_limits: Option<(u64, u32, u32)>,
    /// The provisioned replicas that the policies have chosen for a serverless variant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provisioned: Option<u32>,
    /// Why a policy cannot work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The latest changes, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub activities: Vec<ScalingActivity>,
}

/// A change of the number of replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScalingActivity {
    /// When the replica count changed.
    pub time_ms: u64,
    /// The previous replica count.
    pub from: u32,
    /// The new replica count.
    pub to: u32,
    /// The reason for the change.
    pub cause: String,
}

impl ScalingState {
    fn record_activity(&mut self, activity: ScalingActivity) {
        self.activities.push(activity);
        self.activities.drain(..self.activities.len().saturating_sub(MAX_ACTIVITIES));
    }
}

impl ScalingConfig {
    /// Returns the minimum and maximum replicas, as set by a user or a scheduled action, whichever
    /// came last.
    pub fn limits(&self, state: &ScalingState) -> (u32, u32) {
        match state.scheduled_limits {
            Some((time, min, max)) if Some(time) >= self.limits_set_ms => (min, max),
            _ => (self.min, self.max),
        }
    }

    /// Sets the limits on behalf of a user.
    pub fn set_limits(&mut self, min: u32, max: u32) {
        self.min = min;
        self.max = max;
        // The leader fills in the current time when it accepts the spec.
        self.limits_set_ms = None;
    }

    /// Adds the default target for this type of variant, unless it already has a policy.
    pub fn ensure_default_policy(&mut self, serving: &ServingOptions) {
        if self.policies.is_empty() && self.steps.is_empty() {
            self.policies.push(match (&serving.asynchronous, &serving.serverless) {
                // 10 queued requests per replica.
                (Some(_), _) => TargetPolicy::new(TrackedMetric::Backlog, 10.0),
                // 70 % of the provisioned concurrency in use.
                (_, Some(_)) => TargetPolicy::new(TrackedMetric::Utilization, 0.7),
                _ => TargetPolicy::default(),
            });
        }
    }

    /// Adds a target tracking policy, replacing any with the same name or metric.
    pub fn set_target_policy(&mut self, policy: TargetPolicy) {
        self.steps.retain(|other| other.name != policy.name);
        self.policies.retain(|other| other.name != policy.name && other.metric != policy.metric);
        self.policies.push(policy);
    }

    /// Removes the policy with this name, and returns whether it existed.
    pub fn remove_policy(&mut self, name: &str) -> bool {
        let previous_count = self.policies.len() + self.steps.len();
        self.policies.retain(|policy| policy.name != name);
        self.steps.retain(|policy| policy.name != name);
        self.policies.len() + self.steps.len() < previous_count
    }

    /// Returns the name and description of each policy and scheduled action.
    pub fn describe_rules(&self) -> Vec<(&str, String)> {
        let targets = self.policies.iter().map(|it| (it.name.as_str(), it.to_string()));
        let steps = self.steps.iter().map(|it| (it.name.as_str(), it.to_string()));
        let schedule = self.schedule.iter().map(|it| (it.name.as_str(), it.to_string()));
        targets.chain(steps).chain(schedule).collect()
    }
}

impl Variant {
    /// Returns whether the variant's maximum is 0, so that not even a request starts a replica.
    pub fn is_disabled(&self, spec: &EndpointSpec) -> bool {
        let scaling = spec.scaling.get(&self.spec.name);
        self.spec.serving.serverless.is_none()
            && scaling.is_some_and(|scaling| scaling.limits(&self.scaling_state).1 == 0)
    }

    /// Summarizes how the variant is scaled. Returns `None` if its replica count is fixed.
    pub fn scaling_summary(&self, spec: &EndpointSpec) -> Option<String> {
        let limits = spec.scaling.get(&self.spec.name).map(|it| it.limits(&self.scaling_state));
        match self.spec.serving.serverless {
            Some(_) => Some("serverless".into()),
            None => limits.map(|(min, max)| format!("{min}..{max}")),
        }
    }

    /// Describes the variant's scaling in full, as label and value pairs.
    pub fn scaling_details(&self, spec: &EndpointSpec) -> Vec<(&'static str, String)> {
        let serving = &self.spec.serving;
        let mut details = Vec::new();
        let limits = spec.scaling.get(&self.spec.name).map(|it| it.limits(&self.scaling_state));
        let range = limits.map(|(min, max)| format!("{min} to {max}"));

        let min_replicas = if let Some(serverless) = &serving.serverless {
            let provisioned = self.scaling_state.provisioned.unwrap_or(serverless.provisioned);
            let range = range.map(|range| format!(", within {range}")).unwrap_or_default();
            details.extend([
                (
                    "Replicas",
                    format!(
                        "serverless, one replica per {} at a time",
                        api::format_count(serverless.per_replica, "request")
                    ),
                ),
                ("Provisioned", format!("{provisioned}{range}")),
                (
                    "Limit",
                    format!(
                        "{} at a time",
                        api::format_count(serverless.max_concurrency, "request")
                    ),
                ),
            ]);
            details.extend(
                serverless.memory.map(|memory| ("Memory", format!("{memory} per replica"))),
            );
            provisioned
        } else {
            details.push((
                "Replicas",
                range.unwrap_or_else(|| format!("always {}", self.spec.replicas)),
            ));
            limits.map_or(1, |(min, _)| min)
        };

        if min_replicas == 0 {
            details.push((
                "Idle",
                format!("scales to zero after {} without a request", serving.idle_timeout()),
            ));
        }

        if let Some(scaling) = spec.scaling.get(&self.spec.name) {
            let flags = [
                (scaling.scale_out_suspended, "adding"),
                (scaling.scale_in_suspended, "removing"),
                (scaling.schedule_suspended, "scheduled actions"),
            ];
            let suspended: Vec<&str> = flags
                .into_iter()
                .filter_map(|(is_suspended, label)| is_suspended.then_some(label))
                .collect();
            details.extend((!suspended.is_empty()).then(|| ("Suspended", suspended.join(", "))));
        }

        details.extend(self.scaling_state.problem.clone().map(|problem| ("Problem", problem)));
        details
    }
}

/// The number of replicas that a user asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number of at least 1, or { min = 0, max = 4 }")]
pub enum ReplicaCount {
    /// Always this number.
    Fixed(NonZeroU32),
    /// As many as the load needs.
    Range {
        /// The minimum number of replicas.
        min: u32,
        /// The maximum number of replicas.
        max: u32,
    },
}

impl FromStr for ReplicaCount {
    type Err = String;

    /// Parses "4" or "0..4".
    fn from_str(text: &str) -> Result<Self, String> {
        let count = match text.split_once("..") {
            None => text.parse().ok().map(Self::Fixed),
            Some((min, max)) => (min.parse().ok().zip(max.parse().ok()))
                .and_then(|(min, max)| (min <= max).then_some(Self::Range { min, max })),
        };
        count.ok_or_else(|| "expected a number of at least 1, or MIN..MAX such as 0..4".to_owned())
    }
}

impl fmt::Display for ReplicaCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(count) => write!(f, "{count}"),
            Self::Range { min, max } => write!(f, "{min}..{max}"),
        }
    }
}
