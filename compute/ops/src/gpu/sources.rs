//! Lists and loads the CUDA source files.

use super::{
    attention, convolution, cross_entropy, dropout, embedding, fast_attention, flat, group_norm,
    linear, norm, optimizer, pooling, rotary, sums,
};

/// All CUDA source files. Where a file appears twice, `[0]` is its f32 version and `[1]` its bf16
/// version.
pub const SOURCES: &[&cuda::Source] = &[
    &flat::SOURCE[0],
    &flat::SOURCE[1],
    &cross_entropy::SOURCE[0],
    &cross_entropy::SOURCE[1],
    &optimizer::SOURCE,
    &convolution::SOURCE,
    &group_norm::SOURCE,
    &pooling::SOURCE,
    &super::loading::SOURCE,
    &linear::SOURCE[0],
    &linear::SOURCE[1],
    &sums::SOURCE,
    &norm::SOURCE[0],
    &norm::SOURCE[1],
    &attention::SOURCE[0],
    &attention::SOURCE[1],
    &fast_attention::SOURCE,
    &rotary::SOURCE[0],
    &rotary::SOURCE[1],
    &embedding::SOURCE[0],
    &embedding::SOURCE[1],
    &dropout::SOURCE[0],
    &dropout::SOURCE[1],
];

/// Loads the kernels needed for the GPU's precision, and verifies the tensor core kernels against
/// the generic ones.
///
/// # Errors
/// If NVRTC or the driver rejects a source file.
pub fn load_kernels(gpu: cuda::Gpu) -> Result<(), cuda::Error> {
    // Skip fast attention here. `verify_all` loads it, and falls back to the generic kernels if it
    // fails to compile.
    let generic_sources =
        SOURCES.iter().filter(|source| source.name != fast_attention::SOURCE.name);
    let mut required_sources = generic_sources
        .filter(|source| super::computes_in_bf16(gpu) || source.real_type() != Some("bf16"));
    required_sources.try_for_each(|source| gpu.load(source))?;
    cuda::catch(|| fast_attention::verify_all(gpu))
}
