//! The flags for the queue: quotas, priorities and hosts.

use std::num::NonZeroU32;
use std::str::FromStr;

use api::queue::{Queueing, Quota};
use clap::Args;

/// A project's part of the cluster.
#[derive(Clone, Debug, Args)]
pub struct QuotaFlags {
    /// GPUs that the project is guaranteed. A larger job is refused [default: unchanged; at first none].
    #[arg(long, value_name = "N|none")]
    gpus: Option<OrNone<u32>>,
    /// The same for processor cores.
    #[arg(long, value_name = "N|none")]
    cpus: Option<OrNone<u32>>,
    /// Whether it may use more while that is idle [default: unchanged; at first true].
    #[arg(long, value_name = "true|false", hide_possible_values = true)]
    borrow: Option<bool>,
    /// Its share of what is not guaranteed, compared with other projects [default: unchanged; at first 1].
    #[arg(long, value_name = "N", value_parser = weight)]
    weight: Option<NonZeroU32>,
    /// The highest priority that its jobs may have [default: unchanged; at first none].
    #[arg(long, value_name = "N|none", allow_negative_numbers = true)]
    priority_max: Option<OrNone<i32>>,
}

impl QuotaFlags {
    /// Whether they guarantee something.
    pub fn guarantee(&self) -> bool {
        [self.gpus, self.cpus].into_iter().flatten().any(|given| given.0.is_some())
    }

    /// Changes what the flags name.
    pub fn apply(&self, quota: &mut Quota) {
        quota.gpus = self.gpus.map_or(quota.gpus, |given| given.0);
        quota.cpus = self.cpus.map_or(quota.cpus, |given| given.0);
        quota.borrow = self.borrow.or(quota.borrow).filter(|borrows| !borrows);
        quota.weight = self.weight.or(quota.weight).filter(|weight| weight.get() > 1);
        quota.priority_max = self.priority_max.map_or(quota.priority_max, |given| given.0);
    }
}

#[derive(Clone, Copy, Debug)]
struct OrNone<T>(Option<T>);

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = (text != "none").then(|| text.parse());
        number.transpose().map(Self).map_err(|_| "expected a whole number, or `none`")
    }
}

/// When and where a command runs.
#[derive(Clone, Debug, Default, Args)]
pub struct QueueFlags {
    /// It starts before work with a lower priority, and preempts that if it has no room: -1000 to 1000.
    #[arg(long, default_value_t = 0, value_name = "N", allow_negative_numbers = true)]
    priority: i32,
    /// Never preempt it. It then cannot borrow beyond the quota of its project.
    #[arg(long)]
    not_preemptible: bool,
    /// Run only on hosts with this label.
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    host_label: Vec<(String, String)>,
    /// Run only on GPUs with these words in their name, such as H200.
    #[arg(long, value_name = "KIND")]
    gpu_kind: Option<String>,
}

impl QueueFlags {
    /// What the flags mean, or what is wrong with them.
    pub fn chosen(&self) -> Result<Queueing, String> {
        let queue = Queueing {
            priority: self.priority,
            preemptible: !self.not_preemptible,
            host_labels: self.host_label.iter().cloned().collect(),
            gpu_kind: self.gpu_kind.clone(),
        };
        let is_replaced = |(key, value): &&(String, String)| queue.host_labels[key] != *value;
        if let Some((key, _)) = self.host_label.iter().find(is_replaced) {
            return Err(format!(
                "--host-label {key} has two values, but a host has one: choose it"
            ));
        }
        queue.check().map(|()| queue)
    }
}

fn weight(text: &str) -> Result<NonZeroU32, &'static str> {
    text.parse().map_err(|_| "expected a whole number from 1")
}

/// The key and the value of a label.
pub fn label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
