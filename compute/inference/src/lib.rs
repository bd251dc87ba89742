//! Runs language models on the processor or a GPU.
//!
//! Requests share one batch (`scheduler.rs`), and equal prefixes share pages of 16 tokens (`pages.rs`). No sum runs across rows, so
//! a token has the same bits in any batch. An import writes the weights in the panels of `matrix.rs`, and replicas map that file.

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
mod rowwise;
mod sample;
mod sampling;
mod scheduler;

pub use attention::Heads;
pub use backend::{Backend, PAGE_TOKENS, Piece, Room};
pub use bytes::Bytes;
pub use format::{EncodeError, Format};
pub(crate) use matrix::vectorised;
pub use matrix::{Matrix, MatrixError, multiply};
pub use model::{Dense, Layer, LowRank, Model, Positions};
pub use pool::Pool;
pub use rowwise::{Activation, Norm};
pub use sampling::{Sampler, Sampling, are_finite, log_total, most_likely};
pub use scheduler::{Id, Limits, Load, Row, Scheduler, Start};
