//! A client's query for metric curves.

use api::histogram;
use serde::{Deserialize, Serialize};

use super::types::CurvePoint;

/// The fewest points that a curve can be thinned to: both ends, both extremes and a NaN.
pub const MIN_THINNED_POINTS: u32 = 5;
/// The limit on runs, and on metric names, in one selection.
const MAX_NAMES: usize = 1_000;

/// Selects runs and a subset of their points.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CurveSelection {
    /// Run names, or ids written as `@ID`.
    pub runs: Vec<String>,
    /// The kind of run. If absent, a name is tried as a job, a command, an endpoint and an external
    /// run, in that order.
    pub kind: Option<String>,
    /// Metric names, with `*` as a wildcard. Empty selects all.
    pub metrics: Vec<String>,
    /// The rank to select, or `None` for all.
    pub rank: Option<u32>,
    /// The first and the last step.
    pub steps: (Option<u64>, Option<u64>),
    /// The first and the last time.
    pub times_ms: (Option<u64>, Option<u64>),
    /// Which of the points are sent.
    pub detail: CurveDetail,
    /// Whether the cluster is stopped. If so, no process is running, even if its record says
    /// otherwise.
    #[serde(rename = "is_stopped")]
    pub is_cluster_stopped: bool,
    /// Whether logged points whose steps are all 0 keep those steps. Otherwise they form a curve
    /// without steps.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "keeps_steps")]
    pub keeps_zero_steps: bool,
    /// Whether to skip stored segments from well before the time range. Points without steps are
    /// numbered as they are read, so their numbers are then meaningless.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "skips_earlier")]
    pub skips_earlier_segments: bool,
}

/// Which points of a curve are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CurveDetail {
    /// No points, only the summary statistics.
    #[default]
    #[serde(rename = "figures")]
    StatisticsOnly,
    /// At most this many points: each bin's extremes and its first non-finite value.
    Thinned(u32),
    /// All points that were not replaced after a restart.
    Surviving,
    /// All points, including replaced ones.
    Everything,
}

impl CurveSelection {
    /// Returns why the selection is invalid, if it is.
    pub fn validation_error(&self) -> Option<String> {
        let is_reversed = |range| matches!(range, (Some(first), Some(last)) if first > last);
        let run_count = self.runs.len();
        let metric_count = self.metrics.len();

        Some(match self.detail {
            _ if !(1..=MAX_NAMES).contains(&run_count) => {
                format!("{run_count} runs were specified: expected 1 to {MAX_NAMES}")
            }
            _ if metric_count > MAX_NAMES => {
                format!(
                    "{metric_count} metrics were specified: expected at most {MAX_NAMES}; use `*`"
                )
            }
            _ if is_reversed(self.steps) => "the start step is after the end step".into(),
            _ if is_reversed(self.times_ms) => "the start time is after the end time".into(),
            CurveDetail::Thinned(points @ ..MIN_THINNED_POINTS) => {
                format!(
                    "cannot downsample a curve to {points} points: expected at least {MIN_THINNED_POINTS}"
                )
            }
            _ => return None,
        })
    }

    pub(super) fn includes_metric(&self, name: &str) -> bool {
        // Histogram buckets are internal, and hidden unless requested explicitly.
        let is_hidden = name.starts_with(histogram::PREFIX);
        let mut patterns =
            self.metrics.iter().filter(|it| !is_hidden || it.starts_with(histogram::PREFIX));
        (self.metrics.is_empty() && !is_hidden)
            || patterns.any(|pattern| matches_glob(pattern, name))
    }

    /// Returns the time before which segments can be skipped. A margin of ten minutes allows for
    /// clock skew and clock resets.
    pub(super) fn since_ms(&self) -> u64 {
        self.times_ms
            .0
            .filter(|_| self.skips_earlier_segments)
            .map_or(0, |ms| ms.saturating_sub(600_000))
    }

    pub(super) fn includes_rank(&self, rank: u32) -> bool {
        self.rank.is_none_or(|selected_rank| selected_rank == rank)
    }

    /// Removes the points outside the step and time ranges.
    pub(super) fn clip(&self, points: &mut Vec<CurvePoint>) {
        if (self.steps, self.times_ms) != Default::default() {
            let range = |(first, last): (Option<u64>, Option<u64>)| {
                first.map_or(i128::MIN, i128::from)..=last.map_or(i128::MAX, i128::from)
            };
            let steps = range(self.steps);
            let times = range(self.times_ms);
            points.retain(|point| {
                steps.contains(&point.step.into()) && times.contains(&point.time_ms.into())
            });
        }
    }
}

/// Returns a sort key that puts the most commonly watched metrics first, and system metrics last.
pub fn display_order(metric: &str) -> (bool, usize) {
    // `:p` matches percentiles, such as `latency:p99`.
    let priority_keywords = ["loss", "acc", "valid", "requests", "errors", ":p", "rate", "norm"];
    let name = metric.to_lowercase();
    let is_system_metric = name.starts_with("system:") || name.starts_with("system/");
    (
        is_system_metric,
        priority_keywords
            .iter()
            .position(|it| name.contains(it))
            .unwrap_or(priority_keywords.len()),
    )
}

/// Returns whether a name matches a pattern in which `*` is a wildcard. Glob libraries also
/// interpret `?`, `[` and `{`, which must stay literal in metric names.
pub fn matches_glob(pattern: &str, name: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name.strip_prefix(head).and_then(|name| name.strip_suffix(tail));
    let mut parts = middle.split('*');
    inner
        .and_then(|inner| parts.try_fold(inner, |remaining, it| Some(remaining.split_once(it)?.1)))
        .is_some()
}
