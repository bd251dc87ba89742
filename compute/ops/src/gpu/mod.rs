//! GPU operations. Each has a CUDA source file and a Rust module that launches its kernels.
//!
//! Kernels use no atomics, and their summation order depends only on the tensor sizes, so results
//! on a given GPU are bit-reproducible. Operations never block the host.

pub(crate) mod attention;
mod cases;
pub(crate) mod convolution;
mod cross_entropy;
mod cudnn_attention;
pub(crate) mod dropout;
pub(crate) mod embedding;
mod fast_attention;
mod flat;
mod fp8;
pub(crate) mod group_norm;
pub(crate) mod linear;
pub mod loading;
pub(crate) mod low_rank;
mod memory;
pub(crate) mod norm;
mod optimizer;
mod output_loss;
pub(crate) mod pooling;
mod product;
pub(crate) mod quantised;
pub(crate) mod residual;
pub(crate) mod rotary;
mod sources;
mod sums;
mod swiglu_output;
mod values;

pub use cases::{CheckCase, CheckResult, check_cases};
pub(crate) use cross_entropy::cross_entropy;
pub(crate) use flat::{
    GradientFlag, add_tensors, add_values, concat_buffers, regroup_columns, sum_from_right,
};
pub use memory::fallback_count;
pub(crate) use memory::{
    find_values, to_compute_values, to_f32_buffer, to_gpu_values, wrap_tensor,
};
pub(crate) use optimizer::apply_update;
pub use optimizer::block_norms;
pub(crate) use output_loss::output_loss;
pub use sources::{cudnn_in_use, load_kernels, sources};
pub use sums::square_sums;
pub(crate) use values::{
    GpuValues, Kernels, PACK_LEN, PackedSources, TypedSources, computes_in_bf16, packed, typed,
};
