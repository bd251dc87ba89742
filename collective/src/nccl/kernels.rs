//! The CUDA sources of the ordered sums.

use cuda::Source;

/// The CUDA source of the summation kernel.
pub static SOURCE: Source = cuda::source!("ordered_sum.cu");

/// The CUDA source of the summation kernel for [`crate::SumFormat::Bf16Pairs`].
pub static BF16_SOURCE: Source = cuda::source!("ordered_sum_bf16.cu");

/// The CUDA source of the packing kernel. It only copies, so unlike [`SOURCE`] it cannot affect a
/// job's bits.
pub static PACK_SOURCE: Source = cuda::source!("pack_shards.cu");
