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
use crate::units::count;

/// The highest priority. The lowest is its negative.
pub const PRIORITY_MAX: i32 = 1_000;
/// Maximum number of labels on a host or workload.
const LABELS_MAX: usize = 32;
/// Maximum length of a label key, label value or GPU kind.
const TEXT_CHARS_MAX: usize = 63;

/// Key-value pairs that administrators attach to a host, such as its zone.
pub type Labels = BTreeMap<String, String>;

/// When and where a job or a command runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Queueing {
    /// The workload starts before those with a lower priority, and preempts them if capacity is
    /// short.
    pub priority: i32,
    /// Whether the workload may be preempted. If not, it cannot borrow beyond its project's quota.
    pub preemptible: bool,
    /// The labels that the workload's hosts must have.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_labels: Labels,
    /// The kind of GPU that the workload's hosts must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
}

impl Default for Queueing {
    fn default() -> Self {
        Self { priority: 0, preemptible: true, host_labels: Labels::new(), gpu_kind: None }
    }
}

impl Queueing {
    /// Returns whether all options have their default values.
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the selector for the hosts on which the workload may run.
    pub fn hosts(&self) -> Hosts {
        Hosts { labels: self.host_labels.clone(), gpu_kind: self.gpu_kind.clone() }
    }

    /// Validates the priority and the host selector.
    pub fn check(&self) -> Result<(), QueueError> {
        check_priority(self.priority)?;
        self.hosts().check()
    }
}

fn check_priority(priority: i32) -> Result<(), QueueError> {
    match (-PRIORITY_MAX..=PRIORITY_MAX).contains(&priority) {
        true => Ok(()),
        false => Err(QueueError::PriorityOutOfRange { priority }),
    }
}

/// Selects the hosts on which a workload may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Hosts {
    /// A host must have all of these labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// Whole words that must occur in the GPU's name: `A100` matches "NVIDIA A100-SXM4-80GB", and
    /// `A10` does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

impl Hosts {
    /// Returns whether every host matches.
    pub fn is_any(&self) -> bool {
        self.labels.is_empty() && self.gpu_kind.is_none()
    }

    /// Returns whether the host matches.
    pub fn allows(&self, host: &HostResources) -> bool {
        self.labels.iter().all(|(key, value)| host.labels.get(key) == Some(value))
            && (self.gpu_kind.is_none() || host.gpus.iter().any(|gpu| self.allows_gpu(gpu)))
    }

    /// Returns whether the GPU is of the requested kind.
    pub fn allows_gpu(&self, gpu: &Gpu) -> bool {
        let has = |wanted| words(&gpu.kind).any(|word| word.eq_ignore_ascii_case(wanted));
        self.gpu_kind.as_deref().is_none_or(|kind| words(kind).all(has))
    }

    /// Validates the GPU kind and the labels.
    pub fn check(&self) -> Result<(), QueueError> {
        let is_kind = |kind: &str| {
            let is_legal = |letter: char| letter.is_ascii_alphanumeric() || " -_".contains(letter);
            kind.len() <= TEXT_CHARS_MAX
                && kind.chars().all(is_legal)
                && words(kind).next().is_some()
        };

        match self.gpu_kind.as_deref().filter(|kind| !is_kind(kind)) {
            Some(kind) => Err(QueueError::InvalidGpuKind { kind: shown(kind) }),
            None => check_labels(&self.labels),
        }
    }
}

/// Formats the selector like "`zone=a` and `H200`".
impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.labels.iter().map(|(key, value)| format!("`{key}={value}`"));
        let all = labels.chain(self.gpu_kind.iter().map(|kind| format!("`{kind}`")));
        f.write_str(&Vec::from_iter(all).join(" and "))
    }
}

fn shown(text: &str) -> String {
    text.escape_debug().take(80).collect()
}

/// Validates the labels that a host has or a workload requests.
pub fn check_labels(labels: &Labels) -> Result<(), QueueError> {
    if labels.len() > LABELS_MAX {
        return Err(QueueError::TooManyLabels { count: labels.len() });
    }

    let is_legal = |letter: char| letter.is_ascii_alphanumeric() || "-_./".contains(letter);
    let is_word =
        |text: &str| (1..=TEXT_CHARS_MAX).contains(&text.len()) && text.chars().all(is_legal);

    match labels.iter().find(|(key, value)| !is_word(key) || !is_word(value)) {
        Some((key, value)) => {
            Err(QueueError::InvalidLabel { key: shown(key), value: shown(value) })
        }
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
    pub fn borrows(&self) -> bool {
        self.borrow.unwrap_or(true)
    }

    /// Checks the priority cap, and that a project that cannot borrow has a quota.
    pub fn check(&self) -> Result<(), QueueError> {
        if !self.borrows() && self.cpus.or(self.gpus).is_none() {
            return Err(QueueError::MissingQuota);
        }
        self.priority_max.map_or(Ok(()), check_priority)
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.gpus.map(|gpus| count(gpus, "GPU")),
            self.cpus.map(|cpus| count(cpus, "processor")),
            (!self.borrows()).then(|| "no borrowing".to_owned()),
            self.weight.map(|weight| format!("weight {weight}")),
            self.priority_max.map(|most| format!("priority up to {most}")),
        ];

        let text = Vec::from_iter(parts.into_iter().flatten()).join(", ");
        f.write_str(if text.is_empty() { "none" } else { &text })
    }
}

/// The leader's current view of the queue, which is not persisted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueueView {
    /// The waiting workloads in queue order. Endpoints that are missing some replicas come last.
    pub waiting: Vec<Waiting>,
    /// The projects that have a quota or work, by name.
    pub projects: Vec<Share>,
}

impl QueueView {
    /// Removes the projects that a caller may not see, and their workloads.
    pub fn retain(&mut self, is_shown: impl Fn(&str) -> bool) {
        self.waiting.retain(|waiting| is_shown(&waiting.project));
        self.projects.retain(|share| is_shown(&share.project));
    }
}

/// A workload in the queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Waiting {
    /// The position in the queue, starting at 1.
    pub position: u32,
    /// The workload's id.
    pub id: Name,
    /// The workload's name.
    pub name: Name,
    /// The workload's record kind.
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
    /// The resources that each task needs in addition to a slot.
    pub each: TaskResources,
    /// The hosts on which the tasks may run.
    pub hosts: Hosts,
    /// Why the workload is waiting.
    pub cause: Cause,
    /// The cause as a human-readable sentence.
    pub reason: String,
}

/// Why a workload is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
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
pub struct Share {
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
    fn a_kind_of_gpu_matches_whole_words() {
        let gpu = Gpu { id: 0, kind: "NVIDIA A100-SXM4-80GB".into(), memory: ByteSize(0) };
        let cases = [("a100", true), ("A100 80GB", true), ("A10", false), ("A100-40GB", false)];
        for (kind, expected) in cases {
            let hosts = Hosts { gpu_kind: Some(kind.into()), ..Hosts::default() };
            assert_eq!((hosts.check(), hosts.allows_gpu(&gpu)), (Ok(()), expected), "{kind}");
        }
    }

    #[test]
    fn values_that_cannot_be_meant_are_refused() {
        for (text, expected) in [
            ("priority = 1001", "found priority 1001, expected -1000 to 1000"),
            ("gpu_kind = \" \"", "` ` is not a kind of GPU"),
            ("gpu_kind = \"A100,H100\"", "`A100,H100` is not a kind of GPU"),
            ("host_labels = { zone = \"\" }", "`zone=` is not a label"),
            ("host_labels = { zone = \"a\\nb\" }", "`zone=a\\nb` is not a label"),
        ] {
            let error = toml::from_str::<Queueing>(text).expect("parses").check().expect_err(text);
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
