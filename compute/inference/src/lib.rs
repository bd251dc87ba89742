//! Runs language model inference on the CPU or a GPU.
//!
//! Requests share one batch (`scheduler.rs`), and common prefixes share 16-token KV cache pages
//! (`pages.rs`). Each token is a row of the batch and no sum mixes rows, so a token's results are
//! bit-identical in any batch. Importing a model writes its weights to a file in the packed layout
//! of `matrix.rs`. Serving processes memory-map that file.

mod attention;
mod backend;
mod bytes;
mod cache;
mod format;
pub mod gpu;
mod matrix;
mod model;
mod network;
mod pages;
mod pool;
mod random_model;
mod rowwise;
mod sampling;
mod scheduler;

pub use attention::HeadLayout;
pub use backend::{Backend, CacheBudget, PAGE_TOKENS, Prediction, SequenceChunk};
pub use bytes::SharedBytes;
pub use format::{EncodeError, WeightFormat};
pub(crate) use matrix::with_best_simd;
pub use matrix::{Matrix, MatrixError, multiply};
pub use model::{Dense, Layer, LoraPair, Model, PositionEncoding};
pub use pool::ThreadPool;
pub use rowwise::{Activation, Norm};
pub use sampling::{Draw, DrawError, Sampler, SamplingParams, all_finite, log_sum_exp, top_tokens};
pub use scheduler::{
    LogitRow, Scheduler, SchedulerLimits, SchedulerLoad, SequenceId, SequenceRequest,
};
