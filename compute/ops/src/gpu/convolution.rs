//! 2-D convolution on a GPU, as a matrix product with a copy of the patches (im2col).
//!
//! The patches are several times larger than the input, so they are built for a few images at a
//! time and rebuilt in the backward pass.

use std::ops::Range;

use burn::backend::flex::FlexTensor;
use cuda::{Argument, Buffer, Gpu, Grid, Source};

use super::product::{MatmulOperand, matmul_f32, matmul_into};
use super::{CheckCase, GpuValues, to_f32_buffer, to_gpu_values, wrap_tensor};
use crate::convolution::{ConvolutionShape as Sizes, ImageLayout, convolve};
use crate::fused::FusedOp;

pub(super) const SOURCE: Source = cuda::source!("convolution.cu");

/// Limit on the patch elements in memory at once. A single image may exceed it.
pub(crate) const MAX_PATCH_VALUES: usize = 1 << 26;

#[derive(Clone, Debug)]
pub(crate) struct GpuConvolution {
    pub gpu: Gpu,
    pub sizes: Sizes,
    pub layout: ImageLayout,
    pub max_patch_values: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct ConvolutionState {
    x: Buffer,
    shape: Vec<usize>,
    weight: FlexTensor,
}

impl GpuConvolution {
    /// Returns the shape of the patch matrix for `images` images.
    fn patches_shape(&self, images: usize) -> [usize; 2] {
        let Sizes { kernel_size, channels, .. } = self.sizes;
        let (rows, columns) = self.sizes.output_size();
        [images * rows * columns, kernel_size * kernel_size * channels]
    }

    /// Splits the batch into ranges of images that are processed together.
    fn image_chunks(&self) -> impl Iterator<Item = Range<usize>> {
        let [rows, columns] = self.patches_shape(1);
        let batch = self.sizes.batch;
        let images = (self.max_patch_values / (rows * columns)).max(1);
        (0..batch).step_by(images).map(move |first| first..batch.min(first + images))
    }

    /// Returns the part of an input or output buffer that belongs to `images`.
    fn view_images(&self, values: &Buffer, images: &Range<usize>) -> Buffer {
        let image_len = values.len() / self.sizes.batch;
        values.view(images.start * image_len..images.end * image_len)
    }

    /// Launches a kernel over `len` elements. The dimensions are passed after `arguments`.
    fn launch(&self, name: &str, arguments: &[&dyn Argument], len: usize) {
        let Sizes { height, width, channels, kernel_size, stride, padding, .. } = self.sizes;
        let (rows, columns) = self.sizes.output_size();
        let [pixel_step, channel_step] = match self.layout {
            ImageLayout::ChannelsLast => [channels, 1],
            ImageLayout::ChannelsFirst => [1, height * width],
        };

        #[rustfmt::skip]
        let sizes = [len, height, width, channels, pixel_step, channel_step, rows, columns, kernel_size, stride, padding];
        let sizes = sizes.each_ref().map(|size| size as &dyn Argument);
        self.gpu.launch(&SOURCE, name, Grid::elementwise(len), &[arguments, &sizes].concat());
    }

    fn copy_patches(&self, x: &Buffer, images: &Range<usize>) -> MatmulOperand {
        let [rows, columns] = self.patches_shape(images.len());
        let patches = GpuValues::uninit(self.gpu, rows * columns);
        let x = self.view_images(x, images);
        self.launch("copy_patches", &[&patches, &patches.is_bf16(), &x], rows * columns);
        MatmulOperand::new(patches, columns)
    }

    fn weight_operand(&self, weight: &FlexTensor) -> MatmulOperand {
        MatmulOperand::new(to_gpu_values(self.gpu, weight), self.sizes.out_channels)
    }
}

impl FusedOp<2> for GpuConvolution {
    type Saved = ConvolutionState;

    fn forward(
        &self,
        [x, weight]: &[FlexTensor; 2],
        _save_for_backward: bool,
    ) -> (FlexTensor, ConvolutionState) {
        let shape = x.layout().shape().to_vec();
        let saved =
            ConvolutionState { x: to_f32_buffer(self.gpu, x), shape, weight: weight.clone() };
        let [rows, _] = self.patches_shape(self.sizes.batch);
        let out_channels = self.sizes.out_channels;
        let weight = self.weight_operand(weight);
        let out = self.gpu.alloc_uninit::<f32>(rows * out_channels);

        for images in self.image_chunks() {
            matmul_into(
                &self.copy_patches(&saved.x, &images),
                &weight,
                &self.view_images(&out, &images),
                // Overwrite the output instead of adding to it.
                false,
            );
        }
        (wrap_tensor(&[rows, out_channels], out), saved)
    }

    fn backward(
        &self,
        ConvolutionState { x, shape, weight }: ConvolutionState,
        gradient: FlexTensor,
        needs_gradient: [bool; 2],
    ) -> [Option<FlexTensor>; 2] {
        let gpu = self.gpu;
        let out_channels = self.sizes.out_channels;
        let gradient = to_f32_buffer(gpu, &gradient);
        let d_x_and_weight = needs_gradient[0]
            .then(|| (gpu.alloc_uninit::<f32>(x.len()), self.weight_operand(&weight).transposed()));
        let d_weight = needs_gradient[1]
            .then(|| gpu.alloc_uninit::<f32>(self.patches_shape(1)[1] * out_channels));

        for images in self.image_chunks() {
            let gradient = MatmulOperand::new(self.view_images(&gradient, &images), out_channels);
            if let Some((d_x, weight)) = &d_x_and_weight {
                let d_x = self.view_images(d_x, &images);
                self.launch("gather_patches", &[&d_x, &matmul_f32(&gradient, weight)], d_x.len());
            }
            if let Some(d_weight) = &d_weight {
                let patches = self.copy_patches(&x, &images).transposed();
                // The first chunk overwrites `d_weight`, and later chunks add to it.
                matmul_into(&patches, &gradient, d_weight, images.start > 0);
            }
        }

        [
            d_x_and_weight.map(|(d_x, _)| wrap_tensor(&shape, d_x)),
            d_weight.map(|d_weight| wrap_tensor(&[d_weight.len()], d_weight)),
        ]
    }

    fn saved_weight(saved: &mut ConvolutionState) -> Option<&mut FlexTensor> {
        Some(&mut saved.weight)
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    // (kernel size, stride, layout, limit on patch elements)
    let configs = [
        (3, 1, ImageLayout::ChannelsLast, MAX_PATCH_VALUES),
        (1, 2, ImageLayout::ChannelsLast, MAX_PATCH_VALUES),
        // These patch limits force chunks of two images and of one image, respectively.
        (3, 2, ImageLayout::ChannelsLast, 2 * 4 * 5 * 45),
        (3, 3, ImageLayout::ChannelsFirst, 1),
    ];

    let case = |(kernel_size, stride, layout, max_patch_values): (usize, _, _, _)| {
        let [batch, height, width, channels, out_channels, padding] =
            [3, 8, 9, 5, 7, kernel_size / 2];
        let sizes =
            Sizes { batch, height, width, channels, out_channels, kernel_size, stride, padding };
        let image_len = height * width * channels;
        let name = format!("convolution of {kernel_size} x {kernel_size} with stride {stride}");
        let lengths = [batch * image_len, kernel_size * kernel_size * channels * out_channels];
        let case = CheckCase::new(name, &lengths, move |inputs| {
            convolve(
                inputs[0].clone().reshape([batch, image_len]),
                inputs[1].clone(),
                sizes,
                layout,
                max_patch_values,
                crate::Stack::SINGLE,
            )
        });
        case.with_matmul()
    };
    configs.map(case).into()
}
