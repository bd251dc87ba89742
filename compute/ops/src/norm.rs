//! Normalisation over the last dimension: layer norm (Ba, Kiros and Hinton 2016; biased variance), and
//! RMS norm (Zhang and Sennrich 2019), which neither subtracts the mean nor adds a bias.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, OpInput, apply_op, as_slice, from_vec, op_input};
use crate::gpu;
use crate::parallel::{add_partial_sums, build_rows, rows_per_chunk, uninitialized_vec};
use crate::stack::Stack;
use crate::vector::{add_rows, sum_by, sum_pairs_by};
use crate::vectorized;

/// The epsilon that PyTorch and GPT-2 use.
pub const EPSILON: f32 = 1e-5;

/// The minimum number of rows in each partial sum of the parameter gradients.
const MIN_ROWS_PER_CHUNK: usize = 32;

/// Normalises every row of `x` `[rows, width]`, then scales and shifts it; `weight` and `bias` are
/// `[width]`.
pub fn layer_norm(x: Tensor<2>, weight: Tensor<1>, bias: Tensor<1>, stack: Stack) -> Tensor<2> {
    Norm { subtract_mean: true, epsilon: EPSILON, stack }.run([
        op_input(x),
        op_input(weight),
        op_input(bias),
    ])
}

/// Divides every row of `x` `[rows, width]` by its root mean square, then scales it; `weight` is
/// `[width]`.
pub fn rms_norm(x: Tensor<2>, weight: Tensor<1>, epsilon: f32, stack: Stack) -> Tensor<2> {
    Norm { subtract_mean: false, epsilon, stack }.run([op_input(x), op_input(weight)])
}

#[derive(Clone, Debug)]
pub(crate) struct Norm {
    /// Whether the mean is subtracted.
    pub(crate) subtract_mean: bool,
    pub(crate) epsilon: f32,
    pub(crate) stack: Stack,
}

/// The values that the forward pass saves for the backward pass.
#[derive(Clone, Debug)]
pub(crate) struct NormState {
    x: FlexTensor,
    weight: FlexTensor,
    /// The `[mean, scale]` of each row, which is normalised as `(x - mean) * scale`.
    statistics: Vec<[f32; 2]>,
}

impl Norm {
    fn run<const N: usize>(self, inputs: [OpInput; N]) -> Tensor<2> {
        let Self { subtract_mean, epsilon, .. } = self;
        match inputs.iter().find_map(OpInput::gpu) {
            Some(gpu) => apply_op(gpu::norm::GpuNorm { gpu, subtract_mean, epsilon }, inputs),
            None => apply_op(self, inputs),
        }
    }

    #[inline(always)]
    fn row_statistics(&self, row: &[f32]) -> [f32; 2] {
        let count = row.len() as f32;
        let mean = if self.subtract_mean { sum_by(row, |x| x) / count } else { 0.0 };
        let variance = sum_by(row, |x| (x - mean) * (x - mean)) / count;
        [mean, 1.0 / (variance + self.epsilon).sqrt()]
    }
}

/// The inputs are `x`, the weight and, if `N` is 3, the bias.
impl<const N: usize> FusedOp<N> for Norm {
    type Saved = NormState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        save_for_backward: bool,
    ) -> (FlexTensor, NormState) {
        let x = &inputs[0];
        let weight = &inputs[1];
        let bias = inputs.get(2);
        let width = weight.layout().num_elements();
        let rows = x.layout().num_elements() / width;
        let source = as_slice(x);
        let weights = as_slice(weight);
        let biases = bias.map(as_slice);

        let (out, statistics) = build_rows(rows, width, |first_row, out| {
            let source = source[first_row * width..].chunks_exact(width);
            let mut chunk_statistics = Vec::new();
            vectorized!({
                for (row, target) in source.zip(out.chunks_exact_mut(width)) {
                    let [mean, scale] = self.row_statistics(row);
                    for ((y, &x), &w) in target.iter_mut().zip(row).zip(weights) {
                        *y = (x - mean) * scale * w;
                    }
                    if let Some(biases) = biases {
                        add_rows(target, biases);
                    }
                    if save_for_backward {
                        chunk_statistics.push([mean, scale]);
                    }
                }
            });
            chunk_statistics
        });

        let saved =
            NormState { x: x.clone(), weight: weight.clone(), statistics: statistics.concat() };
        (from_vec(out, &[rows, width]), saved)
    }

    fn backward(
        &self,
        saved: NormState,
        gradient: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let weights = as_slice(&saved.weight);
        let width = weights.len();
        let rows = saved.statistics.len();
        let source = as_slice(&saved.x);
        let output_gradient = as_slice(&gradient);

        let chunk_rows = MIN_ROWS_PER_CHUNK.max(rows_per_chunk(width));
        let backward_chunk = |first_row: usize, dx: &mut [f32]| {
            // The normalised row and its weighted gradient, used three times each.
            let mut x_hat = vec![0f32; width];
            let mut weighted_dy = vec![0f32; width];
            // The weight gradient, followed by the bias gradient.
            let mut gradients = vec![0f32; 2 * width];
            let (dw, db) = gradients.split_at_mut(width);

            vectorized!({
                for (row_index, dx) in dx.chunks_exact_mut(width).enumerate() {
                    let range =
                        (first_row + row_index) * width..(first_row + row_index + 1) * width;
                    let (row, dy) = (&source[range.clone()], &output_gradient[range]);
                    let [mean, scale] = saved.statistics[first_row + row_index];
                    for (((h, dw), &x), &dy) in x_hat.iter_mut().zip(&mut *dw).zip(row).zip(dy) {
                        *h = (x - mean) * scale;
                        *dw += dy * *h;
                    }
                    for (((g, db), &w), &dy) in
                        weighted_dy.iter_mut().zip(&mut *db).zip(weights).zip(dy)
                    {
                        *g = dy * w;
                        *db += dy;
                    }
                    let mean_weighted_dy = if self.subtract_mean {
                        sum_by(&weighted_dy, |v| v) / width as f32
                    } else {
                        0.0
                    };
                    let mean_product =
                        sum_pairs_by(&weighted_dy, &x_hat, |a, b| a * b) / width as f32;
                    for ((d, &g), &h) in dx.iter_mut().zip(&weighted_dy).zip(&x_hat) {
                        *d = scale * (g - mean_weighted_dy - h * mean_product);
                    }
                }
            });
            gradients
        };

        let mut dx = uninitialized_vec(rows * width);
        let microbatch_rows = self.stack.part_len(rows);
        let backward_microbatch = |(microbatch, dx): (usize, &mut [f32])| {
            let first_row = microbatch * microbatch_rows;
            let chunks = dx.par_chunks_mut(chunk_rows * width).enumerate();
            let sums = chunks.map(|(index, dx)| backward_chunk(first_row + index * chunk_rows, dx));
            add_partial_sums(sums.collect())
        };
        let microbatches = dx.par_chunks_mut(microbatch_rows * width).enumerate();
        let microbatch_sums: Vec<Vec<f32>> = microbatches.map(backward_microbatch).collect();

        let mut dw = self.stack.sum(|microbatch| microbatch_sums[microbatch].clone());
        let db = dw.split_off(width);
        let mut gradients =
            [(dx, vec![rows, width]), (dw, vec![width]), (db, vec![width])].into_iter();
        needs_gradient.map(|needs_gradient| {
            let (gradient, shape) = gradients.next()?;
            needs_gradient.then(|| from_vec(gradient, &shape))
        })
    }
}
