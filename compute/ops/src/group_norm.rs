//! Group normalisation (Wu and He 2018), fused with the residual addition and ReLU that follow it
//! in a ResNet. Each sample is normalised separately, so its gradient does not depend on the rest
//! of the microbatch.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, OpInput, apply_op, as_mut_slice, as_slice, from_vec, op_input};
use crate::gpu;
use crate::parallel::{add_partial_sums, build_rows, rows_per_chunk, uninitialized_vec};
use crate::stack::Stack;
use crate::vector::add_rows;
use crate::vectorized;

/// Added to the variance.
pub const EPSILON: f32 = 1e-5;

/// Approximate number of elements per inner loop. A chunk spans several pixels, because one pixel
/// has too few channels to vectorise well.
const CHUNK_LEN: usize = 256;

/// The dimensions of a group normalisation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupNormShape {
    /// Pixels per image.
    pub pixels: usize,
    /// Number of channels.
    pub channels: usize,
    /// Number of channel groups, each normalised together. Must divide `channels`.
    pub groups: usize,
}

/// Computes `relu(norm(x) · weight + bias + shortcut)`. `x` and `shortcut` are
/// `[batch · pixels, channels]`; `weight` and `bias` are `[channels]`.
pub fn group_norm(
    x: Tensor<2>,
    weight: Tensor<1>,
    bias: Tensor<1>,
    shortcut: Option<Tensor<2>>,
    sizes: GroupNormShape,
    stack: Stack,
) -> Tensor<2> {
    let norm = GroupNorm { sizes, stack };
    match shortcut {
        None => normalise(norm, [op_input(x), op_input(weight), op_input(bias)]),
        Some(shortcut) => {
            normalise(norm, [op_input(x), op_input(weight), op_input(bias), op_input(shortcut)])
        }
    }
}

fn normalise<const N: usize>(norm: GroupNorm, inputs: [OpInput; N]) -> Tensor<2> {
    match inputs.iter().find_map(OpInput::gpu) {
        Some(gpu) => apply_op(gpu::group_norm::GpuGroupNorm { gpu, sizes: norm.sizes }, inputs),
        None => apply_op(norm, inputs),
    }
}

#[derive(Clone, Debug)]
struct GroupNorm {
    sizes: GroupNormShape,
    stack: Stack,
}

#[derive(Clone, Debug)]
pub(crate) struct GroupNormState {
    x: FlexTensor,
    weight: FlexTensor,
    /// The output, whose sign serves as the ReLU mask.
    output: FlexTensor,
    /// Each image's per-channel means and reciprocal standard deviations.
    statistics: Vec<[Vec<f32>; 2]>,
}

impl GroupNormShape {
    /// Returns one value per channel, repeated to fill at least [`CHUNK_LEN`] elements.
    #[inline(always)]
    fn tile_channels(&self, value: impl Fn(usize) -> f32) -> Vec<f32> {
        (0..self.channels).map(value).collect::<Vec<_>>().repeat(CHUNK_LEN.div_ceil(self.channels))
    }

    /// Sums `term(x - mean, y)` over one image's pixels, per channel. `mean` must come from
    /// `tile_channels`.
    #[inline(always)]
    fn sum_per_channel(
        &self,
        [x, mean, y]: [&[f32]; 3],
        term: impl Fn(f32, f32) -> f32,
    ) -> Vec<f32> {
        let mut sums = vec![0f32; mean.len()];
        let mut totals = vec![0f32; self.channels];
        for (x, y) in x.chunks(mean.len()).zip(y.chunks(mean.len())) {
            for (((sum, x), mean), y) in sums.iter_mut().zip(x).zip(mean).zip(y) {
                *sum += term(x - mean, *y);
            }
        }
        add_rows(&mut totals, &sums);
        totals
    }

    /// Replaces each channel's value by its group's mean per element.
    #[inline(always)]
    fn group_means(&self, mut totals: Vec<f32>) -> Vec<f32> {
        let group_size = self.channels / self.groups;
        let count = (group_size * self.pixels) as f32;
        for group in totals.chunks_exact_mut(group_size) {
            let mean = group.iter().sum::<f32>() / count;
            group.fill(mean);
        }
        totals
    }
}

/// The inputs are `x`, the weight, the bias and an optional shortcut.
impl<const N: usize> FusedOp<N> for GroupNorm {
    type Saved = GroupNormState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        _save_for_backward: bool,
    ) -> (FlexTensor, GroupNormState) {
        let x = &inputs[0];
        let weight = &inputs[1];
        let shortcut = inputs.get(3).map(as_slice);
        let sizes = self.sizes;
        let channels = sizes.channels;
        let image_len = sizes.pixels * sizes.channels;
        let source = as_slice(x);
        let weights = as_slice(weight);
        let biases = as_slice(&inputs[2]);
        let zeros = sizes.tile_channels(|_| 0.0);
        let shift = sizes.tile_channels(|c| biases[c]);

        let (out, statistics) =
            build_rows(source.len() / image_len, image_len, |first_image, out| {
                // Start the output from the shortcut, to which the normalised values are added
                // below.
                if let Some(shortcut) = shortcut {
                    out.copy_from_slice(&shortcut[first_image * image_len..][..out.len()]);
                } else {
                    out.fill(0.0);
                }

                let mut statistics = Vec::new();
                vectorized!({
                    for (y, x) in out
                        .chunks_exact_mut(image_len)
                        .zip(source.chunks_exact(image_len).skip(first_image))
                    {
                        let means =
                            sizes.group_means(sizes.sum_per_channel([x, &zeros, x], |x, _| x));
                        let mean = sizes.tile_channels(|c| means[c]);
                        let mut inverse_std =
                            sizes.group_means(sizes.sum_per_channel([x, &mean, x], |x, _| x * x));
                        inverse_std.iter_mut().for_each(|s| *s = 1.0 / (*s + EPSILON).sqrt());

                        let scale = sizes.tile_channels(|c| inverse_std[c] * weights[c]);
                        for (y, x) in y.chunks_mut(mean.len()).zip(x.chunks(mean.len())) {
                            let constants = mean.iter().zip(&scale).zip(&shift);
                            for ((y, x), ((mean, scale), shift)) in
                                y.iter_mut().zip(x).zip(constants)
                            {
                                let v = (x - mean) * scale + shift + *y;
                                // ReLU. `0.0 * v` preserves NaN.
                                *y = if v > 0.0 { v } else { 0.0 * v };
                            }
                        }
                        statistics.push([means, inverse_std]);
                    }
                });
                statistics
            });

        let statistics = statistics.into_iter().flatten().collect();
        let output = from_vec(out, &[source.len() / channels, channels]);
        let saved = GroupNormState {
            x: x.clone(),
            weight: weight.clone(),
            output: output.clone(),
            statistics,
        };
        (output, saved)
    }

    fn backward(
        &self,
        saved: GroupNormState,
        mut gradient: FlexTensor,
        _needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let sizes = self.sizes;
        let channels = sizes.channels;
        let image_len = sizes.pixels * sizes.channels;
        let weights = as_slice(&saved.weight);
        let source = as_slice(&saved.x);
        let output = as_slice(&saved.output);
        let mut dx = uninitialized_vec(source.len());
        let images_per_task = rows_per_chunk(image_len);

        let backward_images = |first_image: usize, dx: &mut [f32], dy: &mut [f32]| {
            // The weight gradients, followed by the bias gradients.
            let mut gradients = vec![0f32; 2 * channels];
            let (dw, db) = gradients.split_at_mut(channels);
            vectorized!({
                let pairs = dx.chunks_exact_mut(image_len).zip(dy.chunks_exact_mut(image_len));
                for (index, (dx, dy)) in (first_image..).zip(pairs) {
                    let [x, y] =
                        [source, output].map(|buffer| &buffer[index * image_len..][..image_len]);
                    for (d, &y) in dy.iter_mut().zip(y) {
                        *d = if y > 0.0 { *d } else { 0.0 };
                    }
                    let [means, inverse_std] = &saved.statistics[index];
                    let mean = sizes.tile_channels(|c| means[c]);
                    let mut sums = sizes.sum_per_channel([x, &mean, dy], |_, dy| dy);
                    let mut products = sizes.sum_per_channel([x, &mean, dy], |x, dy| x * dy);
                    for c in 0..channels {
                        db[c] += sums[c];
                        dw[c] += products[c] * inverse_std[c];
                        sums[c] *= weights[c];
                        products[c] *= inverse_std[c] * weights[c];
                    }
                    let (sums, products) = (sizes.group_means(sums), sizes.group_means(products));
                    let scale = sizes.tile_channels(|c| inverse_std[c] * weights[c]);
                    let shift = sizes.tile_channels(|c| inverse_std[c] * sums[c]);
                    let slope =
                        sizes.tile_channels(|c| inverse_std[c] * inverse_std[c] * products[c]);
                    let chunks = x.chunks(mean.len()).zip(dy.chunks(mean.len()));
                    for (dx, (x, dy)) in dx.chunks_mut(mean.len()).zip(chunks) {
                        let constants = mean.iter().zip(&scale).zip(&shift).zip(&slope);
                        for (((dx, x), dy), (((mean, scale), shift), slope)) in
                            dx.iter_mut().zip(x).zip(dy).zip(constants)
                        {
                            *dx = dy * scale - shift - (x - mean) * slope;
                        }
                    }
                }
            });
            gradients
        };

        let task_len = images_per_task * image_len;
        let microbatch_len = self.stack.part_len(source.len());
        let output_gradients = as_mut_slice(&mut gradient).par_chunks_mut(microbatch_len);
        let microbatches = dx.par_chunks_mut(microbatch_len).zip(output_gradients);
        let microbatch_sums = microbatches.enumerate().map(|(microbatch, (dx, dy))| {
            let first_image = microbatch * microbatch_len / image_len;
            let tasks = dx.par_chunks_mut(task_len).zip(dy.par_chunks_mut(task_len)).enumerate();
            let sums = tasks.map(|(task, (dx, dy))| {
                backward_images(first_image + task * images_per_task, dx, dy)
            });
            add_partial_sums(sums.collect())
        });
        let microbatch_sums: Vec<Vec<f32>> = microbatch_sums.collect();

        let mut dw = self.stack.sum(|microbatch| microbatch_sums[microbatch].clone());
        let db = dw.split_off(channels);
        let shape = [source.len() / channels, channels];
        // The ReLU mask was applied to `gradient` in place, which makes it the shortcut's gradient.
        let mut gradients =
            [from_vec(dx, &shape), from_vec(dw, &[channels]), from_vec(db, &[channels]), gradient]
                .into_iter();
        std::array::from_fn(|_| gradients.next())
    }
}
