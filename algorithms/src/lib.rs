//! What can be trained and served, one file or folder each.
//!
//! An algorithm is a schema, a way to read data, a model as a list of blocks, and a predictor. It
//! knows nothing of ranks, steps or checkpoints: the trainer does.

mod algorithm;
mod base;
mod block;
mod cut;
pub mod data;
mod dataset;
mod engine;
mod error;
mod export;
mod flat;
mod image;
pub mod import;
mod init;
mod ops;
mod parameters;
mod random;
mod registry;
mod schema;
mod tensor;
mod tensor_group;
#[cfg(test)]
mod testing;
mod tokenizer;
mod transformer;
mod weights;

pub use algorithm::{
    Algorithm, GenerateInput, ImageInput, LocalChannels, Message, ModelDescriptor, Predictor,
    Problem, Prompt, Request, RequestError, Response,
};
pub use base::{BASE_CHANNEL, BaseModel};
pub use block::{Block, BlockInput, Context, Init, Loss, Mode, Model, ParamSpec, StepKey};
pub use cut::Cut;
pub use dataset::{Dataset, Microbatch};
pub use engine::{
    Abandoned, Activations, BlockHost, Keep, Later, SUMS, Sums, TARGETS_AT_ONCE, Upstream,
};
pub use error::{AlgorithmError, DataError};
pub use export::{ExportedFile, ExportedModel};
pub use flat::Flat;
pub use ops::{bf16_instructions, round_factors, with_simd};
pub use parameters::{Entry, Table};
pub use registry::{algorithm, algorithms};
pub use tensor::{emulate_gpu, is_processor, tensor_from_vec, tensor_into_vec};
pub use tensor_group::TensorGroup;
pub use transformer::TransformerSizes;
