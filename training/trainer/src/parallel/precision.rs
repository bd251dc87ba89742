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
    /// Computes `a + (b + (c + …))` for gradients of the same shape.
    fn sum_from_right(terms: Vec<Self>) -> Self;

    /// Rounds the values to bf16.
    fn round(&mut self);
}

impl Gradient for FlatBuffer {
    fn sum_from_right(terms: Vec<Self>) -> Self {
        FlatBuffer::sum_from_right(vec![terms]).remove(0)
    }

    fn round(&mut self) {
        // Values on a GPU stay there, whichever device is named.
        *self = std::mem::take(self).round_to_bf16(&Device::Cpu).into_f32();
    }
}

impl Gradient for FlatSegments {
    fn sum_from_right(terms: Vec<Self>) -> Self {
        FlatSegments::sum_from_right(terms)
    }

    fn round(&mut self) {
        self.segments_mut().for_each(Gradient::round);
    }
}

/// Adds up the gradients of consecutive lanes, in the order of the lane tree.
pub struct GradientFold<T> {
    /// A lane can complete several levels of the tree. The fold only collects their terms, so that
    /// one pass over memory adds them all. Between two lanes, each subtree has a single term.
    fold: LaneFold<Vec<T>>,
    precision: GradientPrecision,
}

impl<T: Gradient> GradientFold<T> {
    pub fn new(tree: LaneTree, precision: GradientPrecision) -> Self {
        let collect_terms: fn(&mut Vec<T>, Vec<T>) = |left, right| left.extend(right);
        Self { fold: LaneFold::new(tree, collect_terms), precision }
    }

    /// Adds the gradient of the next lanes.
    pub fn push(&mut self, lanes: Subtree, mut gradient: T) {
        // The sum of several lanes is rounded already.
        if self.precision == GradientPrecision::Bf16 && lanes.len == 1 {
            gradient.round();
        }
        self.fold.push_subtree(lanes, vec![gradient]);

        let Some(terms) = self.fold.last_sum_mut().filter(|terms| terms.len() > 1) else { return };
        let add_and_round = |right: T, left: T| {
            let mut sum = T::sum_from_right(vec![left, right]);
            sum.round();
            sum
        };
        let sum = match self.precision {
            GradientPrecision::F32 => T::sum_from_right(std::mem::take(terms)),
            GradientPrecision::Bf16 => {
                terms.drain(..).rev().reduce(add_and_round).unwrap_or_default()
            }
        };
        terms.push(sum);
    }

    /// See [`LaneFold::finish`].
    pub fn finish(&mut self) -> Vec<(Subtree, T)> {
        let sums = self.fold.finish().into_iter();
        sums.map(|(subtree, mut terms)| (subtree, terms.remove(0))).collect()
    }
}

#[cfg(test)]
mod tests {
    use ops::testing::seeded_noise;

    use super::*;

    /// Returns a lane's gradient. The magnitudes differ, so that another order rounds differently.
    fn lane_values(lane: u32) -> Vec<f32> {
        let scale = [1.1, -310.7, 0.013, 47.3, 290.9][lane as usize % 5];
        seeded_noise(&lane.to_string(), 21).into_iter().map(|value| scale * value).collect()
    }

    fn tree_sum(node: Subtree, precision: GradientPrecision) -> FlatBuffer {
        let mut sum = match node.children() {
            Some((left, right)) => {
                let mut sum = tree_sum(left, precision);
                sum.accumulate(tree_sum(right, precision));
                sum
            }
            None => FlatBuffer::from(lane_values(node.start)),
        };
        if precision == GradientPrecision::Bf16 {
            sum.round();
        }
        sum
    }

    #[test]
    fn lanes_are_summed_in_tree_order_on_every_device() {
        for device in [Device::Cpu, Device::Gpu(cuda::testing::mock_gpu())] {
            let lane_gradient = |lane: u32| {
                let values = lane_values(lane);
                let mut segments =
                    [&values[..16], &values[16..]].map(|it| FlatBuffer::from(it.to_vec()));
                segments.iter_mut().for_each(|segment| segment.move_to(&device));
                FlatSegments::new(0, segments)
            };

            for precision in [GradientPrecision::F32, GradientPrecision::Bf16] {
                for lanes in [1, 2, 3, 7, 8, 11] {
                    let tree = LaneTree::new(lanes);
                    let mut fold = GradientFold::new(tree, precision);
                    for lane in 0..lanes {
                        fold.push(Subtree { start: lane, len: 1 }, lane_gradient(lane));
                    }

                    let actual = fold.finish().remove(0).1.get(0..21);
                    let expected = tree_sum(tree.root(), precision);
                    assert_eq!(actual.read(), expected.read(), "{lanes} lanes in {precision:?}");
                }
            }
        }
    }
}
