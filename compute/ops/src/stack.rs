//! Lets one pass compute several microbatches, with the same bits as one pass for each.
//!
//! Outputs and input gradients are computed row by row, so they do not depend on the other rows.
//! A parameter's gradient is a sum over rows. It is therefore computed for each microbatch, and
//! the results are added in pairs, as separate passes would add them.

use std::ops::Range;

use crate::vector::{add_rows, round_to_bf16};
use crate::vectorized;

/// Consecutive microbatches of equal size, whose rows follow each other in one tensor.
///
/// Only operations on the CPU support more than one microbatch. A block must use each parameter
/// once, because two gradients of one parameter would be added after the microbatches' sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stack {
    microbatches: usize,
    sums_in_bf16: bool,
}

impl Stack {
    /// A single microbatch.
    pub const SINGLE: Self = Self { microbatches: 1, sums_in_bf16: false };

    /// Describes a stack. With `sums_in_bf16`, the terms and the result of each addition of two
    /// gradients are rounded to bf16.
    ///
    /// # Panics
    /// If `microbatches` is not a power of two.
    pub fn new(microbatches: usize, sums_in_bf16: bool) -> Self {
        assert!(microbatches.is_power_of_two(), "microbatches are added in pairs");
        Self { microbatches, sums_in_bf16 }
    }

    /// Returns the number of microbatches.
    pub fn microbatches(self) -> usize {
        self.microbatches
    }

    /// Returns the length of one microbatch's part of `total` rows or values.
    pub(crate) fn part_len(self, total: usize) -> usize {
        assert!(total.is_multiple_of(self.microbatches), "stacked microbatches have equal sizes");
        total / self.microbatches
    }

    /// Returns one microbatch's range of `total` rows or values.
    pub(crate) fn part_range(self, microbatch: usize, total: usize) -> Range<usize> {
        let len = self.part_len(total);
        microbatch * len..(microbatch + 1) * len
    }

    /// Returns one microbatch's part of `values`.
    pub(crate) fn part<T>(self, microbatch: usize, values: &[T]) -> &[T] {
        &values[self.part_range(microbatch, values.len())]
    }

    /// Adds up the gradients that `gradient_of` computes for each microbatch.
    pub(crate) fn sum(self, gradient_of: impl Fn(usize) -> Vec<f32> + Sync) -> Vec<f32> {
        self.sum_range(0..self.microbatches, &gradient_of)
    }

    fn sum_range(
        self,
        microbatches: Range<usize>,
        gradient_of: &(dyn Fn(usize) -> Vec<f32> + Sync),
    ) -> Vec<f32> {
        if microbatches.len() == 1 {
            return gradient_of(microbatches.start);
        }

        let middle = microbatches.start.midpoint(microbatches.end);
        let (mut sum, addend) = rayon::join(
            || self.sum_range(microbatches.start..middle, gradient_of),
            || self.sum_range(middle..microbatches.end, gradient_of),
        );

        if self.sums_in_bf16 {
            vectorized!(for (sum, addend) in sum.iter_mut().zip(&addend) {
                *sum = round_to_bf16(round_to_bf16(*sum) + round_to_bf16(*addend));
            });
        } else {
            vectorized!(add_rows(&mut sum, &addend));
        }
        sum
    }
}
