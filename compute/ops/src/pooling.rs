//! From images to one value per channel.

use burn::tensor::Tensor;

use crate::fused::{apply, input};
use crate::gpu::pooling::MeanOverPixels;

/// The mean of each channel of each image: `x` is `[batch, pixels · channels]`, the result `[batch, channels]`.
pub fn mean_over_pixels(x: Tensor<2>, channels: usize) -> Tensor<2> {
    let [batch, values] = x.dims();
    let pixels = values / channels;
    match input(x.clone()).gpu() {
        Some(gpu) => apply(MeanOverPixels { gpu, pixels, channels }, [input(x)]),
        None => x.reshape([batch, pixels, channels]).mean_dim(1).reshape([batch, channels]),
    }
}
