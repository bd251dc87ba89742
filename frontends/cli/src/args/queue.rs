//! Scheduling flags: project quotas, priorities and host selection.

use std::num::NonZeroU32;
use std::str::FromStr;

use api::queue::{QueueOptions, Quota};
use clap::Args;

/// Flags that set a project's quota.
#[derive(Clone, Debug, Args)]
pub struct QuotaFlags {
    /// GPUs that the project is guaranteed. A larger job is rejected [default: unchanged; initially
    /// none].
    #[arg(long, value_name = "N|none")]
    gpus: Option<OrNone<u32>>,
    /// Like --gpus, for CPU cores.
    #[arg(long, value_name = "N|none")]
    cpus: Option<OrNone<u32>>,
    /// Whether the project may borrow idle resources beyond its quota [default: unchanged;
    /// initially true].
    #[arg(long, value_name = "true|false", hide_possible_values = true)]
    borrow: Option<bool>,
    /// The project's share of unguaranteed resources, relative to other projects [default:
    /// unchanged; initially 1].
    #[arg(long, value_name = "N", value_parser = parse_count)]
    weight: Option<NonZeroU32>,
    /// The highest priority that the project's jobs may have [default: unchanged; initially none].
    #[arg(long, value_name = "N|none", allow_negative_numbers = true)]
    priority_max: Option<OrNone<i32>>,
}

impl QuotaFlags {
    /// Returns whether the flags set a GPU or CPU guarantee.
    pub fn sets_guarantee(&self) -> bool {
        [self.gpus, self.cpus].into_iter().flatten().any(|OrNone(count)| count.is_some())
    }

    /// Updates `quota` with the flags that are set.
    pub fn apply_to(&self, quota: &mut Quota) {
        quota.gpus = self.gpus.map_or(quota.gpus, |OrNone(gpus)| gpus);
        quota.cpus = self.cpus.map_or(quota.cpus, |OrNone(cpus)| cpus);
        // The defaults (borrowing allowed, weight 1) are stored as `None`.
        quota.borrow = self.borrow.or(quota.borrow).filter(|borrows| !borrows);
        quota.weight = self.weight.or(quota.weight).filter(|weight| weight.get() > 1);
        quota.priority_max = self.priority_max.map_or(quota.priority_max, |OrNone(max)| max);
    }
}

/// A flag value that is either a number or the word `none`.
#[derive(Clone, Copy, Debug)]
struct OrNone<T>(Option<T>);

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = (text != "none").then(|| text.parse());
        number.transpose().map(Self).map_err(|_| "expected a whole number, or `none`")
    }
}

/// Flags that control when and where a command is scheduled.
#[derive(Clone, Debug, Default, Args)]
pub struct QueueFlags {
    /// Start before lower-priority work, and preempt it if capacity is short: -1000 to 1000.
    #[arg(long, default_value_t = 0, value_name = "N", allow_negative_numbers = true)]
    priority: i32,
    /// Never preempt this workload. It then cannot borrow beyond its project's quota.
    #[arg(long)]
    not_preemptible: bool,
    /// Run only on hosts with this label.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    host_label: Vec<(String, String)>,
    /// Run only on GPUs with these words in their name, such as H200.
    #[arg(long, value_name = "KIND")]
    gpu_kind: Option<String>,
}

impl QueueFlags {
    /// Validates the flags and converts them to queue settings.
    pub fn to_queue_settings(&self) -> Result<QueueOptions, String> {
        let queue = QueueOptions {
            priority: self.priority,
            preemptible: !self.not_preemptible,
            host_labels: self.host_label.iter().cloned().collect(),
            gpu_kind: self.gpu_kind.clone(),
        };

        let has_conflicting_value =
            |(key, value): &&(String, String)| queue.host_labels[key] != *value;
        if let Some((key, _)) = self.host_label.iter().find(has_conflicting_value) {
            return Err(format!(
                "--host-label {key} has two values, but a host can have only one: choose one"
            ));
        }

        queue.check().map(|()| queue).map_err(String::from)
    }
}

/// Parses a positive whole number.
pub fn parse_count(text: &str) -> Result<NonZeroU32, &'static str> {
    text.parse().map_err(|_| "expected a whole number from 1")
}

/// Parses a `KEY=VALUE` label.
pub fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
