//! Runs, their curves and their gaps.

use std::fmt;

use api::records::Phase;
use serde::{Deserialize, Serialize};

use crate::metrics::logged;

/// A job, a command, a run outside the cluster, or all replicas of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Its name, or its id if it was asked for by its id.
    pub label: String,
    /// Its kind.
    pub kind: String,
    /// Its state.
    pub state: Phase,
    /// When it first ran.
    pub started_ms: Option<u64>,
    /// The names of all its metrics, also of those that were not selected.
    pub names: Vec<String>,
    /// Whether any of its processes has written to the store, if only that it has no points.
    pub has_streams: bool,
    /// What its processes have written that is not kept.
    pub warning: Option<String>,
    /// What is missing, whatever was selected.
    pub gaps: Vec<Gap>,
    /// The selected curves.
    #[serde(skip)]
    pub curves: Vec<Curve>,
}

/// One value of a curve.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Point {
    /// Its step, or its number from 1 if the curve has no steps.
    pub step: i64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// It may be NaN or infinite.
    pub value: f64,
    /// The generation in which it was measured; 0: a program has logged it.
    pub generation: u32,
    /// A later generation has gone back to this step or an earlier one.
    pub is_replaced: bool,
}

impl Point {
    /// Whether a program has logged it. Otherwise the worker has captured it.
    pub fn is_logged(&self) -> bool {
        u64::from(self.generation) == logged::GENERATION.0
    }
}

/// The selected points of one metric and one rank. Its figures are about those that were not replaced, before thinning.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Curve {
    /// The name of the metric.
    pub metric: String,
    /// The variant of an endpoint, or `logged` if the worker has captured a metric of the same name; otherwise empty.
    pub variant: String,
    /// The rank or replica.
    pub rank: u32,
    /// False: the source gave no steps, so repeated work cannot be recognised.
    pub has_steps: bool,
    /// Number of points.
    pub count: u64,
    /// Number of those that are NaN or infinite.
    pub not_finite: u64,
    /// Number of further points that were replaced.
    pub replaced: u64,
    /// Number of generations that have points.
    pub generations: u64,
    /// The smallest and the largest finite value.
    pub extremes: Option<(f64, f64)>,
    /// The last point.
    pub last: Option<Point>,
    /// As many as the selection asks for, in the order in which they were measured. Logged ones are sorted by step.
    pub points: Vec<Point>,
}

/// Points that are or may be missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gap {
    /// The variant of an endpoint; otherwise empty.
    pub variant: String,
    /// The generation in which the process was started, or in which its points break off; 0: logged points.
    pub generation: u64,
    /// Its rank in that generation; absent: all ranks.
    pub rank: Option<u32>,
    /// The time after which points are missing; absent: from the start.
    pub from_ms: Option<u64>,
    /// The time up to which they are missing; absent: to the end of the process.
    pub to_ms: Option<u64>,
    /// Their number, if it is known.
    pub points: Option<u64>,
    /// Why.
    pub reason: String,
}

impl Gap {
    /// Whether points of a curve may be missing between two of its points, or after its last one.
    pub fn follows(&self, curve: &Curve, point: &Point, next: Option<&Point>) -> bool {
        if point.is_logged() != (self.generation == logged::GENERATION.0)
            || self.variant != curve.variant
            || self.rank.is_some_and(|rank| rank != curve.rank)
        {
            return false;
        }
        let is_before = |from| next.is_none_or(|next| from < next.time_ms);
        match (self.from_ms, self.to_ms) {
            // Points within the time of a gap show that it is about other metrics.
            (Some(from), Some(to)) => {
                point.time_ms <= from && is_before(from) && is_before(to.saturating_sub(1))
            }
            (Some(from), None) => point.time_ms <= from && is_before(from),
            (None, _) => {
                u64::from(point.generation) < self.generation
                    && next.is_none_or(|next| u64::from(next.generation) >= self.generation)
            }
        }
    }
}

/// Without its times.
impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.points {
            Some(1) => write!(f, "1 point is missing")?,
            Some(points) => write!(f, "{points} points are missing")?,
            None => write!(f, "points may be missing")?,
        }
        if self.generation == logged::GENERATION.0 {
            return write!(f, " of those that were logged: {}", self.reason);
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
