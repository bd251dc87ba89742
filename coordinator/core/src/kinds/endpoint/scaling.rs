//! The autoscaler: its settings, and what it remembers. `scaling/decide.rs` chooses the number of replicas.

mod check;
mod decide;
mod scheduled;
mod signals;
mod steps;
mod tracking;

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use api::spec::serving::Serving;
use serde::{Deserialize, Deserializer, Serialize};

pub(super) use self::check::{admit, begin, check, deploy};
pub(super) use self::decide::{scale, wake};
pub use self::scheduled::Scheduled;
pub use self::signals::CustomMetric;
pub use self::steps::{Adjustment, Step, StepPolicy};
pub use self::tracking::{Metric, Policy};
use super::record::{EndpointSpec, Variant};

/// So many changes of a variant are remembered.
const ACTIVITIES_MAX: usize = 20;

/// The limits and the policies of a variant. Those of a serverless one are about its provisioned replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scaling {
    /// Fewest replicas. With 0, the last one stops when it is idle.
    pub min: u32,
    /// Most replicas.
    pub max: u32,
    /// When a user has last set the limits. The leader fills it in.
    pub limited_ms: Option<u64>,
    /// The policies may not remove replicas for now.
    pub in_suspended: bool,
    /// The policies may not add replicas for now.
    pub out_suspended: bool,
    /// The scheduled actions are skipped for now.
    pub schedule_suspended: bool,
    /// The targets. The one that needs the most replicas counts.
    #[serde(alias = "policy", deserialize_with = "one_or_many")]
    pub policies: Vec<Policy>,
    /// What alarms do.
    pub steps: Vec<StepPolicy>,
    /// Other limits at certain times.
    pub schedule: Vec<Scheduled>,
    /// The leader fills it in.
    pub created_ms: Option<u64>,
}

/// Earlier records have one policy, or none.
fn one_or_many<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Policy>, D::Error> {
    let policies = match serde_json::Value::deserialize(deserializer)? {
        many @ serde_json::Value::Array(_) => api::json::convert(&many),
        one => api::json::convert::<Option<_>>(&one).map(Vec::from_iter),
    };
    policies.map_err(serde::de::Error::custom)
}

/// What the autoscaler remembers about a variant. It changes with decisions, not with each request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trend {
    /// When a target has last added replicas.
    pub(super) grown_ms: Option<u64>,
    /// Since when fewer replicas would be enough, and the most that were needed since then.
    pub(super) low: Option<(u64, u32)>,
    /// When an alarm has last changed the number of replicas, and their number before.
    #[serde(skip_serializing_if = "Option::is_none")]
    stepped: Option<(u64, u32)>,
    /// The time of the last scheduled action, and the fewest and most replicas since then.
    #[serde(skip_serializing_if = "Option::is_none")]
    scheduled: Option<(u64, u32, u32)>,
    /// The provisioned replicas that the policies have chosen for a serverless variant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provisioned: Option<u32>,
    /// Why a policy cannot work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The latest changes, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub activities: Vec<Activity>,
}

/// A change of the number of replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    /// When.
    pub time_ms: u64,
    /// Their number before.
    pub from: u32,
    /// Their number since then.
    pub to: u32,
    /// Why.
    pub cause: String,
}

impl Trend {
    fn note(&mut self, activity: Activity) {
        self.activities.push(activity);
        self.activities.drain(..self.activities.len().saturating_sub(ACTIVITIES_MAX));
    }
}

impl Scaling {
    /// Fewest and most replicas now: as a user or a scheduled action has set them, whichever came last.
    pub fn limits(&self, trend: &Trend) -> (u32, u32) {
        match trend.scheduled {
            Some((time, min, max)) if Some(time) >= self.limited_ms => (min, max),
            _ => (self.min, self.max),
        }
    }

    /// A user sets the limits.
    pub fn set_limits(&mut self, min: u32, max: u32) {
        (self.min, self.max, self.limited_ms) = (min, max, None);
    }

    /// Adds the usual target for such a variant, unless it has a policy.
    pub fn follow_load(&mut self, serving: &Serving) {
        if self.policies.is_empty() && self.steps.is_empty() {
            self.policies.push(match (&serving.asynchronous, &serving.serverless) {
                (Some(_), _) => Policy::new(Metric::Backlog, 10.0),
                (_, Some(_)) => Policy::new(Metric::Utilization, 0.7),
                _ => Policy::default(),
            });
        }
    }

    /// Adds a target, in the place of one with the same name or metric.
    pub fn track(&mut self, policy: Policy) {
        self.steps.retain(|other| other.name != policy.name);
        self.policies.retain(|other| other.name != policy.name && other.metric != policy.metric);
        self.policies.push(policy);
    }

    /// Removes the policy with this name. False if there is none.
    pub fn remove_policy(&mut self, name: &str) -> bool {
        let before = self.policies.len() + self.steps.len();
        self.policies.retain(|policy| policy.name != name);
        self.steps.retain(|policy| policy.name != name);
        self.policies.len() + self.steps.len() < before
    }

    /// The names of its policies and scheduled actions, and what each does.
    pub fn rules(&self) -> Vec<(&str, String)> {
        let targets = self.policies.iter().map(|it| (it.name.as_str(), it.to_string()));
        let steps = self.steps.iter().map(|it| (it.name.as_str(), it.to_string()));
        let schedule = self.schedule.iter().map(|it| (it.name.as_str(), it.to_string()));
        targets.chain(steps).chain(schedule).collect()
    }
}

impl Variant {
    /// Whether it gets no replica even for a request, because its maximum is 0.
    pub fn is_off(&self, spec: &EndpointSpec) -> bool {
        let scaling = spec.scaling.get(&self.spec.name);
        self.spec.serving.serverless.is_none()
            && scaling.is_some_and(|scaling| scaling.limits(&self.trend).1 == 0)
    }

    /// How it is scaled, in a few words; `None`: it is not.
    pub fn range(&self, spec: &EndpointSpec) -> Option<String> {
        let limits = spec.scaling.get(&self.spec.name).map(|it| it.limits(&self.trend));
        match self.spec.serving.serverless {
            Some(_) => Some("serverless".into()),
            None => limits.map(|(min, max)| format!("{min}..{max}")),
        }
    }

    /// The same in full, as pairs of a name and a text.
    pub fn scaling_facts(&self, spec: &EndpointSpec) -> Vec<(&'static str, String)> {
        let (serving, mut facts) = (&self.spec.serving, Vec::new());
        let limits = spec.scaling.get(&self.spec.name).map(|it| it.limits(&self.trend));
        let range = limits.map(|(min, max)| format!("{min} to {max}"));
        let fewest = if let Some(it) = &serving.serverless {
            let provisioned = self.trend.provisioned.unwrap_or(it.provisioned);
            let range = range.map(|range| format!(", within {range}")).unwrap_or_default();
            facts.extend([
                (
                    "Replicas",
                    format!(
                        "serverless, one for {} at a time",
                        api::count(it.per_replica, "request")
                    ),
                ),
                ("Provisioned", format!("{provisioned}{range}")),
                ("Limit", format!("{} at a time", api::count(it.max_concurrency, "request"))),
            ]);
            facts.extend(it.memory.map(|memory| ("Memory", format!("{memory} for each replica"))));
            provisioned
        } else {
            facts.push((
                "Replicas",
                range.unwrap_or_else(|| format!("always {}", self.spec.replicas)),
            ));
            limits.map_or(1, |(min, _)| min)
        };
        if fewest == 0 {
            facts.push(("Idle", format!("no replica after {} without a request", serving.idle())));
        }
        if let Some(it) = spec.scaling.get(&self.spec.name) {
            let all = [
                (it.out_suspended, "adding"),
                (it.in_suspended, "removing"),
                (it.schedule_suspended, "scheduled actions"),
            ];
            let all: Vec<&str> =
                all.into_iter().filter_map(|(is, what)| is.then_some(what)).collect();
            facts.extend((!all.is_empty()).then(|| ("Suspended", all.join(", "))));
        }
        facts.extend(self.trend.problem.clone().map(|problem| ("Problem", problem)));
        facts
    }
}

/// The number of replicas that a user asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number of at least 1, or { min = 0, max = 4 }")]
pub enum Count {
    /// Always this number.
    Fixed(NonZeroU32),
    /// As many as the load needs.
    Range {
        /// The fewest.
        min: u32,
        /// The most.
        max: u32,
    },
}

impl FromStr for Count {
    type Err = String;

    /// "4" or "0..4".
    fn from_str(text: &str) -> Result<Self, String> {
        let count = match text.split_once("..") {
            None => text.parse().ok().map(Self::Fixed),
            Some((min, max)) => (min.parse().ok().zip(max.parse().ok()))
                .and_then(|(min, max)| (min <= max).then_some(Self::Range { min, max })),
        };
        count.ok_or_else(|| "expected a number of at least 1, or MIN..MAX such as 0..4".to_owned())
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(count) => write!(f, "{count}"),
            Self::Range { min, max } => write!(f, "{min}..{max}"),
        }
    }
}
