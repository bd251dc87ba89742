//! Lists and loads the CUDA source files.

use std::panic::resume_unwind;

use cuda::library::LibraryInfo;
use cuda::{Gpu, Source};

use super::{
    attention, convolution, cross_entropy, cudnn_attention, dropout, embedding, fast_attention,
    flat, fp8, group_norm, linear, loading, norm, optimizer, pooling, quantised, rotary, sums,
};

/// Returns every version of every CUDA source file. Those that compile slowly come first.
pub fn sources() -> Vec<&'static Source> {
    let versions: [&[Source]; 9] = [
        &attention::SOURCE,
        &linear::SOURCE,
        &norm::SOURCE,
        &cross_entropy::SOURCE,
        &flat::SOURCE,
        &rotary::SOURCE,
        &embedding::SOURCE,
        &dropout::SOURCE,
        &quantised::SOURCE,
    ];
    let others = [
        &optimizer::SOURCE,
        &convolution::SOURCE,
        &group_norm::SOURCE,
        &pooling::SOURCE,
        &loading::SOURCE,
        &sums::SOURCE,
        &fp8::SOURCE,
        &fast_attention::SOURCE,
    ];
    versions.into_iter().flatten().chain(others).collect()
}

/// Loads the kernels needed for the GPU's precision, and verifies the faster versions of attention
/// against the generic one. All of this compiles in parallel.
///
/// # Errors
/// If NVRTC or the driver rejects a source file.
pub fn load_kernels(gpu: Gpu) -> Result<(), cuda::Error> {
    // Verifying fast attention loads it, and falls back to the generic kernels if that fails.
    let mut required_sources = sources();
    required_sources.retain(|source| source.name != fast_attention::SOURCE.name);
    required_sources
        .retain(|source| super::computes_in_bf16(gpu) || source.real_type() != Some("bf16"));

    let verifications: [fn(Gpu); 3] = [
        fast_attention::verify_all,
        |gpu| _ = cudnn_attention::is_verified(gpu, false),
        |gpu| _ = cudnn_attention::is_verified(gpu, true),
    ];
    std::thread::scope(|scope| {
        let threads = verifications.map(|verify| scope.spawn(move || cuda::catch(|| verify(gpu))));
        gpu.load_all(&required_sources)?;
        threads.into_iter().try_for_each(|it| it.join().unwrap_or_else(|it| resume_unwind(it)))
    })
}

/// Describes cuDNN if this GPU computes attention with it, in its current precision.
pub fn cudnn_in_use(gpu: Gpu) -> Option<&'static LibraryInfo> {
    cudnn_attention::is_available(gpu).then(|| gpu.libraries().cudnn_info().ok())?
}
