//! What a client asks for.

use api::histogram;
use serde::{Deserialize, Serialize};

use super::types::Point;

/// Fewest points to which a curve is thinned: both ends, both extremes and a NaN.
pub const THINNED_MIN: u32 = 5;
/// Most runs, and most names of metrics, in one selection.
const NAMES_MAX: usize = 1_000;

/// Runs, and a part of their points.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Selection {
    /// Their names, or their ids as `@ID`.
    pub runs: Vec<String>,
    /// Their kind; absent: of the same name, a job, a command, an endpoint or a run outside the cluster, in this order.
    pub kind: Option<String>,
    /// Names of metrics, in which `*` stands for any text; none: all.
    pub metrics: Vec<String>,
    /// Absent: all ranks.
    pub rank: Option<u32>,
    /// The first and the last step.
    pub steps: (Option<u64>, Option<u64>),
    /// The first and the last time.
    pub times_ms: (Option<u64>, Option<u64>),
    /// Which of the points are sent.
    pub detail: Detail,
    /// The cluster is stopped, so no process runs, whatever its record says.
    pub is_stopped: bool,
    /// Logged points whose steps are all 0 keep them. Otherwise they are a curve without steps.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_steps: bool,
    /// Segments from well before the first time are not read, so the numbers of points without steps mean nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_earlier: bool,
}

/// Which points of a curve are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Detail {
    /// None: only its figures.
    #[default]
    Figures,
    /// At most so many, with the extremes of each stretch and its first value that is not finite.
    Thinned(u32),
    /// All that were not replaced.
    Surviving,
    /// All.
    Everything,
}

impl Selection {
    /// What is wrong with it.
    pub fn mistake(&self) -> Option<String> {
        let is_reversed = |range| matches!(range, (Some(first), Some(last)) if first > last);
        let (runs, metrics) = (self.runs.len(), self.metrics.len());
        Some(match self.detail {
            _ if !(1..=NAMES_MAX).contains(&runs) => {
                format!("{runs} runs are named: expected 1 to {NAMES_MAX}")
            }
            _ if metrics > NAMES_MAX => {
                format!("{metrics} metrics are named: expected at most {NAMES_MAX}; use `*`")
            }
            _ if is_reversed(self.steps) => "the first step is after the last one".into(),
            _ if is_reversed(self.times_ms) => "the first time is after the last one".into(),
            Detail::Thinned(points @ ..THINNED_MIN) => {
                format!("cannot thin a curve to {points} points: expected at least {THINNED_MIN}")
            }
            _ => return None,
        })
    }

    pub(super) fn has_metric(&self, name: &str) -> bool {
        // The buckets of histograms are no curves for people.
        let is_hidden = name.starts_with(histogram::PREFIX);
        let mut patterns =
            self.metrics.iter().filter(|it| !is_hidden || it.starts_with(histogram::PREFIX));
        (self.metrics.is_empty() && !is_hidden) || patterns.any(|pattern| matches(pattern, name))
    }

    /// Segments that end before this time are not needed. The margin is for clocks that differ or were set back.
    pub(super) fn since_ms(&self) -> u64 {
        self.times_ms.0.filter(|_| self.skips_earlier).map_or(0, |ms| ms.saturating_sub(600_000))
    }

    pub(super) fn has_rank(&self, rank: u32) -> bool {
        self.rank.is_none_or(|wanted| wanted == rank)
    }

    /// Removes the points outside its ranges.
    pub(super) fn clip(&self, points: &mut Vec<Point>) {
        if (self.steps, self.times_ms) != Default::default() {
            let range = |(first, last): (Option<u64>, Option<u64>)| {
                first.map_or(i128::MIN, i128::from)..=last.map_or(i128::MAX, i128::from)
            };
            let (steps, times) = (range(self.steps), range(self.times_ms));
            points.retain(|point| {
                steps.contains(&point.step.into()) && times.contains(&point.time_ms.into())
            });
        }
    }
}

/// Sorts the metrics first that people look for first, and those of the machine last.
pub fn prominence(metric: &str) -> (bool, usize) {
    let first = ["loss", "acc", "valid", "requests", "errors", ":p", "rate", "norm"];
    let name = metric.to_lowercase();
    let is_of_machine = name.starts_with("system:") || name.starts_with("system/");
    (is_of_machine, first.iter().position(|it| name.contains(it)).unwrap_or(first.len()))
}

/// Whether a name fits a pattern, in which `*` stands for any text.
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name.strip_prefix(head).and_then(|name| name.strip_suffix(tail));
    let mut parts = middle.split('*');
    inner.and_then(|inner| parts.try_fold(inner, |left, it| Some(left.split_once(it)?.1))).is_some()
}
