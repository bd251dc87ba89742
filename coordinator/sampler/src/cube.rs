//! Maps a search space to the unit cube that the models work in: each parameter is a position from
//! 0 to 1.
//!
//! A point has one extra coordinate, which is 0 for a trial of this search and 1 for a *foreign*
//! trial from a similar search. The Gaussian process learns how well results carry over between the
//! two.

use api_job::space::{ParameterRange, ParameterValues, SampledTrial, SearchSpace, TrialOutcome};

use crate::random::SplitMix64;

/// A point with its observed loss.
#[derive(Clone)]
pub struct Observation {
    pub point: Vec<f64>,
    pub loss: f64,
}

pub struct UnitCube<'a> {
    space: &'a SearchSpace,
    pub axes: Vec<&'a ParameterRange>,
}

impl<'a> UnitCube<'a> {
    pub fn new(space: &'a SearchSpace) -> Self {
        Self { space, axes: space.ranges().values().collect() }
    }

    /// Returns whether an axis is unordered, so that its values are only equal or different.
    pub fn is_categorical(&self, axis: usize) -> bool {
        !matches!(self.axes.get(axis), Some(ParameterRange::Numbers(_)))
    }

    /// Rounds a position to the nearest valid value on an axis.
    pub fn snap(&self, axis: usize, position: f64) -> f64 {
        match self.axes[axis] {
            ParameterRange::Numbers(range) if range.is_integer || range.min == range.max => {
                range.position(range.number_at(position))
            }
            ParameterRange::Numbers(_) => position.clamp(0.0, 1.0),
            ParameterRange::Categories(values) => {
                let count = values.len() as f64;
                // Each category is represented by the centre of its equal slice of the axis.
                ((position * count).floor().clamp(0.0, count - 1.0) + 0.5) / count
            }
        }
    }

    /// Returns the valid point nearest to the given position on each axis.
    pub fn snapped_point(&self, mut position: impl FnMut(usize) -> f64) -> Vec<f64> {
        (0..self.axes.len()).map(|axis| self.snap(axis, position(axis))).chain([0.0]).collect()
    }

    pub fn random_point(&self, rng: &mut SplitMix64) -> Vec<f64> {
        self.snapped_point(|_| rng.uniform())
    }

    /// Returns the `index`th combination in a space without continuous parameters. The last
    /// parameter changes fastest.
    pub fn nth_combination(&self, mut index: u64) -> ParameterValues {
        let next_value = |(name, range): (&String, &ParameterRange)| {
            let count = range.value_count().unwrap_or(1);
            let value = range.nth(index % count);
            index /= count;
            (name.clone(), value)
        };
        self.space.ranges().iter().rev().map(next_value).collect()
    }

    pub fn to_parameters(&self, point: &[f64]) -> ParameterValues {
        let ranges = self.space.ranges().iter().zip(point);
        ranges.map(|((name, range), &position)| (name.clone(), range.value_at(position))).collect()
    }

    /// Returns the point for some parameter values, and whether this search could have proposed
    /// them.
    pub fn locate(&self, values: &ParameterValues, mut is_foreign: bool) -> (Vec<f64>, bool) {
        let mut is_inside = true;
        let mut point = Vec::with_capacity(self.axes.len() + 1);
        for (axis, (name, range)) in self.space.ranges().iter().enumerate() {
            let position = values.get(name).and_then(|value| range.position(value));
            is_foreign |= position.is_none();
            is_inside &= position.is_some_and(|position| self.snap(axis, position) == position);
            // For a missing or unknown value, -1 matches no category, and 0.5 is the middle of a
            // numeric range.
            let fallback_position = if self.is_categorical(axis) { -1.0 } else { 0.5 };
            // Values from another search may lie outside [0, 1]. Allow up to two range widths on
            // each side.
            point.push(position.unwrap_or(fallback_position).clamp(-2.0, 3.0));
        }

        point.push(f64::from(is_foreign));
        (point, is_inside && !is_foreign)
    }

    /// Converts a trial to an observation, if it has a finite loss.
    pub fn observation(&self, trial: &SampledTrial) -> Option<Observation> {
        Some(Observation {
            loss: finite_loss(trial)?,
            point: self.locate(&trial.values, trial.is_transferred).0,
        })
    }
}

/// Returns a trial's loss if it is finite, clamped so that sums cannot overflow.
pub fn finite_loss(trial: &SampledTrial) -> Option<f64> {
    match trial.outcome {
        TrialOutcome::Loss(loss) if loss.is_finite() => Some(loss.clamp(-1e100, 1e100)),
        _ => None,
    }
}

/// Converts a point to a key for use in a set.
pub fn point_key(point: &[f64]) -> Vec<u64> {
    // Adding 0.0 turns -0.0 into 0.0, so that both have the same bits.
    point.iter().map(|position| (position + 0.0).to_bits()).collect()
}
