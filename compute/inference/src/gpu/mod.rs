//! Runs a model on a GPU. Weights stay in their stored format, and embeddings stay on the host.
//!
//! Matrix multiplication uses custom kernels, because cuBLAS's summation order depends on the
//! number of rows.

mod check;
mod network;
mod plan;
mod product;

pub use check::{CHECKED_FORMATS, FormatCheckError, check_format};

/// Returns all kernel source files.
pub fn sources() -> impl Iterator<Item = &'static cuda::Source> {
    network::SOURCES.iter().chain(&product::SOURCES)
}
