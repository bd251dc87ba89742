//! Metric milestones (`marks` in records): selected values of a metric that are written to the
//! workload's record immediately. A hyperparameter search compares its trials by them.

use serde::{Deserialize, Serialize};

use super::RuleError;

/// Maximum number of milestones per workload.
pub const MAX_MILESTONES: usize = 256;

/// Selects which values of a metric are recorded as milestones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MilestoneSchedule {
    /// The metric's name. Only the values from the workload's process 0 count.
    pub metric: String,
    /// The 1-based positions of the selected values in the process's series, in ascending order.
    #[serde(rename = "at")]
    pub positions: Vec<u64>,
}

impl MilestoneSchedule {
    /// Selects 200 positions: 1 to 32, and from there each position 10 % larger than the previous
    /// one.
    pub fn dense(metric: impl Into<String>) -> Self {
        let next = |count: &u64| Some(count + if *count < 32 { 1 } else { count / 10 });
        let positions = std::iter::successors(Some(1), next).take(200).collect();
        Self { metric: metric.into(), positions }
    }

    pub(super) fn validate(&self) -> Result<(), RuleError> {
        let is_valid =
            self.positions.len() <= MAX_MILESTONES && self.positions.is_sorted_by(|a, b| a < b);
        is_valid.then_some(()).ok_or(RuleError::InvalidMarks)
    }
}

/// A metric's statistics as of its n-th value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Milestone {
    /// Number of values so far, including this one.
    pub count: u64,
    /// The value. `None` if it is NaN or infinite.
    pub value: Option<f64>,
    /// The mean of the finite values so far.
    pub mean: Option<f64>,
    /// The minimum of the finite values so far.
    #[serde(rename = "least")]
    pub min: Option<f64>,
    /// The maximum of the finite values so far.
    #[serde(rename = "most")]
    pub max: Option<f64>,
}
