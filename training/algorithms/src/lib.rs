//! The built-in algorithms that Cohort trains and serves.
//!
//! An algorithm consists of a schema, a data reader, a model made of blocks, and a predictor.
//! Ranks, steps and checkpoints are the trainer's concern.
//!
//! LoRA adapters are stored inside their language model, so they are versioned, deployed and
//! access-controlled along with it. A LoRA job's training state is just the adapter.
//!
//! OpenAI, TGI and DJL requests are all converted to the request type in `generation.rs`.

mod algorithm;
mod base;
mod block;
mod descriptor;
mod engine;
mod error;
mod export;
mod frozen;
mod generation;
mod image;
pub mod import;
mod init;
mod learner_algorithm;
mod learner_files;
mod length;
mod loading_pool;
mod parameters;
mod registry;
mod request;
mod sampling_options;
mod schema;
mod sharding;
mod sizes;
mod sums;
#[cfg(test)]
mod testing;
mod transformer;
mod weights;

pub use algorithm::{Algorithm, ExternalNetwork, NetworkProblem, Predictor, TrainingTask};
pub use base::BaseModel;
pub use block::{
    Block, CPU_TARGETS_PER_CHUNK, ForwardContext, Init, Loss, Model, ParamSpec, Sharding,
};
pub use data::{
    Conversation, Message, MessagesError, Tool, ToolCall, ToolsError, is_blank, json_error_message,
    read_messages, read_tools,
};
pub use descriptor::ModelDescriptor;
pub use engine::{
    Activations, BackwardSeed, BlockHost, DeferredGradients, PassAbandoned, RetentionPolicy,
    free_abandoned_passes, gpu_targets_per_chunk,
};
pub use error::AlgorithmError;
pub use export::{ExportOptions, ExportedFile, ExportedModel, FolderExport, check_onnx_size};
pub use frozen::FrozenWeights;
pub use generation::{
    AdapterSelection, Completion, CompletionDelta, GenerateInput, GeneratedToolCall, Prompt,
    ResponseParsing, ScoredToken, ToolCallConfig,
};
pub use learner_files::{import_learner_model, write_exports, write_model};
pub use length::last_step;
pub use loading_pool::loading_threads;
pub use ops::QuantisedFormat;
pub use parameters::{ParamEntry, ParamTable};
pub use registry::{algorithm_schemas, convert_model, find_algorithm};
pub use request::{ImageInput, InferenceRequest, InferenceResponse, RequestError};
pub use sampling_options::SamplingOptions;
pub use sizes::{TensorParallelError, TransformerSizes};
pub use sums::{LOSS_SUMS_LEN, LossSums, PendingLossSums};
pub use transformer::{
    AdapterEditor, DetachedAdapter, PromptPreview, ReasoningFormat, ToolCallFormat,
    build_transformer, count_exported_parameters, is_peft_folder,
};
pub use transformer::{
    GenerateInputError, GenerationEvent, RequestPreprocessor, SequenceState, TextGenerator,
};
pub use weights::{ShardChunk, ShardFile, ShardPlan, WeightFile};
