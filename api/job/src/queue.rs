//! What workloads and projects ask of the queue, and what the leader says about it. The decisions are in
//! `coordinator/core/src/leader/schedule.rs`.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::resources::{Gpu, HostResources, TaskResources};
use crate::units::count;

/// The highest priority. The lowest is its negative.
pub const PRIORITY_MAX: i32 = 1_000;
/// Labels of a host, or of a workload.
const LABELS_MAX: usize = 32;
/// Longest key or value of a label, and longest kind of GPU.
const TEXT_CHARS_MAX: usize = 63;

/// What administrators say about a host, such as its zone.
pub type Labels = BTreeMap<String, String>;

/// When and where a job or a command runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Queueing {
    /// It starts before workloads with a lower one, and preempts them if it has no room.
    pub priority: i32,
    /// Whether others may preempt it. If not, it cannot borrow beyond the quota of its project.
    pub preemptible: bool,
    /// The labels that its hosts must have.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_labels: Labels,
    /// The kind of GPU that its hosts must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
}

impl Default for Queueing {
    fn default() -> Self {
        Self { priority: 0, preemptible: true, host_labels: Labels::new(), gpu_kind: None }
    }
}

impl Queueing {
    /// Whether nothing is set.
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// The hosts on which it may run.
    pub fn hosts(&self) -> Hosts {
        Hosts { labels: self.host_labels.clone(), gpu_kind: self.gpu_kind.clone() }
    }

    /// Checks the values.
    pub fn check(&self) -> Result<(), String> {
        check_priority(self.priority)?;
        self.hosts().check()
    }
}

fn check_priority(priority: i32) -> Result<(), String> {
    match (-PRIORITY_MAX..=PRIORITY_MAX).contains(&priority) {
        true => Ok(()),
        false => {
            Err(format!("found priority {priority}, expected -{PRIORITY_MAX} to {PRIORITY_MAX}"))
        }
    }
}

/// The hosts on which a workload may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Hosts {
    /// They have all of these labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// Words in the name of their GPUs: `A100` matches "NVIDIA A100-SXM4-80GB", and `A10` does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

impl Hosts {
    /// Whether every host will do.
    pub fn is_any(&self) -> bool {
        self.labels.is_empty() && self.gpu_kind.is_none()
    }

    /// Whether the host is one of them.
    pub fn allows(&self, host: &HostResources) -> bool {
        self.labels.iter().all(|(key, value)| host.labels.get(key) == Some(value))
            && (self.gpu_kind.is_none() || host.gpus.iter().any(|gpu| self.allows_gpu(gpu)))
    }

    /// Whether the GPU is of the right kind.
    pub fn allows_gpu(&self, gpu: &Gpu) -> bool {
        let has = |wanted| words(&gpu.kind).any(|word| word.eq_ignore_ascii_case(wanted));
        self.gpu_kind.as_deref().is_none_or(|kind| words(kind).all(has))
    }

    /// Checks the values.
    pub fn check(&self) -> Result<(), String> {
        let is_kind = |kind: &str| {
            let is_legal = |letter: char| letter.is_ascii_alphanumeric() || " -_".contains(letter);
            kind.len() <= TEXT_CHARS_MAX
                && kind.chars().all(is_legal)
                && words(kind).next().is_some()
        };
        match self.gpu_kind.as_deref().filter(|kind| !is_kind(kind)) {
            Some(kind) => Err(format!(
                "`{}` is not a kind of GPU: expected words of its name, such as H200 or A100-80GB",
                shown(kind)
            )),
            None => check_labels(&self.labels),
        }
    }
}

/// "`zone=a` and `H200`".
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

/// Checks the labels of a host, or those that a workload asks for.
pub fn check_labels(labels: &Labels) -> Result<(), String> {
    if labels.len() > LABELS_MAX {
        return Err(format!("found {} labels, expected at most {LABELS_MAX}", labels.len()));
    }
    let is_legal = |letter: char| letter.is_ascii_alphanumeric() || "-_./".contains(letter);
    let is_word =
        |text: &str| (1..=TEXT_CHARS_MAX).contains(&text.len()) && text.chars().all(is_legal);
    match labels.iter().find(|(key, value)| !is_word(key) || !is_word(value)) {
        Some((key, value)) => Err(format!(
            "`{}={}` is not a label: expected KEY=VALUE, each with 1 to {TEXT_CHARS_MAX} letters, digits or `-_./`",
            shown(key),
            shown(value)
        )),
        None => Ok(()),
    }
}

/// A project's part of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Quota {
    /// The processor cores that it is guaranteed; absent: none, and no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// The same for GPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    /// Whether it may use more while that is idle; absent: yes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub borrow: Option<bool>,
    /// Its share of what is not guaranteed, compared with other projects; absent: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<NonZeroU32>,
    /// The highest priority of its workloads; absent: any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority_max: Option<i32>,
}

impl Quota {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether it may use more while that is idle.
    pub fn borrows(&self) -> bool {
        self.borrow.unwrap_or(true)
    }

    /// Checks the values.
    pub fn check(&self) -> Result<(), String> {
        if !self.borrows() && self.cpus.or(self.gpus).is_none() {
            let text = "a project that does not borrow needs a quota: set --gpus or --cpus, or --borrow true";
            return Err(text.into());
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

/// The queue as the leader sees it now. It is not recorded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueueView {
    /// In the order of the line. Endpoints that lack some of their replicas come last.
    pub waiting: Vec<Waiting>,
    /// The projects that have a quota or work, by name.
    pub projects: Vec<Share>,
}

impl QueueView {
    /// Leaves out the projects that a caller may not see.
    pub fn retain(&mut self, is_shown: impl Fn(&str) -> bool) {
        self.waiting.retain(|waiting| is_shown(&waiting.project));
        self.projects.retain(|share| is_shown(&share.project));
    }
}

/// A workload that waits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Waiting {
    /// Its place in the line, from 1.
    pub position: u32,
    /// Its id.
    pub id: Name,
    /// Its name.
    pub name: Name,
    /// Its kind.
    pub kind: String,
    /// Its project.
    pub project: String,
    /// Who has submitted it.
    pub user: String,
    /// Its priority.
    pub priority: i32,
    /// Its time in the queue since it was submitted or resumed.
    pub waited_ms: u64,
    /// The fewest tasks with which it starts.
    pub tasks: u32,
    /// What each of them needs beside a slot.
    pub each: TaskResources,
    /// Where they may run.
    pub hosts: Hosts,
    /// What it waits for.
    pub cause: Cause,
    /// The same as a sentence.
    pub reason: String,
}

/// What a workload waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// It has no room, or is behind one that has none. More workers would help.
    Capacity,
    /// Its project has used its quota.
    Quota,
    /// Its project has used its budget.
    Budget,
    /// Something that ends by itself, such as a checkpoint that another job saves.
    Soon,
}

/// What a project uses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Share {
    /// Its name.
    pub project: String,
    /// Its quota.
    pub quota: Quota,
    /// The processor cores that count for its quota.
    pub cpus: f64,
    /// Its GPUs.
    pub gpus: u64,
    /// Its workloads that run.
    pub running: u32,
    /// Those that wait.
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
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
