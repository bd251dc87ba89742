//! The differentiable tensor operations that models are built from.
//!
//! Each has a hand-written gradient registered with burn's autodiff. An operation loops over slices
//! on the CPU, or launches a kernel if any input is on a GPU (see [`gpu`]).
//!
//! Results must not depend on the cluster that computes them. Sums therefore have a fixed order,
//! and nothing depends on the thread count. The only global state that affects results is
//! [`enable_bf16`].

mod attention;
mod awake;
mod convolution;
mod cpu;
mod cross_entropy;
mod device;
mod dropout;
mod embedding;
mod flat;
mod fused;
pub mod gpu;
mod group_norm;
mod head_norms;
mod hook;
mod linear;
mod low_rank;
mod matmul;
mod matrices;
mod mode;
mod norm;
mod optimizer;
mod parallel;
mod pooling;
mod quantised;
pub mod random;
mod rotary;
mod row;
mod sequences;
mod stack;
mod sum;
mod tensor;
mod tensor_group;
pub mod testing;
mod vector;

pub use attention::{HeadLayout, causal_attention};
pub use awake::KeepAwakeGuard;
pub use convolution::{ConvolutionShape, convolution, convolution_channels_first};
pub use cpu::instruction_set;
pub use cross_entropy::{cross_entropy, output_loss};
pub use device::Device;
pub use dropout::dropout;
pub use embedding::{embedding, gather_rows};
pub use flat::FlatBuffer;
pub use group_norm::{EPSILON as GROUP_NORM_EPSILON, GroupNormShape, group_norm};
pub use head_norms::head_norms;
pub use hook::{enter_tensor_parallel, leave_tensor_parallel, with_gradient};
pub use linear::{
    Activation, CUBE as GELU_CUBE, SLOPE as GELU_SIGMOID_SCALE, linear, linear_transposed,
};
pub use low_rank::{LoraPair, lora_linear};
pub use matmul::{Addend, Matrix, RightOperand, bf16_instructions, enable_bf16, product};
pub use matrices::{DeferredGradient, MatrixGuard, create_placeholder};
pub use mode::{Mode, StepKey};
pub use norm::{EPSILON as LAYER_NORM_EPSILON, layer_norm, rms_norm};
pub use optimizer::UpdateFormula;
pub use pooling::mean_over_pixels;
pub use quantised::{Quantisation, QuantisedFormat, StoredMatrix};
pub use rotary::{RotaryAngles, rotary};
pub use sequences::Sequences;
pub use stack::Stack;
pub use sum::{add, add_bias, add_branch, add_linear};
pub use tensor::{concat_rows, tensor_from_slice, tensor_from_vec, tensor_into_vec, with_slice};
pub use tensor_group::TensorGroup;
pub use vector::run as with_simd;
pub use vector::{add_scaled, dot, exp, maximum, prefetch, softmax_in_place, sum_by, sum_pairs_by};
