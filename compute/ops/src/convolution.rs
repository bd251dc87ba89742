//! 2-D convolution as a matrix product, whose left factor are the patches of the image where they lie
//! (Dukhan 2019).
//!
//! Activations are matrices `[batch · height · width, channels]`, so the result of the product is
//! the input of the next layer.

use std::borrow::Cow;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, apply, from_values, input, values};
use crate::gpu::{self, convolution::PATCH_VALUES};
use crate::matmul::{Matrix, multiply, product};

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
        let mut padded = vec![0f32; batch * rows * columns * channels];
        let images = padded.par_chunks_exact_mut(rows * columns * channels);
        images.zip(values.par_chunks_exact(height * width * channels)).for_each(|(to, from)| {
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
        for row in 0..self.batch * rows {
            let y = row / rows * self.height + row % rows * step;
            pixels.extend((0..columns).map(|column| self.place(y, column * step)));
        }
        let channels = |&[y, x]: &[usize; 2]| (0..self.channels).map(move |c| self.place(y, x) + c);
        Matrix::new(&self.values, pixels, cells.iter().flat_map(channels).collect())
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

    /// The gradient of the input. Pixels with the same remainders of row and column by the stride meet the same cells
    /// of the kernel, so that their gradient is a convolution of the output's gradient with these cells.
    fn input_gradient(&self, gradient: &[f32], weight: &[f32]) -> Vec<f32> {
        let Self { batch, height, width, channels, outputs, kernel, stride, padding } = *self;
        let (rows, columns) = self.output_size();
        // How far the cells that the first and the last pixels meet are outside the output.
        let before = (kernel - 1).saturating_sub(padding).div_ceil(stride);
        let beyond =
            |size: usize, count: usize| ((size - 1 + padding) / stride + 1).saturating_sub(count);
        let after = beyond(height, rows).max(beyond(width, columns));
        let gradient = Padded::new(gradient, [batch, rows, columns, outputs], before, after);
        let mut out = vec![0f32; batch * height * width * channels];
        let mut pixels: Vec<Vec<&mut [f32]>> = Vec::new();
        pixels.resize_with(stride * stride, Vec::new);
        for (row, values) in out.chunks_exact_mut(width * channels).enumerate() {
            let pixels = &mut pixels[row % height % stride * stride..];
            for (x, values) in (0..stride).cycle().zip(values.chunks_exact_mut(channels)) {
                pixels[x].push(values);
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
            multiply(&gradient.patches(sizes, 1, &places), &weight, None, pixels);
        }
        out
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
        let out =
            product(&self.patches(&self.padded(x)), &Matrix::dense(weight, self.outputs), None);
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
        let d_x = || self.input_gradient(gradient, weight);
        let d_weight = || {
            let x = self.padded(x);
            product(&self.patches(&x).transposed(), &Matrix::dense(gradient, self.outputs), None)
        };
        let d_weight = || {
            let d_weight = d_weight();
            let length = d_weight.len();
            from_values(d_weight, &[length])
        };
        [wanted[0].then(|| from_values(d_x(), saved[0].layout().shape())), wanted[1].then(d_weight)]
    }

    fn matrix([_, weight]: &mut Self::Saved) -> Option<&mut FlexTensor> {
        Some(weight)
    }
}
