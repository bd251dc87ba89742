//! 2-D convolution as a matrix product whose left operand reads the image patches in place
//! (indirect convolution, Dukhan 2019).
//!
//! Activations are `[batch · height · width, channels]` matrices, so a product is directly the next
//! layer's input. Each task pads and processes whole images, so an image tends to stay in one
//! core's cache from layer to layer.

use std::borrow::Cow;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, apply_op, as_slice, from_vec, op_input};
use crate::gpu::{self, convolution::MAX_PATCH_VALUES};
use crate::matmul::{BLOCK_DEPTH, Matrix, multiply_into, task_size};
use crate::parallel::{add_partial_sums, build_in_chunks, rows_per_chunk, uninitialized_vec};
use crate::stack::Stack;

/// The weight gradient is summed in blocks of `BLOCK_DEPTH` pixels. This is the approximate limit
/// on the blocks per task, chosen so that they stay in the CPU cache.
const MAX_BLOCKS_PER_TASK: usize = 3;

/// The dimensions of a convolution with a square kernel and zero padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConvolutionShape {
    /// Number of images.
    pub batch: usize,
    /// Input height.
    pub height: usize,
    /// Input width.
    pub width: usize,
    /// Number of input channels.
    pub channels: usize,
    /// Number of output channels.
    pub out_channels: usize,
    /// Kernel height and width.
    pub kernel_size: usize,
    /// Step between patches.
    pub stride: usize,
    /// Zero padding on each side, in pixels.
    pub padding: usize,
}

/// The memory layout of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImageLayout {
    /// `[height, width, channels]`.
    ChannelsLast,
    /// `[channels, height, width]`.
    ChannelsFirst,
}

/// Zero-padded images, stored as `[batch, height, width, channels]`.
struct PaddedImages<'a> {
    values: Cow<'a, [f32]>,
    batch: usize,
    height: usize,
    width: usize,
    channels: usize,
}

impl<'a> PaddedImages<'a> {
    /// Pads each image by `pad_before` at the top and left, and by `pad_after` at the bottom and
    /// right.
    fn new(
        values: &'a [f32],
        [batch, height, width, channels]: [usize; 4],
        pad_before: usize,
        pad_after: usize,
    ) -> Self {
        let rows = height + pad_before + pad_after;
        let columns = width + pad_before + pad_after;
        if pad_before + pad_after == 0 {
            return Self { values: values.into(), batch, height, width, channels };
        }

        let mut padded = uninitialized_vec(batch * rows * columns * channels);
        let images = padded.par_chunks_exact_mut(rows * columns * channels);
        let images = images.zip(values.par_chunks_exact(height * width * channels));
        images.with_min_len(rows_per_chunk(height * width * channels)).for_each(
            |(destination, source)| {
                destination.fill(0.0);
                let destination = destination.chunks_exact_mut(columns * channels).skip(pad_before);
                for (destination, source) in destination.zip(source.chunks_exact(width * channels))
                {
                    destination[pad_before * channels..][..source.len()].copy_from_slice(source);
                }
            },
        );

        Self { values: padded.into(), batch, height: rows, width: columns, channels }
    }

    /// Returns a pixel's offset. Images are stacked vertically, so `y` continues into the next
    /// image.
    fn pixel_offset(&self, y: usize, x: usize) -> usize {
        (y * self.width + x) * self.channels
    }

    /// Returns a view with one row per patch. Each image has a `[rows, columns]` grid of patches,
    /// `step` pixels apart. `taps` lists the `[y, x]` positions within a patch. A row holds the
    /// channels of the pixel at each tap.
    fn patches(&self, [rows, columns]: [usize; 2], step: usize, taps: &[[usize; 2]]) -> Matrix<'_> {
        let mut row_offsets = Vec::with_capacity(self.batch * rows * columns);
        for y in 0..rows {
            row_offsets.extend((0..columns).map(|x| self.pixel_offset(y * step, x * step)));
        }
        for image_index in 1..self.batch {
            row_offsets.extend_from_within(..rows * columns);
            let image_offset = self.pixel_offset(image_index * self.height, 0);
            row_offsets[image_index * rows * columns..]
                .iter_mut()
                .for_each(|pixel| *pixel += image_offset);
        }

        let mut column_offsets = Vec::with_capacity(taps.len() * self.channels);
        for &[y, x] in taps {
            column_offsets.extend(self.pixel_offset(y, x)..self.pixel_offset(y, x + 1));
        }
        Matrix::new(&self.values, row_offsets, column_offsets)
    }
}

impl ConvolutionShape {
    /// Returns the output height and width.
    pub(crate) fn output_size(&self) -> (usize, usize) {
        let output_len = |n: usize| (n + 2 * self.padding - self.kernel_size) / self.stride + 1;
        (output_len(self.height), output_len(self.width))
    }

    pub(crate) fn output_rows(&self) -> usize {
        let (height, width) = self.output_size();
        self.batch * height * width
    }

    fn pad<'a>(&self, x: &'a [f32]) -> PaddedImages<'a> {
        let shape = [self.batch, self.height, self.width, self.channels];
        PaddedImages::new(x, shape, self.padding, self.padding)
    }

    /// Returns the patch matrix, `[batch · output height · output width, kernel_size² · channels]`.
    fn patches<'a>(&self, x: &'a PaddedImages<'_>) -> Matrix<'a> {
        let (height, width) = self.output_size();
        let taps: Vec<_> = (0..self.kernel_size * self.kernel_size)
            .map(|tap| [tap / self.kernel_size, tap % self.kernel_size])
            .collect();
        x.patches([height, width], self.stride, &taps)
    }

    /// Maps `source` to `[pixels, channels]` values per image, in chunks of whole images. `compute`
    /// receives a chunk's shape, input, output and thread count.
    fn map_image_chunks(
        &self,
        source: &[f32],
        [pixels, channels]: [usize; 2],
        compute: impl Fn(Self, &[f32], &mut [f32], usize) + Sync,
    ) -> Vec<f32> {
        let rows = self.batch * pixels;
        let threads = rayon::current_num_threads();
        let chunk_count = rows.div_ceil(task_size([rows, channels], threads)[0]).max(1);
        let images_per_chunk = self.batch.div_ceil(chunk_count);
        let image_len = pixels * channels;

        let fill = |index: usize, out: &mut [f32]| {
            let batch = out.len() / image_len;
            let input_image_len = source.len() / self.batch;
            let source =
                &source[index * images_per_chunk * input_image_len..][..batch * input_image_len];
            let threads = threads.div_ceil(self.batch.div_ceil(images_per_chunk));
            compute(Self { batch, ..*self }, source, out, threads);
        };
        build_in_chunks(self.batch * image_len, images_per_chunk * image_len, fill).0
    }

    /// Computes the weight gradient, a sum over all pixels.
    fn weight_gradient(&self, x: &[f32], gradient: &[f32]) -> Vec<f32> {
        let rows = self.output_rows();
        let threads = rayon::current_num_threads();
        let pixels = rows / self.batch;
        let image_len = self.height * self.width * self.channels;
        let patch_len = self.kernel_size * self.kernel_size * self.channels;

        // The matmul adds up blocks of `BLOCK_DEPTH` pixels anyway. Each task can therefore compute
        // the block sums of its own images, and the total stays bit-identical. That moves less data
        // between cores, but only if a block's sum is smaller than its inputs. Otherwise one task
        // covers all rows.
        let mut block_rows = rows;
        let mut task_rows = rows;
        if patch_len * self.out_channels <= BLOCK_DEPTH * (self.channels + self.out_channels) / 2 {
            let blocks = (rows / BLOCK_DEPTH / threads).clamp(1, MAX_BLOCKS_PER_TASK);
            (block_rows, task_rows) =
                (BLOCK_DEPTH, BLOCK_DEPTH * blocks.max(pixels.div_ceil(BLOCK_DEPTH)));
        }

        let threads = threads.div_ceil(rows.div_ceil(task_rows));
        let partial_sums = gradient.par_chunks(task_rows * self.out_channels).enumerate().map(
            |(index, gradient)| {
                let start = index * task_rows;
                let end = rows.min((index + 1) * task_rows);
                let images = start / pixels..end.div_ceil(pixels);
                let sizes = Self { batch: images.len(), ..*self };
                let x = sizes.pad(&x[images.start * image_len..images.end * image_len]);
                let patches = sizes.patches(&x).transposed();

                let blocks = gradient.chunks(block_rows * self.out_channels).enumerate().map(
                    |(index, gradient)| {
                        let first_row = start % pixels + index * block_rows;
                        let patches = patches.submatrix(
                            0..patch_len,
                            first_row..first_row + gradient.len() / self.out_channels,
                        );
                        let mut sum = uninitialized_vec(patch_len * self.out_channels);
                        let rows = sum.chunks_mut(self.out_channels).collect();
                        multiply_into(
                            &patches,
                            &Matrix::dense(gradient, self.out_channels),
                            None,
                            rows,
                            threads,
                        );
                        sum
                    },
                );
                blocks.collect::<Vec<_>>()
            },
        );

        add_partial_sums(partial_sums.collect::<Vec<_>>().into_iter().flatten().collect())
    }

    /// Computes the input gradient. Pixels whose coordinates are equal modulo the stride see the
    /// same kernel taps, so their gradient is a convolution of the output gradient with those taps.
    fn input_gradient(&self, gradient: &[f32], weight: &[f32], out: &mut [f32], threads: usize) {
        let Self { batch, height, width, channels, out_channels, kernel_size, stride, padding } =
            *self;
        let (rows, columns) = self.output_size();

        // Pad the output gradient by as far as the first and last pixels' taps reach outside it.
        let pad_before = (kernel_size - 1).saturating_sub(padding).div_ceil(stride);
        let overhang =
            |size: usize, count: usize| ((size - 1 + padding) / stride + 1).saturating_sub(count);
        let pad_after = overhang(height, rows).max(overhang(width, columns));
        let gradient = PaddedImages::new(
            gradient,
            [batch, rows, columns, out_channels],
            pad_before,
            pad_after,
        );

        // Group the input pixels by their coordinates modulo the stride.
        let mut pixels: Vec<Vec<&mut [f32]>> = Vec::new();
        let max_pixels = batch * height.div_ceil(stride) * width.div_ceil(stride);
        pixels.resize_with(stride * stride, || Vec::with_capacity(max_pixels));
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
            // Lists the contributing kernel rows or columns, each with its offset into the output
            // gradient.
            let taps_along_axis = |remainder: usize| {
                let offset = move |tap| remainder + padding + pad_before * stride - tap;
                (0..kernel_size).map(move |tap| (tap, offset(tap))).filter_map(
                    move |(tap, offset)| {
                        offset.is_multiple_of(stride).then_some((tap, offset / stride))
                    },
                )
            };
            let contributing_taps: Vec<_> = taps_along_axis(remainder[0])
                .flat_map(|y| taps_along_axis(remainder[1]).map(move |x| ([y.0, x.0], [y.1, x.1])))
                .collect();
            if contributing_taps.is_empty() || pixels.is_empty() {
                continue;
            }

            let (taps, offsets): (Vec<_>, Vec<_>) = contributing_taps.into_iter().unzip();
            let weight_offset =
                |[y, x]: [usize; 2]| (y * kernel_size + x) * channels * out_channels;
            let taps = taps
                .into_iter()
                .flat_map(|tap| weight_offset(tap)..weight_offset(tap) + out_channels);
            let channels = (0..channels).map(|channel| channel * out_channels);
            let weight = Matrix::new(weight, taps.collect(), channels.collect());

            let sizes = [(height, remainder[0]), (width, remainder[1])];
            let sizes = sizes.map(|(size, remainder)| (size - remainder).div_ceil(stride));
            multiply_into(&gradient.patches(sizes, 1, &offsets), &weight, None, pixels, threads);
        }
    }
}

/// Convolves `x`, which holds `batch · height · width · channels` elements in any matrix shape.
/// `weight` is a flattened `[kernel_size, kernel_size, channels, out_channels]`. The result is
/// `[batch · output height · output width, out_channels]`.
pub fn convolution(
    x: Tensor<2>,
    weight: Tensor<1>,
    sizes: ConvolutionShape,
    stack: Stack,
) -> Tensor<2> {
    convolve(x, weight, sizes, ImageLayout::ChannelsLast, MAX_PATCH_VALUES, stack)
}

/// Like `convolution`, for `x` in the `[batch, channels, height, width]` layout that datasets
/// provide.
pub fn convolution_channels_first(
    x: Tensor<2>,
    weight: Tensor<1>,
    sizes: ConvolutionShape,
    stack: Stack,
) -> Tensor<2> {
    convolve(x, weight, sizes, ImageLayout::ChannelsFirst, MAX_PATCH_VALUES, stack)
}

/// Runs the convolution on the inputs' device. A GPU materializes about `max_patch_values` patch
/// elements at a time.
pub(crate) fn convolve(
    mut x: Tensor<2>,
    weight: Tensor<1>,
    sizes: ConvolutionShape,
    layout: ImageLayout,
    max_patch_values: usize,
    stack: Stack,
) -> Tensor<2> {
    let weight = op_input(weight);
    if let Some(gpu) = weight.gpu().or_else(|| op_input(x.clone()).gpu()) {
        let op = gpu::convolution::GpuConvolution { gpu, sizes, layout, max_patch_values };
        return apply_op(op, [op_input(x), weight]);
    }

    if layout == ImageLayout::ChannelsFirst {
        let ConvolutionShape { batch, channels, .. } = sizes;
        let pixels = sizes.height * sizes.width;
        x = x
            .reshape([batch, channels, pixels])
            .swap_dims(1, 2)
            .reshape([batch * pixels, channels]);
    }
    apply_op(Convolution { sizes, stack }, [op_input(x), weight])
}

#[derive(Clone, Debug)]
struct Convolution {
    sizes: ConvolutionShape,
    stack: Stack,
}

impl FusedOp<2> for Convolution {
    /// Input and weight.
    type Saved = [FlexTensor; 2];

    fn forward(
        &self,
        inputs: &[FlexTensor; 2],
        _save_for_backward: bool,
    ) -> (FlexTensor, Self::Saved) {
        let [x, weight] = inputs.each_ref().map(as_slice);
        let (height, width) = self.sizes.output_size();
        let weight = Matrix::dense(weight, self.sizes.out_channels);
        let out = self.sizes.map_image_chunks(
            x,
            [height * width, self.sizes.out_channels],
            |chunk, x, out, threads| {
                let rows = out.chunks_mut(self.sizes.out_channels).collect();
                multiply_into(&chunk.patches(&chunk.pad(x)), &weight, None, rows, threads);
            },
        );
        (from_vec(out, &[self.sizes.output_rows(), self.sizes.out_channels]), inputs.clone())
    }

    fn backward(
        &self,
        saved: Self::Saved,
        gradient: FlexTensor,
        needs_gradient: [bool; 2],
    ) -> [Option<FlexTensor>; 2] {
        let [x, weight] = saved.each_ref().map(as_slice);
        let gradient = as_slice(&gradient);

        let d_x = || {
            let sizes = [self.sizes.height * self.sizes.width, self.sizes.channels];
            self.sizes.map_image_chunks(gradient, sizes, |chunk, gradient, out, threads| {
                chunk.input_gradient(gradient, weight, out, threads);
            })
        };
        let d_weight = || {
            let Self { sizes, stack } = *self;
            let sizes = ConvolutionShape { batch: stack.part_len(sizes.batch), ..sizes };
            let d_weight = stack.sum(|microbatch| {
                sizes.weight_gradient(stack.part(microbatch, x), stack.part(microbatch, gradient))
            });
            let length = d_weight.len();
            from_vec(d_weight, &[length])
        };

        [
            needs_gradient[0].then(|| from_vec(d_x(), saved[0].layout().shape())),
            needs_gradient[1].then(d_weight),
        ]
    }

    fn saved_weight([_, weight]: &mut Self::Saved) -> Option<&mut FlexTensor> {
        Some(weight)
    }
}
