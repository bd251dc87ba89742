//! The tensor operations that the models are made of, each with its gradient.
//!
//! Each has a hand-written gradient and is registered with burn's autodiff. On the processor it is a pass over slices; if
//! an input is on a GPU, it is a kernel (see [`gpu`]). Rules that keep results independent of the cluster: no
//! global state that changes a result but [`round_factors`], sums in a fixed order, no result that depends on the number of
//! threads.

mod attention;
mod awake;
mod convolution;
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
mod processor;
pub mod random;
mod rotary;
mod row;
mod sequences;
mod sum;
mod tensor;
mod tensor_group;
pub mod testing;
mod vector;

pub use attention::{Heads, causal_attention};
pub use awake::Awake;
pub use convolution::{Convolution, convolution, convolution_of_images};
pub use cross_entropy::cross_entropy;
pub use device::Device;
pub use dropout::dropout;
pub use embedding::{embedding, take_rows};
pub use flat::Flat;
pub use group_norm::{EPSILON as GROUP_NORM_EPSILON, GroupNorm, group_norm};
pub use head_norms::head_norms;
pub use hook::{enter_group, leave_group, with_gradient};
pub use linear::{Activation, CUBE as GELU_CUBE, SLOPE as GELU_SLOPE, linear, linear_transposed};
pub use low_rank::{LowRank, adapted_linear};
pub use matmul::{Factor, Matrix, Plus, bf16_instructions, product, round_factors};
pub use matrices::{Matrices, PostponedGradient, stand_in};
pub use mode::{Mode, StepKey};
pub use norm::{EPSILON as LAYER_NORM_EPSILON, layer_norm, rms_norm};
pub use optimizer::Formula;
pub use pooling::mean_over_pixels;
pub use processor::instruction_set;
pub use rotary::{RotaryAngles, rotary};
pub use sequences::Sequences;
pub use sum::{add, add_bias, add_branch};
pub use tensor::{tensor_from_slice, tensor_from_vec, tensor_into_vec, with_slice};
pub use tensor_group::TensorGroup;
pub use vector::run as with_simd;
pub use vector::{add_scaled, dot, exp, maximum, prefetch, softmax_in_place, sum_of, sum_of_pairs};
