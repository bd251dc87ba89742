//! Normalisation over the last dimension: layer norm (Ba, Kiros and Hinton 2016; biased variance), and
//! RMS norm (Zhang and Sennrich 2019), which neither subtracts the mean nor adds a bias.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;

use crate::fused::{FusedOp, Input, apply, from_values, input, values};
use crate::gpu;
use crate::parallel::{filled, make_rows, rows_per_part, total};
use crate::vector::{add_rows, sum_of, sum_of_pairs};
use crate::vectorized;

/// As PyTorch and GPT-2.
pub const EPSILON: f32 = 1e-5;

/// At least so many rows are summed before their sum is kept.
const TOGETHER: usize = 32;

/// Normalises every row of `x` `[rows, width]`, then scales and shifts it; `weight` and `bias` are
/// `[width]`.
pub fn layer_norm(x: Tensor<2>, weight: Tensor<1>, bias: Tensor<1>) -> Tensor<2> {
    Norm { centred: true, epsilon: EPSILON }.run([input(x), input(weight), input(bias)])
}

/// Divides every row of `x` `[rows, width]` by its root mean square, then scales it; `weight` is
/// `[width]`.
pub fn rms_norm(x: Tensor<2>, weight: Tensor<1>, epsilon: f32) -> Tensor<2> {
    Norm { centred: false, epsilon }.run([input(x), input(weight)])
}

#[derive(Clone, Debug)]
pub(crate) struct Norm {
    /// Whether the mean is subtracted.
    pub(crate) centred: bool,
    pub(crate) epsilon: f32,
}

#[derive(Clone, Debug)]
pub(crate) struct Saved {
    x: FlexTensor,
    weight: FlexTensor,
    /// Of every row, what is subtracted and then multiplied.
    statistics: Vec<[f32; 2]>,
}

impl Norm {
    fn run<const N: usize>(self, inputs: [Input; N]) -> Tensor<2> {
        let Self { centred, epsilon } = self;
        match inputs.iter().find_map(Input::gpu) {
            Some(gpu) => apply(gpu::norm::Norm { gpu, centred, epsilon }, inputs),
            None => apply(self, inputs),
        }
    }

    #[inline(always)]
    fn statistics(&self, row: &[f32]) -> [f32; 2] {
        let count = row.len() as f32;
        let mean = if self.centred { sum_of(row, |x| x) / count } else { 0.0 };
        let variance = sum_of(row, |x| (x - mean) * (x - mean)) / count;
        [mean, 1.0 / (variance + self.epsilon).sqrt()]
    }
}

/// With or without a bias.
impl<const N: usize> FusedOp<N> for Norm {
    type Saved = Saved;

    fn forward(&self, inputs: &[FlexTensor; N], keep: bool) -> (FlexTensor, Saved) {
        let (x, weight, bias) = (&inputs[0], &inputs[1], inputs.get(2));
        let width = weight.layout().num_elements();
        let rows = x.layout().num_elements() / width;
        let (source, weights, biases) = (values(x), values(weight), bias.map(values));
        let (out, statistics) = make_rows(rows, width, |first, out| {
            let source = source[first * width..].chunks_exact(width);
            let mut kept = Vec::new();
            vectorized!({
                for (row, target) in source.zip(out.chunks_exact_mut(width)) {
                    let [mean, scale] = self.statistics(row);
                    for ((y, &x), &w) in target.iter_mut().zip(row).zip(weights) {
                        *y = (x - mean) * scale * w;
                    }
                    if let Some(biases) = biases {
                        add_rows(target, biases);
                    }
                    if keep {
                        kept.push([mean, scale]);
                    }
                }
            });
            kept
        });
        let saved = Saved { x: x.clone(), weight: weight.clone(), statistics: statistics.concat() };
        (from_values(out, &[rows, width]), saved)
    }

    fn backward(
        &self,
        saved: Saved,
        gradient: FlexTensor,
        wanted: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let weights = values(&saved.weight);
        let width = weights.len();
        let rows = saved.statistics.len();
        let (source, upstream) = (values(&saved.x), values(&gradient));
        let together = TOGETHER.max(rows_per_part(width));
        let (dx, parts) = filled(rows * width, together * width, |index, dx| {
            let first = index * together;
            // The normalised row and its weighted gradient, used three times each.
            let (mut hat, mut weighted) = (vec![0f32; width], vec![0f32; width]);
            // Of the weight, then of the bias.
            let mut gradients = vec![0f32; 2 * width];
            let (dw, db) = gradients.split_at_mut(width);
            vectorized!({
                for (r, dx) in dx.chunks_exact_mut(width).enumerate() {
                    let range = (first + r) * width..(first + r + 1) * width;
                    let (row, dy) = (&source[range.clone()], &upstream[range]);
                    let [mean, scale] = saved.statistics[first + r];
                    for (((h, dw), &x), &dy) in hat.iter_mut().zip(&mut *dw).zip(row).zip(dy) {
                        *h = (x - mean) * scale;
                        *dw += dy * *h;
                    }
                    for (((g, db), &w), &dy) in
                        weighted.iter_mut().zip(&mut *db).zip(weights).zip(dy)
                    {
                        *g = dy * w;
                        *db += dy;
                    }
                    let mean_weighted =
                        if self.centred { sum_of(&weighted, |v| v) / width as f32 } else { 0.0 };
                    let mean_product = sum_of_pairs(&weighted, &hat, |a, b| a * b) / width as f32;
                    for ((d, &g), &h) in dx.iter_mut().zip(&weighted).zip(&hat) {
                        *d = scale * (g - mean_weighted - h * mean_product);
                    }
                }
            });
            gradients
        });
        let mut dw = total(parts);
        let db = dw.split_off(width);
        let mut gradients =
            [(dx, vec![rows, width]), (dw, vec![width]), (db, vec![width])].into_iter();
        wanted.map(|wanted| {
            let (gradient, shape) = gradients.next()?;
            wanted.then(|| from_values(gradient, &shape))
        })
    }
}
