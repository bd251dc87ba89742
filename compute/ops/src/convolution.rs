//! 2-D convolution as a matrix product, whose left factor are the patches of the image where they lie
//! (Dukhan 2019).
//!
//! Activations are matrices `[batch · height · width, channels]`, so the result of the product is
//! the input of the next layer. A task takes whole images, and pads them itself. So an image tends to stay in the
//! cache of one core from layer to layer.

use std::borrow::Cow;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, apply, from_values, input, values};
use crate::gpu::{self, convolution::PATCH_VALUES};
use crate::matmul::{DEPTH, Matrix, multiply, task_size};
use crate::parallel::{filled, rows_per_part, total, unwritten};

/// A task of the weights' gradient takes about this many blocks of pixels at most, so that they stay in its cache.
const BLOCKS: usize = 3;

/// A convolution's sizes. The kernel is square, the padding is zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Convolution {
    /// Images.
    pub batch: usize,
    /// Rows of the input.
    pub height: usize,
    /// Columns of the input.
    pub width: usize,
    /// Channels of the input.
    pub channels: usize,
    /// Channels of the output.
    pub outputs: usize,
    /// Rows and columns of the kernel.
    pub kernel: usize,
    /// Step between patches.
    pub stride: usize,
    /// Zeros on every side.
    pub padding: usize,
}

/// How the values of an image are ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// `[height, width, channels]`.
    ChannelsLast,
    /// `[channels, height, width]`.
    ChannelsFirst,
}

/// Images with zeros around them, `[batch, height, width, channels]`.
struct Padded<'a> {
    values: Cow<'a, [f32]>,
    batch: usize,
    height: usize,
    width: usize,
    channels: usize,
}

impl<'a> Padded<'a> {
    /// Puts `before` rows and columns of zeros before each image, and `after` behind it.
    fn new(
        values: &'a [f32],
        [batch, height, width, channels]: [usize; 4],
        before: usize,
        after: usize,
    ) -> Self {
        let (rows, columns) = (height + before + after, width + before + after);
        if before + after == 0 {
            return Self { values: values.into(), batch, height, width, channels };
        }
        let mut padded = unwritten(batch * rows * columns * channels);
        let images = padded.par_chunks_exact_mut(rows * columns * channels);
        let images = images.zip(values.par_chunks_exact(height * width * channels));
        images.with_min_len(rows_per_part(height * width * channels)).for_each(|(to, from)| {
            to.fill(0.0);
            let to = to.chunks_exact_mut(columns * channels).skip(before);
            for (to, from) in to.zip(from.chunks_exact(width * channels)) {
                to[before * channels..][..from.len()].copy_from_slice(from);
            }
        });
        Self { values: padded.into(), batch, height: rows, width: columns, channels }
    }

    /// Where a pixel begins. The first row of an image follows the last of the one before.
    fn place(&self, y: usize, x: usize) -> usize {
        (y * self.width + x) * self.channels
    }

    /// A matrix whose rows are at the pixels `[rows, columns]` of every image, `step` apart, and whose columns are the
    /// channels of the pixels `cells` from there.
    fn patches(
        &self,
        [rows, columns]: [usize; 2],
        step: usize,
        cells: &[[usize; 2]],
    ) -> Matrix<'_> {
        let mut pixels = Vec::with_capacity(self.batch * rows * columns);
        for y in 0..rows {
            pixels.extend((0..columns).map(|x| self.place(y * step, x * step)));
        }
        for image in 1..self.batch {
            pixels.extend_from_within(..rows * columns);
            let first = self.place(image * self.height, 0);
            pixels[image * rows * columns..].iter_mut().for_each(|pixel| *pixel += first);
        }
        let mut channels = Vec::with_capacity(cells.len() * self.channels);
        for &[y, x] in cells {
            channels.extend(self.place(y, x)..self.place(y, x + 1));
        }
        Matrix::new(&self.values, pixels, channels)
    }
}

impl Convolution {
    /// Rows and columns of the output.
    pub(crate) fn output_size(&self) -> (usize, usize) {
        let along = |n: usize| (n + 2 * self.padding - self.kernel) / self.stride + 1;
        (along(self.height), along(self.width))
    }

    pub(crate) fn output_rows(&self) -> usize {
        let (height, width) = self.output_size();
        self.batch * height * width
    }

    fn padded<'a>(&self, x: &'a [f32]) -> Padded<'a> {
        let shape = [self.batch, self.height, self.width, self.channels];
        Padded::new(x, shape, self.padding, self.padding)
    }

    /// `[batch · height' · width', kernel · kernel · channels]`.
    fn patches<'a>(&self, x: &'a Padded<'_>) -> Matrix<'a> {
        let (height, width) = self.output_size();
        let cells: Vec<_> = (0..self.kernel * self.kernel)
            .map(|cell| [cell / self.kernel, cell % self.kernel])
            .collect();
        x.patches([height, width], self.stride, &cells)
    }

    /// Turns `from` into `pixels` rows of `channels` for each image, in parts of whole images. `compute` gets the sizes
    /// of a part, its input and output, and the number of threads for it.
    fn by_images(
        &self,
        from: &[f32],
        [pixels, channels]: [usize; 2],
        compute: impl Fn(Self, &[f32], &mut [f32], usize) + Sync,
    ) -> Vec<f32> {
        let (rows, threads) = (self.batch * pixels, rayon::current_num_threads());
        let parts = rows.div_ceil(task_size([rows, channels], threads)[0]).max(1);
        let (images, image) = (self.batch.div_ceil(parts), pixels * channels);
        let fill = |index: usize, out: &mut [f32]| {
            let (batch, each) = (out.len() / image, from.len() / self.batch);
            let from = &from[index * images * each..][..batch * each];
            let threads = threads.div_ceil(self.batch.div_ceil(images));
            compute(Self { batch, ..*self }, from, out, threads);
        };
        filled(self.batch * image, images * image, fill).0
    }

    /// The gradient of the weights, which is a sum over all pixels.
    fn weight_gradient(&self, x: &[f32], gradient: &[f32]) -> Vec<f32> {
        let (rows, threads) = (self.output_rows(), rayon::current_num_threads());
        let (pixels, image) = (rows / self.batch, self.height * self.width * self.channels);
        let patch = self.kernel * self.kernel * self.channels;
        // A product adds its terms in blocks. Tasks can compute these sums from their own images, without a change of any
        // bit. That moves less data between cores, unless a sum is larger than its terms.
        let (mut block, mut part) = (rows, rows);
        if patch * self.outputs <= DEPTH * (self.channels + self.outputs) / 2 {
            let blocks = (rows / DEPTH / threads).clamp(1, BLOCKS);
            (block, part) = (DEPTH, DEPTH * blocks.max(pixels.div_ceil(DEPTH)));
        }
        let threads = threads.div_ceil(rows.div_ceil(part));
        let parts =
            gradient.par_chunks(part * self.outputs).enumerate().map(|(index, gradient)| {
                let (start, end) = (index * part, rows.min((index + 1) * part));
                let images = start / pixels..end.div_ceil(pixels);
                let sizes = Self { batch: images.len(), ..*self };
                let x = sizes.padded(&x[images.start * image..images.end * image]);
                let patches = sizes.patches(&x).transposed();
                let blocks =
                    gradient.chunks(block * self.outputs).enumerate().map(|(index, gradient)| {
                        let first = start % pixels + index * block;
                        let patches =
                            patches.part(0..patch, first..first + gradient.len() / self.outputs);
                        let mut sum = unwritten(patch * self.outputs);
                        let rows = sum.chunks_mut(self.outputs).collect();
                        multiply(
                            &patches,
                            &Matrix::dense(gradient, self.outputs),
                            None,
                            rows,
                            threads,
                        );
                        sum
                    });
                blocks.collect::<Vec<_>>()
            });
        total(parts.collect::<Vec<_>>().into_iter().flatten().collect())
    }

    /// The gradient of the input. Pixels with the same remainders of row and column by the stride meet the same cells
    /// of the kernel, so that their gradient is a convolution of the output's gradient with these cells.
    fn input_gradient(&self, [gradient, weight]: [&[f32]; 2], out: &mut [f32], threads: usize) {
        let Self { batch, height, width, channels, outputs, kernel, stride, padding } = *self;
        let (rows, columns) = self.output_size();
        // How far the cells that the first and the last pixels meet are outside the output.
        let before = (kernel - 1).saturating_sub(padding).div_ceil(stride);
        let beyond =
            |size: usize, count: usize| ((size - 1 + padding) / stride + 1).saturating_sub(count);
        let after = beyond(height, rows).max(beyond(width, columns));
        let gradient = Padded::new(gradient, [batch, rows, columns, outputs], before, after);
        let mut pixels: Vec<Vec<&mut [f32]>> = Vec::new();
        let most = batch * height.div_ceil(stride) * width.div_ceil(stride);
        pixels.resize_with(stride * stride, || Vec::with_capacity(most));
        if stride == 1 {
            pixels[0].extend(out.chunks_exact_mut(channels));
        } else {
            out.fill(0.0);
            for (row, values) in out.chunks_exact_mut(width * channels).enumerate() {
                let pixels = &mut pixels[row % height % stride * stride..];
                for (x, values) in (0..stride).cycle().zip(values.chunks_exact_mut(channels)) {
                    pixels[x].push(values);
                }
            }
        }
        for (remainder, pixels) in pixels.into_iter().enumerate() {
            let remainder = [remainder / stride, remainder % stride];
            // Rows or columns of the kernel, and the distance to those of the output that they come from.
            let along = |remainder: usize| {
                let place = move |cell| remainder + padding + before * stride - cell;
                (0..kernel).map(move |cell| (cell, place(cell))).filter_map(move |(cell, place)| {
                    place.is_multiple_of(stride).then_some((cell, place / stride))
                })
            };
            let met: Vec<_> = along(remainder[0])
                .flat_map(|y| along(remainder[1]).map(move |x| ([y.0, x.0], [y.1, x.1])))
                .collect();
            if met.is_empty() || pixels.is_empty() {
                continue;
            }
            let (cells, places): (Vec<_>, Vec<_>) = met.into_iter().unzip();
            let first = |[y, x]: [usize; 2]| (y * kernel + x) * channels * outputs;
            let cells = cells.into_iter().flat_map(|cell| first(cell)..first(cell) + outputs);
            let channels = (0..channels).map(|channel| channel * outputs);
            let weight = Matrix::new(weight, cells.collect(), channels.collect());
            let sizes = [(height, remainder[0]), (width, remainder[1])];
            let sizes = sizes.map(|(size, remainder)| (size - remainder).div_ceil(stride));
            multiply(&gradient.patches(sizes, 1, &places), &weight, None, pixels, threads);
        }
    }
}

/// Convolves `x`, which holds `batch · height · width · channels` elements in any matrix shape.
/// `weight` holds `[kernel, kernel, channels, outputs]` flat. The result is
/// `[batch · height' · width', outputs]`.
pub fn convolution(x: Tensor<2>, weight: Tensor<1>, sizes: Convolution) -> Tensor<2> {
    convolve(x, weight, sizes, Order::ChannelsLast, PATCH_VALUES)
}

/// The same for images as data sets give them: `x` holds `[batch, channels, height, width]`.
pub fn convolution_of_images(x: Tensor<2>, weight: Tensor<1>, sizes: Convolution) -> Tensor<2> {
    convolve(x, weight, sizes, Order::ChannelsFirst, PATCH_VALUES)
}

/// A GPU has about `patch_values` values of patches in memory at a time.
pub(crate) fn convolve(
    mut x: Tensor<2>,
    weight: Tensor<1>,
    sizes: Convolution,
    order: Order,
    patch_values: usize,
) -> Tensor<2> {
    let weight = input(weight);
    if let Some(gpu) = weight.gpu().or_else(|| input(x.clone()).gpu()) {
        let op = gpu::convolution::Convolution { gpu, sizes, order, patch_values };
        return apply(op, [input(x), weight]);
    }
    if order == Order::ChannelsFirst {
        let (Convolution { batch, channels, .. }, pixels) = (sizes, sizes.height * sizes.width);
        x = x
            .reshape([batch, channels, pixels])
            .swap_dims(1, 2)
            .reshape([batch * pixels, channels]);
    }
    apply(sizes, [input(x), weight])
}

impl FusedOp<2> for Convolution {
    /// Input and weight.
    type Saved = [FlexTensor; 2];

    fn forward(&self, inputs: &[FlexTensor; 2], _keep: bool) -> (FlexTensor, Self::Saved) {
        let [x, weight] = inputs.each_ref().map(values);
        let ((height, width), weight) = (self.output_size(), Matrix::dense(weight, self.outputs));
        let out = self.by_images(x, [height * width, self.outputs], |part, x, out, threads| {
            let rows = out.chunks_mut(self.outputs).collect();
            multiply(&part.patches(&part.padded(x)), &weight, None, rows, threads);
        });
        (from_values(out, &[self.output_rows(), self.outputs]), inputs.clone())
    }

    fn backward(
        &self,
        saved: Self::Saved,
        gradient: FlexTensor,
        wanted: [bool; 2],
    ) -> [Option<FlexTensor>; 2] {
        let [x, weight] = saved.each_ref().map(values);
        let gradient = values(&gradient);
        let d_x = || {
            let sizes = [self.height * self.width, self.channels];
            self.by_images(gradient, sizes, |part, gradient, out, threads| {
                part.input_gradient([gradient, weight], out, threads);
            })
        };
        let d_weight = || {
            let d_weight = self.weight_gradient(x, gradient);
            let length = d_weight.len();
            from_values(d_weight, &[length])
        };
        [wanted[0].then(|| from_values(d_x(), saved[0].layout().shape())), wanted[1].then(d_weight)]
    }

    fn matrix([_, weight]: &mut Self::Saved) -> Option<&mut FlexTensor> {
        Some(weight)
    }
}
