//! Bindings to NVIDIA's driver, NVRTC, cuBLASLt and cuDNN. They are loaded at run time, not linked.
//!
//! A [`Gpu`] has streams for compute, for communication with other GPUs, and for downloads. Calls
//! only enqueue work. The host blocks in [`Buffer::read`] and [`Gpu::wait`].
//!
//! **Failures unwind.** Opening a GPU returns an [`Error`] on failure, but later failures,
//! including running out of memory, unwind the stack up to [`catch`]. Tensor operations therefore
//! need no `Result`, and never continue with corrupt values.

#![allow(unsafe_code, reason = "this crate calls C libraries")]

mod blas;
mod buffer;
mod cache;
mod compiler;
mod cudnn;
mod error;
mod functions;
mod gpu;
mod kernel;
mod kernel_validation;
pub mod library;
mod pinned;
mod search;
mod source;
mod staging;
mod stream;
pub mod testing;
mod trace;

pub use blas::{Epilogue, Fp8Format, Matrix, Summation};
pub use buffer::{Buffer, Element};
pub use compiler::{CompileOutput, Compiler, source_digest};
pub use cudnn::{AttentionBuffers, AttentionPlan, AttentionShape, PackedSequences};
pub use error::{Error, catch};
pub use gpu::{Gpu, GpuProperties, MemoryUse, Precision};
pub use kernel::{Argument, Grid, WithTraffic};
pub use kernel_validation::RejectedKernel;
pub use library::Libraries;
pub use pinned::{Download, PinnedMemory};
pub use source::{Source, override_sources};
pub use stream::{Event, Stream};
pub use trace::{Span, Work};
