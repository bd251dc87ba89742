//! Sums gradients in the number format that the job has chosen.
//!
//! In bf16, each lane's gradient and the result of each addition are rounded, on a rank as well as
//! between ranks. Rounding only what is sent would make the result depend on the number of ranks.
//! A rank stores the rounded values as f32.

use api::job::GradientPrecision;
use collective::{LaneFold, LaneTree, Subtree};
use ops::{Device, FlatBuffer};

use super::pieces::FlatSegments;

/// A gradient, or a part of one.
pub trait Gradient: Default {
    /// Adds a gradient of the same shape.
    fn add(&mut self, other: Self);

    /// Rounds the values to bf16.
    fn round(&mut self);
}

impl Gradient for FlatBuffer {
    fn add(&mut self, other: Self) {
        self.accumulate(other);
    }

    fn round(&mut self) {
        // Values on a GPU stay there, whichever device is named.
        *self = std::mem::take(self).round_to_bf16(&Device::Cpu).into_f32();
    }
}

impl Gradient for FlatSegments {
    fn add(&mut self, other: Self) {
        self.accumulate(other);
    }

    fn round(&mut self) {
        self.segments_mut().for_each(Gradient::round);
    }
}

/// Adds up the gradients of consecutive lanes, in the order of the lane tree.
pub struct GradientFold<T> {
    fold: LaneFold<T>,
    precision: GradientPrecision,
}

impl<T: Gradient> GradientFold<T> {
    pub fn new(tree: LaneTree, precision: GradientPrecision) -> Self {
        let add: fn(&mut T, T) = match precision {
            GradientPrecision::F32 => T::add,
            GradientPrecision::Bf16 => |sum, addend| {
                sum.add(addend);
                sum.round();
            },
        };
        Self { fold: LaneFold::new(tree, add), precision }
    }

    /// Adds the gradient of the next lanes.
    pub fn push(&mut self, lanes: Subtree, mut gradient: T) {
        // The sum of several lanes is rounded already.
        if self.precision == GradientPrecision::Bf16 && lanes.len == 1 {
            gradient.round();
        }
        self.fold.push_subtree(lanes, gradient);
    }

    /// See [`LaneFold::finish`].
    pub fn finish(&mut self) -> Vec<(Subtree, T)> {
        self.fold.finish()
    }
}
