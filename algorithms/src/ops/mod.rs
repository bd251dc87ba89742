//! The tensor operations that the models are made of, each with its gradient.
//!
//! On the processor each is one pass over slices with a hand-written gradient, registered with
//! burn's autodiff; on any other device the same function is composed of burn's operations. Both
//! forms are tested against each other. Rules that keep results independent of the cluster: no
//! global state that changes a result but [`round_factors`], sums in a fixed order, no result that depends on the number of
//! threads.

mod attention;
mod convolution;
mod cross_entropy;
mod dropout;
mod embedding;
mod fused;
mod group_norm;
mod hook;
mod linear;
mod matmul;
mod matrices;
mod norm;
mod parallel;
mod rotary;
mod row;
pub(crate) mod vector;

#[cfg(test)]
mod tests;

pub(crate) use attention::{Heads, causal_attention};
pub(crate) use convolution::{Convolution, convolution};
pub(crate) use cross_entropy::cross_entropy;
pub(crate) use dropout::dropout;
pub(crate) use embedding::embedding;
pub(crate) use fused::{contiguous, from_values, values, values_mut};
pub(crate) use group_norm::{EPSILON as GROUP_NORM_EPSILON, GroupNorm, group_norm};
pub(crate) use hook::{enter_group, leave_group, with_gradient};
pub(crate) use linear::{
    Activation, CUBE as GELU_CUBE, SLOPE as GELU_SLOPE, linear, linear_transposed,
};
pub use matmul::{bf16_instructions, round_factors};
pub(crate) use matrices::{Matrices, PostponedGradient, stand_in};
pub(crate) use norm::{EPSILON as LAYER_NORM_EPSILON, layer_norm, rms_norm};
pub(crate) use rotary::{Turns, rotary};
pub use vector::run as with_simd;
pub(crate) use vector::{add_scaled, dot, softmax_in_place, vectorized};
