//! Group normalisation (Wu and He 2018) together with the sum with the shortcut and the rectifier
//! that follow it in a residual network. It normalises each sample by itself, so a sample's
//! gradient does not depend on the others in its microbatch.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, Input, apply, from_values, input, values, values_mut};
use crate::gpu;
use crate::parallel::{make_rows, rows_per_part, total, unwritten};
use crate::vector::add_rows;
use crate::vectorized;

/// Added to the variance.
pub const EPSILON: f32 = 1e-5;

/// The loops take as many pixels at a time as have about so many elements: the channels of one are too few for vector
/// instructions.
const RUN: usize = 256;

/// A group normalisation's sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupNorm {
    /// Pixels of one image.
    pub pixels: usize,
    /// Channels.
    pub channels: usize,
    /// Groups of channels normalised together; divides the channels.
    pub groups: usize,
}

/// `relu(norm(x) · weight + bias + shortcut)`: `x` and `shortcut` are `[batch · pixels, channels]`,
/// `weight` and `bias` `[channels]`.
pub fn group_norm(
    x: Tensor<2>,
    weight: Tensor<1>,
    bias: Tensor<1>,
    shortcut: Option<Tensor<2>>,
    sizes: GroupNorm,
) -> Tensor<2> {
    match shortcut {
        None => normalise(sizes, [input(x), input(weight), input(bias)]),
        Some(shortcut) => normalise(sizes, [input(x), input(weight), input(bias), input(shortcut)]),
    }
}

fn normalise<const N: usize>(sizes: GroupNorm, inputs: [Input; N]) -> Tensor<2> {
    match inputs.iter().find_map(Input::gpu) {
        Some(gpu) => apply(gpu::group_norm::GroupNorm { gpu, sizes }, inputs),
        None => apply(sizes, inputs),
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Saved {
    x: FlexTensor,
    weight: FlexTensor,
    /// Its sign is the rectifier's mask.
    output: FlexTensor,
    /// Of every image, the mean and the reciprocal standard deviation for each channel.
    statistics: Vec<[Vec<f32>; 2]>,
}

impl GroupNorm {
    /// A value for each channel, repeated for a [`RUN`].
    #[inline(always)]
    fn run_of(&self, value: impl Fn(usize) -> f32) -> Vec<f32> {
        (0..self.channels).map(value).collect::<Vec<_>>().repeat(RUN.div_ceil(self.channels))
    }

    /// Sums `term(x - mean, y)` over the pixels of one image, per channel. `mean` is a run.
    #[inline(always)]
    fn per_channel(&self, [x, mean, y]: [&[f32]; 3], term: impl Fn(f32, f32) -> f32) -> Vec<f32> {
        let (mut sums, mut totals) = (vec![0f32; mean.len()], vec![0f32; self.channels]);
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
        let members = self.channels / self.groups;
        let count = (members * self.pixels) as f32;
        for group in totals.chunks_exact_mut(members) {
            let mean = group.iter().sum::<f32>() / count;
            group.fill(mean);
        }
        totals
    }
}

/// With or without a shortcut.
impl<const N: usize> FusedOp<N> for GroupNorm {
    type Saved = Saved;

    fn forward(&self, inputs: &[FlexTensor; N], _keep: bool) -> (FlexTensor, Saved) {
        let (x, weight, shortcut) = (&inputs[0], &inputs[1], inputs.get(3).map(values));
        let (channels, image) = (self.channels, self.pixels * self.channels);
        let (source, weights, biases) = (values(x), values(weight), values(&inputs[2]));
        let (zeros, shift) = (self.run_of(|_| 0.0), self.run_of(|c| biases[c]));
        let (out, statistics) = make_rows(source.len() / image, image, |first, out| {
            if let Some(shortcut) = shortcut {
                out.copy_from_slice(&shortcut[first * image..][..out.len()]);
            } else {
                out.fill(0.0);
            }
            let mut statistics = Vec::new();
            vectorized!({
                for (y, x) in
                    out.chunks_exact_mut(image).zip(source.chunks_exact(image).skip(first))
                {
                    let means = self.group_means(self.per_channel([x, &zeros, x], |x, _| x));
                    let mean = self.run_of(|c| means[c]);
                    let mut spread =
                        self.group_means(self.per_channel([x, &mean, x], |x, _| x * x));
                    spread.iter_mut().for_each(|s| *s = 1.0 / (*s + EPSILON).sqrt());
                    let scale = self.run_of(|c| spread[c] * weights[c]);
                    for (y, x) in y.chunks_mut(mean.len()).zip(x.chunks(mean.len())) {
                        let constants = mean.iter().zip(&scale).zip(&shift);
                        for ((y, x), ((mean, scale), shift)) in y.iter_mut().zip(x).zip(constants) {
                            let v = (x - mean) * scale + shift + *y;
                            *y = if v > 0.0 { v } else { 0.0 * v };
                        }
                    }
                    statistics.push([means, spread]);
                }
            });
            statistics
        });
        let statistics = statistics.into_iter().flatten().collect();
        let output = from_values(out, &[source.len() / channels, channels]);
        let saved =
            Saved { x: x.clone(), weight: weight.clone(), output: output.clone(), statistics };
        (output, saved)
    }

    fn backward(
        &self,
        saved: Saved,
        mut gradient: FlexTensor,
        _wanted: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let (channels, image) = (self.channels, self.pixels * self.channels);
        let weights = values(&saved.weight);
        let (source, output) = (values(&saved.x), values(&saved.output));
        let (mut dx, images) = (unwritten(source.len()), rows_per_part(image));
        let parts = dx.par_chunks_mut(images * image);
        let parts = parts.zip(values_mut(&mut gradient).par_chunks_mut(images * image)).enumerate();
        let sums_of_weights = parts.map(|(part, (dx, dy))| {
            // Of the weights, then of the biases.
            let mut gradients = vec![0f32; 2 * channels];
            let (dw, db) = gradients.split_at_mut(channels);
            vectorized!({
                let pairs = dx.chunks_exact_mut(image).zip(dy.chunks_exact_mut(image));
                for (index, (dx, dy)) in (part * images..).zip(pairs) {
                    let [x, y] = [source, output].map(|all| &all[index * image..][..image]);
                    for (d, &y) in dy.iter_mut().zip(y) {
                        *d = if y > 0.0 { *d } else { 0.0 };
                    }
                    let [means, spread] = &saved.statistics[index];
                    let mean = self.run_of(|c| means[c]);
                    let mut sums = self.per_channel([x, &mean, dy], |_, dy| dy);
                    let mut products = self.per_channel([x, &mean, dy], |x, dy| x * dy);
                    for c in 0..channels {
                        db[c] += sums[c];
                        dw[c] += products[c] * spread[c];
                        sums[c] *= weights[c];
                        products[c] *= spread[c] * weights[c];
                    }
                    let (sums, products) = (self.group_means(sums), self.group_means(products));
                    let scale = self.run_of(|c| spread[c] * weights[c]);
                    let shift = self.run_of(|c| spread[c] * sums[c]);
                    let slope = self.run_of(|c| spread[c] * spread[c] * products[c]);
                    let runs = x.chunks(mean.len()).zip(dy.chunks(mean.len()));
                    for (dx, (x, dy)) in dx.chunks_mut(mean.len()).zip(runs) {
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
        });
        let mut dw = total(sums_of_weights.collect());
        let db = dw.split_off(channels);
        let shape = [source.len() / channels, channels];
        let mut gradients = [
            from_values(dx, &shape),
            from_values(dw, &[channels]),
            from_values(db, &[channels]),
            gradient,
        ]
        .into_iter();
        std::array::from_fn(|_| gradients.next())
    }
}
