//! Runs a model on a GPU. Weights stay in their stored format. Those in bf16 are multiplied by
//! cuBLASLt where its results do not depend on the batch, and all others by our kernels.

mod attention;
mod backend;
mod check;
mod cublas;
mod network;
mod plan;
mod product;
mod sampling;

pub use check::{CHECKED_FORMATS, FormatCheckError, check_format};

/// Returns all kernel source files.
pub fn sources() -> impl Iterator<Item = &'static cuda::Source> {
    let sources = network::SOURCES.iter().chain(&product::SOURCES);
    let sources = sources.chain(&attention::FAST_SOURCES).chain(&attention::WARPGROUP_SOURCES);
    sources.chain([&cublas::THIN_SOURCE, &sampling::SOURCE])
}
