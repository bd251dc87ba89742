//! The n-th values of a metric, which reach the record of a workload at once. A search compares its trials by them.

use serde::{Deserialize, Serialize};

/// Most marks of a workload.
pub const MARKS_MAX: usize = 256;

/// Which values are recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {
    /// A metric of process 0.
    pub metric: String,
    /// The places of the values among those of a process, ascending from 1.
    pub at: Vec<u64>,
}

impl Marks {
    /// The first 32 values, and then one whenever their number has grown by a tenth.
    pub fn dense(metric: impl Into<String>) -> Self {
        let next = |count: &u64| Some(count + if *count < 32 { 1 } else { count / 10 });
        let at = std::iter::successors(Some(1), next).take(200).collect();
        Self { metric: metric.into(), at }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let is_valid = self.at.len() <= MARKS_MAX && self.at.is_sorted_by(|a, b| a < b);
        is_valid
            .then_some(())
            .ok_or_else(|| format!("expected at most {MARKS_MAX} ascending marks"))
    }
}

/// A metric at its n-th value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mark {
    /// The n, from 1.
    pub count: u64,
    /// The value; absent: it is NaN or infinite.
    pub value: Option<f64>,
    /// The mean of the finite values so far.
    pub mean: Option<f64>,
    /// The least of them.
    pub least: Option<f64>,
    /// The largest of them.
    pub most: Option<f64>,
}
