//! Global average pooling, which reduces an image to one value per channel.

use burn::tensor::Tensor;

use crate::fused::{apply_op, op_input};
use crate::gpu::pooling::MeanOverPixels;

/// Averages each channel of each image. `x` is `[batch, pixels · channels]`, and the result is
/// `[batch, channels]`.
pub fn mean_over_pixels(x: Tensor<2>, channels: usize) -> Tensor<2> {
    let [batch, values_per_image] = x.dims();
    let pixels = values_per_image / channels;
    match op_input(x.clone()).gpu() {
        Some(gpu) => apply_op(MeanOverPixels { gpu, pixels, channels }, [op_input(x)]),
        None => x.reshape([batch, pixels, channels]).mean_dim(1).reshape([batch, channels]),
    }
}
