//! Softmax cross-entropy, summed over rows. Under tensor parallelism the classes are sharded across
//! ranks, which exchange only a few values per row.

use std::sync::Arc;

use burn::backend::flex::FlexTensor;
use burn::tensor::{Int, Tensor};
use rayon::prelude::*;

use crate::flat::FlatBuffer;
use crate::fused::{FusedOp, apply_op, as_mut_slice, as_slice, from_vec, op_input};
use crate::gpu;
use crate::linear::{Activation, linear, linear_transposed};
use crate::parallel::{map_row_chunks, rows_per_chunk};
use crate::stack::Stack;
use crate::tensor::{class_ids, with_slice};
use crate::tensor_group::TensorGroup;
use crate::vector::{exp, maximum, sum_by};
use crate::vectorized;

/// Returns each microbatch's sum over rows of −log softmax(logits)\[target\], and its number of
/// rows whose argmax is the target (ties go to the first class). Both stay on the device.
///
/// `logits` is `[rows, classes]`, or this rank's shard of the classes. `targets` is `[rows]`, with
/// values below the number of classes.
pub fn cross_entropy(
    logits: Tensor<2>,
    targets: &Tensor<1, Int>,
    group: &TensorGroup,
    stack: Stack,
) -> (Tensor<1>, FlatBuffer) {
    let [_, classes] = logits.dims();
    let targets = class_ids(targets);
    let gpu_values = FlatBuffer::from(logits.clone()).gpu_values().cloned();
    if let Some(values) = gpu_values {
        return gpu::cross_entropy(logits, values, &targets, group);
    }

    let max_and_argmax = |row: &[f32]| {
        let max = vectorized!(maximum(row));
        [max, row.iter().position(|&x| x == max).map_or(f32::NAN, |index| index as f32)]
    };
    let local_maxima: Vec<_> = with_slice(logits.clone(), |logits| {
        logits
            .par_chunks_exact(classes)
            .with_min_len(rows_per_chunk(classes))
            .map(max_and_argmax)
            .collect()
    });

    let mut row_maxima = Vec::new();
    let mut correct_counts = Vec::new();
    for microbatch in 0..stack.microbatches() {
        let local_maxima = stack.part(microbatch, &local_maxima).as_flattened();
        let (maxima, correct_count) =
            reduce_maxima(local_maxima, stack.part(microbatch, &targets), classes, group);
        row_maxima.extend(maxima);
        correct_counts.push(correct_count as f32);
    }

    let rows = targets
        .into_iter()
        .map(|target| group.local_index(target, classes))
        .zip(row_maxima)
        .collect();
    (
        apply_op(CrossEntropy { rows, group: group.clone(), stack }, [op_input(logits)]),
        correct_counts.into(),
    )
}

/// Returns the [`cross_entropy`] of a dense layer's output, which a GPU computes in one operation.
/// `weight` is a flattened `[inputs, classes]`, or its transpose. A backward pass must start at the
/// returned loss.
pub fn output_loss(
    x: Tensor<2>,
    weight: Tensor<1>,
    is_transposed: bool,
    targets: &Tensor<1, Int>,
    group: &TensorGroup,
) -> (Tensor<1>, FlatBuffer) {
    if let Some(gpu) = op_input(x.clone()).gpu() {
        return gpu::output_loss(gpu, x, weight, is_transposed, &class_ids(targets), group);
    }

    let logits = match is_transposed {
        true => linear_transposed(x, weight),
        false => linear(x, weight, None, Activation::None, Stack::SINGLE),
    };
    cross_entropy(logits, targets, group, Stack::SINGLE)
}

/// Returns each row's largest logit across all ranks, and the number of correct predictions.
/// `local_maxima` holds this rank's maximum and argmax for each row. Indices are exact in f32,
/// because no model has 2^24 classes.
fn reduce_maxima(
    local_maxima: &[f32],
    targets: &[usize],
    classes: usize,
    group: &TensorGroup,
) -> (Vec<f32>, u64) {
    let all_maxima = group.all_gather(local_maxima);
    let mut correct_count = 0;
    let row_max = |(row, &target): (usize, &usize)| {
        let rank_entry = |rank: usize| &all_maxima[rank * local_maxima.len() + 2 * row..][..2];
        // `max_by` returns the last maximum, so reversing makes ties go to the first rank.
        let ranks = (0..group.rank_count()).rev();
        let best_rank =
            ranks.max_by(|a, b| rank_entry(*a)[0].total_cmp(&rank_entry(*b)[0])).unwrap_or(0);
        correct_count +=
            u64::from((best_rank * classes) as f32 + rank_entry(best_rank)[1] == target as f32);
        rank_entry(best_rank)[0]
    };
    (targets.iter().enumerate().map(row_max).collect(), correct_count)
}

#[derive(Clone, Debug)]
struct CrossEntropy {
    /// For each row, the target's local index if its class is on this rank, and the largest logit.
    rows: Arc<[(Option<usize>, f32)]>,
    group: TensorGroup,
    stack: Stack,
}

impl FusedOp<1> for CrossEntropy {
    /// The logits, which the backward pass overwrites with their gradients, and each row's sum of
    /// exponentials.
    type Saved = (FlexTensor, Vec<f32>);

    fn forward(
        &self,
        [logits]: &[FlexTensor; 1],
        _save_for_backward: bool,
    ) -> (FlexTensor, Self::Saved) {
        let rows = logits.layout().shape()[0];
        let classes = logits.layout().shape()[1];
        assert_eq!(rows, self.rows.len(), "one target per row of logits");

        let rows = as_slice(logits).par_chunks_exact(classes).zip(&*self.rows);
        let local_sums =
            rows.with_min_len(rows_per_chunk(classes)).map(|(logits, &(target, max))| {
                let exp_sum = vectorized!(sum_by(
                    logits,
                    #[inline(always)]
                    |x| exp(x - max)
                ));
                [exp_sum, target.map_or(0.0, |target| logits[target] - max)]
            });

        let global_sums =
            self.group.all_reduce(local_sums.collect::<Vec<_>>().into_flattened().into());
        let global_sums = global_sums.read();

        // Each row is [sum of exponentials, target logit minus the maximum].
        let loss = |row: &[f32; 2]| libm::log(row[0].into()) - f64::from(row[1]);
        let microbatches = global_sums.chunks(self.stack.part_len(global_sums.len()));
        let losses =
            microbatches.map(|rows| rows.as_chunks().0.iter().map(loss).sum::<f64>() as f32);
        let exp_sums = global_sums.iter().step_by(2).copied().collect();
        (from_vec(losses.collect(), &[self.stack.microbatches()]), (logits.clone(), exp_sums))
    }

    fn backward(
        &self,
        (mut logits, exp_sums): Self::Saved,
        gradient: FlexTensor,
        _: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let factors = as_slice(&gradient);
        let microbatch_rows = self.stack.part_len(self.rows.len());
        let classes = logits.layout().shape()[1];
        map_row_chunks(as_mut_slice(&mut logits), classes, |first_row, rows| {
            vectorized!(for (index, row) in (first_row..).zip(rows.chunks_exact_mut(classes)) {
                let (target, max) = self.rows[index];
                let factor = factors[index / microbatch_rows];
                let scale = factor / exp_sums[index];
                for x in &mut *row {
                    *x = exp(*x - max) * scale;
                }
                if let Some(target) = target {
                    row[target] -= factor;
                }
            });
        });
        [Some(logits)]
    }
}
