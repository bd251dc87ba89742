//! Queue settings of workloads and projects, and the leader's view of the queue. Scheduling
//! decisions are made in `coordinator/core/src/leader/schedule.rs`.

mod error;

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

pub use self::error::QueueError;
use crate::ids::Name;
use crate::resources::{Gpu, HostResources, TaskResources};
use crate::units::format_count;

/// The highest priority. The lowest is its negative.
pub const MAX_PRIORITY: i32 = 1_000;
/// Maximum number of labels on a host or workload.
const MAX_LABELS: usize = 32;
/// Maximum length of a label key, label value or GPU kind.
const MAX_LABEL_CHARS: usize = 63;

/// Key-value pairs that administrators attach to a host, such as its zone.
pub type Labels = BTreeMap<String, String>;

/// When and where a job or a command runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct QueueOptions {
    /// The workload starts before those with a lower priority, and preempts them if capacity is
    /// short.
    pub priority: i32,
    /// Whether the workload may be preempted. Only preemptible workloads can use idle capacity
    /// beyond their project's quota.
    pub preemptible: bool,
    /// The labels that the workload's hosts must have.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_labels: Labels,
    /// The kind of GPU that the workload's hosts must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
}

impl Default for QueueOptions {
    fn default() -> Self {
        Self { priority: 0, preemptible: true, host_labels: Labels::new(), gpu_kind: None }
    }
}

impl QueueOptions {
    /// Returns whether all options have their default values.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the selector for the hosts on which the workload may run.
    pub fn host_selector(&self) -> HostSelector {
        HostSelector { labels: self.host_labels.clone(), gpu_kind: self.gpu_kind.clone() }
    }

    /// Validates the priority and the host selector.
    pub fn check(&self) -> Result<(), QueueError> {
        check_priority(self.priority)?;
        self.host_selector().check()
    }
}

fn check_priority(priority: i32) -> Result<(), QueueError> {
    match (-MAX_PRIORITY..=MAX_PRIORITY).contains(&priority) {
        true => Ok(()),
        false => Err(QueueError::PriorityOutOfRange { priority }),
    }
}

/// Selects the hosts on which a workload may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HostSelector {
    /// A host must have all of these labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// Whole words that must occur in the GPU's name: `A100` matches "NVIDIA A100-SXM4-80GB", and
    /// `A10` does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

impl HostSelector {
    /// Returns whether every host matches.
    pub fn matches_any_host(&self) -> bool {
        self.labels.is_empty() && self.gpu_kind.is_none()
    }

    /// Returns whether the host matches.
    pub fn allows(&self, host: &HostResources) -> bool {
        self.labels.iter().all(|(key, value)| host.labels.get(key) == Some(value))
            && (self.gpu_kind.is_none() || host.gpus.iter().any(|gpu| self.allows_gpu(gpu)))
    }

    /// Returns whether the GPU is of the requested kind.
    pub fn allows_gpu(&self, gpu: &Gpu) -> bool {
        let has_word =
            |required_word| words(&gpu.kind).any(|word| word.eq_ignore_ascii_case(required_word));
        self.gpu_kind.as_deref().is_none_or(|kind| words(kind).all(has_word))
    }

    /// Validates the GPU kind and the labels.
    pub fn check(&self) -> Result<(), QueueError> {
        let is_valid_kind = |kind: &str| {
            let is_allowed =
                |character: char| character.is_ascii_alphanumeric() || " -_".contains(character);
            kind.len() <= MAX_LABEL_CHARS
                && kind.chars().all(is_allowed)
                && words(kind).next().is_some()
        };

        match self.gpu_kind.as_deref().filter(|kind| !is_valid_kind(kind)) {
            Some(kind) => Err(QueueError::InvalidGpuKind { kind: escape_and_truncate(kind) }),
            None => check_labels(&self.labels),
        }
    }
}

/// Formats the selector like "`zone=a` and `H200`".
impl fmt::Display for HostSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.labels.iter().map(|(key, value)| format!("`{key}={value}`"));
        let parts = labels.chain(self.gpu_kind.iter().map(|kind| format!("`{kind}`")));
        f.write_str(&Vec::from_iter(parts).join(" and "))
    }
}

fn escape_and_truncate(text: &str) -> String {
    text.escape_debug().take(80).collect()
}

/// Validates the labels that a host has or a workload requests.
pub fn check_labels(labels: &Labels) -> Result<(), QueueError> {
    if labels.len() > MAX_LABELS {
        return Err(QueueError::TooManyLabels { count: labels.len() });
    }

    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "-_./".contains(character);
    let is_valid_label_part =
        |text: &str| (1..=MAX_LABEL_CHARS).contains(&text.len()) && text.chars().all(is_allowed);

    match labels
        .iter()
        .find(|(key, value)| !is_valid_label_part(key) || !is_valid_label_part(value))
    {
        Some((key, value)) => Err(QueueError::InvalidLabel {
            key: escape_and_truncate(key),
            value: escape_and_truncate(value),
        }),
        None => Ok(()),
    }
}

/// A project's share of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Quota {
    /// The guaranteed CPU cores. `None` means no guarantee and no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// The guaranteed GPUs. `None` means no guarantee and no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    /// Whether the project may borrow idle capacity beyond its quota. Defaults to true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub borrow: Option<bool>,
    /// The project's relative share of the unguaranteed capacity. Defaults to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<NonZeroU32>,
    /// The highest priority that the project's workloads may have. `None` allows any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority_max: Option<i32>,
}

impl Quota {
    /// Returns whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the project may borrow idle capacity beyond its quota.
    pub fn may_borrow(&self) -> bool {
        self.borrow.unwrap_or(true)
    }

    /// Validates the priority cap. Also rejects a project that has no quota and may not borrow.
    pub fn check(&self) -> Result<(), QueueError> {
        if !self.may_borrow() && self.cpus.or(self.gpus).is_none() {
            return Err(QueueError::MissingQuota);
        }
        self.priority_max.map_or(Ok(()), check_priority)
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.gpus.map(|gpus| format_count(gpus, "GPU")),
            self.cpus.map(|cpus| format_count(cpus, "CPU")),
            (!self.may_borrow()).then(|| "no borrowing".to_owned()),
            self.weight.map(|weight| format!("weight {weight}")),
            self.priority_max.map(|max_priority| format!("priority up to {max_priority}")),
        ];

        let text = Vec::from_iter(parts.into_iter().flatten()).join(", ");
        f.write_str(if text.is_empty() { "none" } else { &text })
    }
}

/// The leader's current view of the queue, which is not persisted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueueView {
    /// The waiting workloads in queue order. Endpoints that are missing some replicas come last.
    pub waiting: Vec<QueueEntry>,
    /// The projects that have a quota or work, by name.
    pub projects: Vec<ProjectUsage>,
}

impl QueueView {
    /// Removes the projects that a caller may not see, and their workloads.
    pub fn retain(&mut self, is_visible: impl Fn(&str) -> bool) {
        self.waiting.retain(|waiting| is_visible(&waiting.project));
        self.projects.retain(|usage| is_visible(&usage.project));
    }
}

/// A workload in the queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct QueueEntry {
    /// The position in the queue, starting at 1.
    pub position: u32,
    /// The workload's id.
    pub id: Name,
    /// The workload's name.
    pub name: Name,
    /// The type of workload, such as `job`.
    pub kind: String,
    /// The project that the workload belongs to.
    pub project: String,
    /// The user who submitted the workload.
    pub user: String,
    /// The scheduling priority.
    pub priority: i32,
    /// The time spent in the queue since the workload was submitted or resumed.
    pub waited_ms: u64,
    /// The minimum number of tasks needed to start.
    pub tasks: u32,
    /// The resources that each task (process) needs, in addition to one of a worker's task slots.
    #[serde(rename = "each")]
    pub task_resources: TaskResources,
    /// The hosts on which the tasks may run.
    pub hosts: HostSelector,
    /// Why the workload is waiting.
    pub cause: WaitCause,
    /// The cause as a human-readable sentence.
    pub reason: String,
}

/// Why a workload is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WaitCause {
    /// There is no capacity for this workload, or for one ahead of it. More workers would help.
    Capacity,
    /// The project has used up its quota.
    Quota,
    /// The project has used up its budget.
    Budget,
    /// A temporary condition, such as another job saving a checkpoint.
    Soon,
}

/// A project's quota and current resource usage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProjectUsage {
    /// The project's name.
    pub project: String,
    /// The project's quota.
    pub quota: Quota,
    /// The CPU cores that count towards the quota.
    pub cpus: f64,
    /// Number of GPUs in use.
    pub gpus: u64,
    /// Number of running workloads.
    pub running: u32,
    /// Number of waiting workloads.
    pub waiting: u32,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::units::ByteSize;

    #[test]
    fn gpu_kind_matches_whole_words() {
        let gpu = Gpu { id: 0, kind: "NVIDIA A100-SXM4-80GB".into(), memory: ByteSize(0) };
        let cases = [("a100", true), ("A100 80GB", true), ("A10", false), ("A100-40GB", false)];
        for (kind, expected) in cases {
            let hosts = HostSelector { gpu_kind: Some(kind.into()), ..HostSelector::default() };
            assert_eq!((hosts.check(), hosts.allows_gpu(&gpu)), (Ok(()), expected), "{kind}");
        }
    }

    #[test]
    fn invalid_queue_options_are_rejected() {
        for (text, expected) in [
            ("priority = 1001", "found priority 1001, expected -1000 to 1000"),
            ("gpu_kind = \" \"", "` ` is not a valid GPU"),
            ("gpu_kind = \"A100,H100\"", "`A100,H100` is not a valid GPU"),
            ("host_labels = { zone = \"\" }", "`zone=` is not a label"),
            ("host_labels = { zone = \"a\\nb\" }", "`zone=a\\nb` is not a label"),
        ] {
            let error =
                toml::from_str::<QueueOptions>(text).expect("parses").check().expect_err(text);
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
