//! Runs, their metric curves, and gaps in them. A *generation* is one start of a workload's
//! processes.

use std::fmt;

use api::records::Phase;
use serde::{Deserialize, Serialize};

use crate::metrics::logged;

/// The metrics of a job, a command, an external run, or all replicas of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunCurves {
    /// The run's name.
    pub name: String,
    /// The run's id.
    pub id: String,
    /// The name, or the id if the run was selected by id.
    pub label: String,
    /// The kind of record, such as a job or an endpoint.
    pub kind: String,
    /// The current phase.
    pub state: Phase,
    /// When the run first started.
    pub started_ms: Option<u64>,
    /// The names of all metrics, including unselected ones.
    #[serde(rename = "names")]
    pub metric_names: Vec<String>,
    /// Whether any process has written a metric stream, even an empty one.
    pub has_streams: bool,
    /// Describes any output of the processes that was not retained.
    pub warning: Option<String>,
    /// All gaps, regardless of the selection.
    pub gaps: Vec<CurveGap>,
    /// The selected curves.
    #[serde(skip)]
    pub curves: Vec<Curve>,
}

/// A single measurement on a curve.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CurvePoint {
    /// The step, or a one-based index if the curve has no steps.
    pub step: i64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The value, which may be NaN or infinite.
    pub value: f64,
    /// The generation that measured the point, or 0 if user code logged it.
    pub generation: u32,
    /// Whether a later generation restarted from this step or an earlier one.
    pub is_replaced: bool,
}

impl CurvePoint {
    /// Returns whether user code logged the point, rather than the worker capturing it.
    pub fn is_logged(&self) -> bool {
        u64::from(self.generation) == logged::GENERATION.0
    }
}

/// The selected points of one metric and rank. The statistics cover the points that were not
/// replaced, before thinning.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Curve {
    /// The name of the metric.
    pub metric: String,
    /// For an endpoint, the name of the variant. `logged` marks a curve that user code logged, if
    /// the worker captured a metric of the same name. Otherwise empty.
    pub variant: String,
    /// The rank or replica.
    pub rank: u32,
    /// Whether the source reported steps. Without steps, points that a restart repeats cannot be
    /// recognized.
    pub has_steps: bool,
    /// Number of points.
    pub count: u64,
    /// The number of points that are NaN or infinite.
    pub non_finite_count: u64,
    /// The number of replaced points, which `count` excludes.
    pub replaced_count: u64,
    /// Number of generations that have points.
    pub generation_count: u64,
    /// The smallest and the largest finite value.
    pub extremes: Option<(f64, f64)>,
    /// The last point.
    pub last: Option<CurvePoint>,
    /// The points that the selection requests, in measurement order. Logged points are sorted by
    /// step.
    pub points: Vec<CurvePoint>,
}

/// Points that are or may be missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CurveGap {
    /// The variant of an endpoint; otherwise empty.
    pub variant: String,
    /// The generation in which the affected process started, or in which it wrote its last points.
    /// 0 for logged points.
    pub generation: u64,
    /// The process's rank in that generation, or `None` for all ranks.
    pub rank: Option<u32>,
    /// The start of the gap, or `None` if it extends from the beginning.
    pub from_ms: Option<u64>,
    /// The end of the gap, or `None` if it extends to the end of the process.
    pub to_ms: Option<u64>,
    /// The number of missing points, if known.
    pub points: Option<u64>,
    /// Why the points are missing.
    pub reason: String,
}

impl CurveGap {
    /// Returns whether this gap lies between `point` and `next`, or after a curve's last point.
    pub fn follows_point(
        &self,
        curve: &Curve,
        point: &CurvePoint,
        next: Option<&CurvePoint>,
    ) -> bool {
        if point.is_logged() != (self.generation == logged::GENERATION.0)
            || self.variant != curve.variant
            || self.rank.is_some_and(|rank| rank != curve.rank)
        {
            return false;
        }

        let is_before_next = |from| next.is_none_or(|next| from < next.time_ms);
        match (self.from_ms, self.to_ms) {
            // If the curve has points during the gap, the gap concerns other metrics.
            (Some(from), Some(to)) => {
                point.time_ms <= from
                    && is_before_next(from)
                    && is_before_next(to.saturating_sub(1))
            }
            (Some(from), None) => point.time_ms <= from && is_before_next(from),
            (None, _) => {
                u64::from(point.generation) < self.generation
                    && next.is_none_or(|next| u64::from(next.generation) >= self.generation)
            }
        }
    }
}

/// Describes the gap, omitting its times.
impl fmt::Display for CurveGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.points {
            Some(1) => write!(f, "1 point is missing")?,
            Some(points) => write!(f, "{points} points are missing")?,
            None => write!(f, "points may be missing")?,
        }

        if self.generation == logged::GENERATION.0 {
            return write!(f, " from the logged points: {}", self.reason);
        }

        write!(f, " in generation {}", self.generation)?;
        if let Some(rank) = self.rank {
            write!(f, ", rank {rank}")?;
        }
        if !self.variant.is_empty() {
            write!(f, " of variant {}", self.variant)?;
        }
        write!(f, ": {}", self.reason)
    }
}
