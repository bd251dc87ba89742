//! Maps a search space to the unit cube that the models work in: each parameter is a position from
//! 0 to 1.
//!
//! A point has one extra coordinate, which is 0 for a trial of this search and 1 for a *foreign*
//! trial from a similar search. The Gaussian process learns how well results carry over between the
//! two.

use api_job::space::{Outcome, Point, Range, Space, Trial};

use crate::random::Random;

/// A point with its observed loss.
#[derive(Clone)]
pub struct Sample {
    pub point: Vec<f64>,
    pub loss: f64,
}

pub struct Cube<'a> {
    space: &'a Space,
    pub axes: Vec<&'a Range>,
}

impl<'a> Cube<'a> {
    pub fn new(space: &'a Space) -> Self {
        Self { space, axes: space.ranges().values().collect() }
    }

    /// Returns whether an axis is unordered, so that its values are only equal or different.
    pub fn is_categorical(&self, axis: usize) -> bool {
        !matches!(self.axes.get(axis), Some(Range::Numbers(_)))
    }

    /// Rounds a position to the nearest valid value on an axis.
    pub fn snap(&self, axis: usize, position: f64) -> f64 {
        match self.axes[axis] {
            Range::Numbers(it) if it.is_integer || it.min == it.max => {
                it.position(it.number(position))
            }
            Range::Numbers(_) => position.clamp(0.0, 1.0),
            Range::Categories(values) => {
                let count = values.len() as f64;
                ((position * count).floor().clamp(0.0, count - 1.0) + 0.5) / count
            }
        }
    }

    /// Returns the valid point nearest to the given position on each axis.
    pub fn point(&self, mut position: impl FnMut(usize) -> f64) -> Vec<f64> {
        (0..self.axes.len()).map(|axis| self.snap(axis, position(axis))).chain([0.0]).collect()
    }

    pub fn random(&self, random: &mut Random) -> Vec<f64> {
        self.point(|_| random.uniform())
    }

    /// Returns the `index`th combination in a space without continuous parameters. The last
    /// parameter changes fastest.
    pub fn nth(&self, mut index: u64) -> Point {
        let digit = |(name, range): (&String, &Range)| {
            let count = range.count().unwrap_or(1);
            let value = range.nth(index % count);
            index /= count;
            (name.clone(), value)
        };
        self.space.ranges().iter().rev().map(digit).collect()
    }

    pub fn values(&self, point: &[f64]) -> Point {
        let ranges = self.space.ranges().iter().zip(point);
        ranges.map(|((name, range), &position)| (name.clone(), range.value(position))).collect()
    }

    /// Returns the point for some parameter values, and whether this search could have proposed
    /// them.
    pub fn locate(&self, values: &Point, mut is_foreign: bool) -> (Vec<f64>, bool) {
        let mut is_inside = true;
        let mut point = Vec::with_capacity(self.axes.len() + 1);
        for (axis, (name, range)) in self.space.ranges().iter().enumerate() {
            let position = values.get(name).and_then(|value| range.position(value));
            is_foreign |= position.is_none();
            is_inside &= position.is_some_and(|position| self.snap(axis, position) == position);
            let unknown = if self.is_categorical(axis) { -1.0 } else { 0.5 };
            point.push(position.unwrap_or(unknown).clamp(-2.0, 3.0));
        }

        point.push(f64::from(is_foreign));
        (point, is_inside && !is_foreign)
    }

    /// Converts a trial to an observation, if it has a finite loss.
    pub fn sample(&self, trial: &Trial) -> Option<Sample> {
        Some(Sample {
            loss: loss(trial)?,
            point: self.locate(&trial.values, trial.is_transferred).0,
        })
    }
}

/// Returns a trial's loss if it is finite, clamped so that sums cannot overflow.
pub fn loss(trial: &Trial) -> Option<f64> {
    match trial.outcome {
        Outcome::Loss(loss) if loss.is_finite() => Some(loss.clamp(-1e100, 1e100)),
        _ => None,
    }
}

/// Converts a point to a key for use in a set.
pub fn bits(point: &[f64]) -> Vec<u64> {
    point.iter().map(|position| (position + 0.0).to_bits()).collect()
}
