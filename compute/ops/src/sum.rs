//! Sums in a model. With burn's `+`, tensors would leave the GPU.

use burn::tensor::Tensor;

use crate::fused::{apply, input};
use crate::gpu;

/// `a + b`, which have the same shape.
pub fn add(a: Tensor<2>, b: Tensor<2>) -> Tensor<2> {
    match input(a.clone()).gpu().or_else(|| input(b.clone()).gpu()) {
        Some(_) => apply(gpu::sums::Add, [input(a), input(b)]),
        None => a + b,
    }
}

/// Adds `bias` to every row of `x`.
pub fn add_bias(x: Tensor<2>, bias: Tensor<1>) -> Tensor<2> {
    match input(x.clone()).gpu().or_else(|| input(bias.clone()).gpu()) {
        Some(gpu) => apply(gpu::sums::AddBias { gpu, shape: x.dims() }, [input(x), input(bias)]),
        None => x + bias.unsqueeze(),
    }
}
